"""The figures of `LocalSGD.stats`, and the warning that a rank mostly waits. Nothing here communicates."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any

import torch

from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.distributed.toolkit import codec_in_words
from dance.local_sgd.message import Costs, Message
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.warning import warn
from dance.plan import CHUNK_NUMEL, direct_nbytes

_COARSE = to_codec("eden:bits=2")
_PARTS = 4  # of the model in the settings that the warning names
_MARGIN = 1.25  # time that those settings give a message, relative to what it needs
_LEAST_ROUNDS = 3  # the first messages also wait for ranks that started late


def stats_of(schedule: Schedule, shared: SharedModel, costs: Costs) -> dict[str, Any]:
    """Returns the result of `LocalSGD.stats`."""
    model, placement, codec, recent = shared.model, shared.placement, shared.options.codec, costs.recent
    nbytes = sum(model.numel(name) * each.element_size() for name, each in model.trained.items())
    a_step = direct_nbytes("all_reduce", round(nbytes * placement.share()), placement.senders())
    sent, wire_s = sum(each.bytes_sent for each in recent), sum(map(_wire_s, recent))
    return {
        "steps": schedule.steps,
        "rounds": schedule.round,
        "every": schedule.every,
        "delay": schedule.delay,
        "codec": recent[-1].codec if recent and not isinstance(codec, Codec) else codec_in_words(codec),
        "bytes_sent": placement.bytes_sent,
        "ddp_bytes": schedule.steps * a_step,
        "wait_s": costs.waited_s,
        "wait_share": costs.waited_s / max(1e-9, time.monotonic() - costs.began_s),
        "link_mbps": 8e-6 * sent / wire_s if sent and wire_s else None,
        "drift": _drift(recent),
    }


def _wire_s(message: Message) -> float:
    """Returns how long the bytes of ``message`` were on their way; over NCCL, how long the call took."""
    return message.seconds if message.wire_s is None else message.wire_s


def _drift(messages: Sequence[Message]) -> float | None:
    if not messages:
        return None
    own, before, after = torch.cat([torch.stack(each.samples).cpu() for each in messages], dim=1).double()
    change, apart = (float((own - each).nan_to_num(0.0, 0.0, 0.0).norm()) for each in (before, after))
    return apart / change if change else float(apart > 0.0)


def check_waiting(schedule: Schedule, shared: SharedModel, costs: Costs) -> bool:
    """Warns, and returns True, if this rank has spent more time waiting for messages than training."""
    recent, steps = costs.recent, schedule.steps - costs.began_at
    trained_s = time.monotonic() - costs.began_s - costs.waited_s
    late = sum(each.waited_s for each in recent) * steps > trained_s * schedule.every  # still, not only once
    if not late or costs.waited_s <= trained_s or steps < _LEAST_ROUNDS * schedule.every:
        return False
    wire_s = sum(map(_wire_s, recent))
    other_s = max(0.0, sum(each.seconds for each in recent) - wire_s) / len(recent)
    codec = shared.options.codec
    remedy = advice(schedule.every, codec, step_s=trained_s / steps, wire_s=wire_s, other_s=other_s)
    share = costs.waited_s / (costs.waited_s + trained_s)
    warn(f"this rank has waited for messages {share:.0%} of the time; {remedy}")
    return True


def advice(every: int, codec: object, *, step_s: float, wire_s: float, other_s: float) -> str:
    """Returns settings with which messages arrive while the ranks train.

    Args:
        step_s: The duration of an inner step.
        wire_s: The time that the bytes of a round take.
        other_s: What each message takes besides: latency, the codec, and waiting for slower ranks.
    """
    settings, is_link = "", wire_s >= other_s
    if is_link and isinstance(codec, Codec):
        ratio = _COARSE.packet_nbytes(CHUNK_NUMEL) / codec.packet_nbytes(CHUNK_NUMEL)
        if ratio < 0.6:
            settings, wire_s = ", codec='eden:bits=2'", wire_s * ratio
    delay = math.ceil(max(every / _PARTS, _MARGIN * (wire_s / _PARTS + other_s) / max(step_s, 1e-6)))
    remedy = f"pass every={_PARTS * delay}, delay={delay}{settings} at all ranks, or every='auto'"
    if is_link:
        return f"the link is too slow for these settings, so {remedy}"
    return f"if another rank takes longer for a step, give it smaller batches; otherwise {remedy}"
