"""The figures of `LocalSGD.stats`. Nothing here communicates.

The figures of the link are those that the operating system reports for the group's TCP connections.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch

from dance.codecs import Codec
from dance.distributed.groups.connections import estimate_path, link_stats
from dance.distributed.groups.settings_check import describe_codec
from dance.local_sgd.message import Cost, Costs
from dance.local_sgd.placement import Placement
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.plan import direct_nbytes


def collect_stats(schedule: Schedule, shared: SharedModel, costs: Costs) -> dict[str, Any]:
    """Returns the result of `LocalSGD.stats`."""
    model = shared.model
    placement = shared.placement
    codec = shared.options.codec
    recent_messages = costs.recent_messages
    costs.waits.synchronize()  # blocks until the CUDA events that time the waiting have completed
    nbytes = sum(model.numel(name) * weight.element_size() for name, weight in model.weights().items())
    # This is what an uncompressed all-reduce would send. If ranks with fast links form sites, each site
    # counts as one sender, and each of its ranks sends a fraction of the model.
    ddp_step_bytes = direct_nbytes(
        "all_reduce", round(nbytes * placement.sent_fraction()), placement.num_senders()
    )
    codec_name = describe_codec(codec)
    if recent_messages and not isinstance(codec, Codec):
        codec_name = recent_messages[-1].codec  # the latest choice of a policy
    return {
        "steps": schedule.steps,
        "rounds": schedule.round,
        "every": schedule.every,
        "delay": schedule.delay,
        "codec": codec_name,
        "bytes_sent": placement.bytes_sent,
        "ddp_bytes": schedule.steps * ddp_step_bytes,
        "wait_s": costs.waits.seconds,
        "wait_share": costs.waits.seconds / max(1e-9, time.monotonic() - costs.began_s),
        **_estimate_link(recent_messages, placement),
        "drift": _estimate_drift(recent_messages),
    }


def _estimate_link(messages: Sequence[Cost], placement: Placement) -> dict[str, float | None]:
    """Returns the kernel's figures of the link.

    The rate is that of the meters instead if the kernel has no figures, or only a lower bound for a link with
    a short round trip.
    """
    link = link_stats(placement.whole_group())
    path = estimate_path(placement.whole_group())
    if path is not None and (path.is_distant or not path.is_lower_bound):
        return link
    reading = placement.link().read() if messages else None
    link["link_mbps"] = None if reading is None else reading.rate_mbps
    return link


def get_wire_seconds(message: Cost) -> float:
    """Returns how long the bytes of ``message`` were on their way; over NCCL, how long the call took."""
    return message.seconds if message.wire_s is None else message.wire_s


def _estimate_drift(messages: Sequence[Cost]) -> float | None:
    """Returns the distance of the sent weights from the new shared ones, over that from the old ones."""
    if not messages:
        return None
    # Each message has kept the same few elements of three vectors.
    samples = torch.cat([torch.stack(message.samples).cpu() for message in messages], dim=1)
    weights, old_start, new_start = samples.double()
    change = _measure_distance(weights, old_start)
    remaining_distance = _measure_distance(weights, new_start)
    if change == 0.0:
        return 1.0 if remaining_distance > 0.0 else 0.0
    return remaining_distance / change


def _measure_distance(first: torch.Tensor, second: torch.Tensor) -> float:
    """Returns the Euclidean distance, without infinite elements."""
    return float((first - second).nan_to_num(0.0, 0.0, 0.0).norm())
