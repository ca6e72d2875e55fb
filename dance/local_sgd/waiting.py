"""The warning that a rank mostly waits: its measured cause, and the settings that help.

``path`` is the operating system's estimate of the TCP connections to other machines, if there are any. Its
rate is only a lower bound if the traffic has not filled the link.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean

import torch.distributed as dist

from dance.base.site_names import get_site_names
from dance.base.tcp.meter import PathEstimate
from dance.base.tcp.monitor import describe_loss
from dance.base.tcp.system import remedy_for_loss
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.distributed.connections import estimate_path
from dance.local_sgd.message import Costs, Message
from dance.local_sgd.placement import Placement
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.stats import get_wire_seconds
from dance.local_sgd.warning import warn
from dance.plan import CHUNK_NUMEL

_COARSE_CODEC = to_codec("eden:bits=2")
_PARTS = 4  # of the model in the settings that the warning names
_MARGIN = 1.25  # time that those settings give a message, relative to what it needs
_LEAST_ROUNDS = 3  # the first messages also wait for ranks that started late
_WAIT_SHARE = 0.4  # a rank beside one of half its speed waits just under half of the time
_MAX_COARSE_RATIO = 0.6  # the coarse codec is advised only if it shrinks messages below this share
_MEGABITS_PER_BYTE = 8e-6
_LONG_TRANSFER_ROUND_TRIPS = 3  # a longer transfer fills the link, so that a lower bound is near its rate


@dataclass(frozen=True, kw_only=True)
class Delays:
    """The parts of a message's duration, as means over the messages of a round.

    Attributes:
        transfer_s: For its bytes, ``num_bytes``.
        latency_s: For round trips.
        late_s: Until the last rank had begun it; ``straggler`` names that rank.
        coding_s: The rest.
    """

    num_messages: int = 1
    num_bytes: float = 0.0
    transfer_s: float = 0.0
    latency_s: float = 0.0
    late_s: float = 0.0
    coding_s: float = 0.0
    straggler: str = "another rank"


def check_waiting(schedule: Schedule, shared: SharedModel, costs: Costs) -> bool:
    """Warns, and returns True, if this rank spends much of its time waiting for messages."""
    steps = schedule.steps - costs.first_step
    elapsed_s = time.monotonic() - costs.began_s
    waited_s = costs.waits.seconds
    share = waited_s / elapsed_s
    if share <= _WAIT_SHARE or steps <= 0:
        return False
    costs.waits.synchronize()  # completes the timing of the latest wait on a GPU
    trained_s = elapsed_s - waited_s
    recent_wait_s = sum(message.waits.seconds for message in costs.recent_messages)
    recent_round_s = recent_wait_s + trained_s * schedule.every / steps
    if recent_wait_s <= _WAIT_SHARE * recent_round_s:
        return False  # it has waited once, and no longer does
    is_repeated = costs.last_slow_round == schedule.round - 1  # else a peer may only have evaluated
    costs.last_slow_round = schedule.round
    if not is_repeated or steps < _LEAST_ROUNDS * schedule.every:
        return False
    path = estimate_path(shared.placement.whole_group())
    delays = _measure_delays(costs.recent_messages, shared.placement, path)
    step_s = max(trained_s / (steps + schedule.extra_steps_taken), 1e-6)
    advice = advise(delays, path, schedule, shared.options.codec, step_s)
    warn(f"this rank has waited for messages {share:.0%} of the time; {advice}")
    return True


def advise(
    delays: Delays, path: PathEstimate | None, schedule: Schedule, codec: object, step_s: float
) -> str:
    """Returns the largest cause of ``delays``, and settings with which messages arrive while ranks train."""
    # TCP's congestion control BBR tolerates packet loss, so the advice is to turn it on.
    if path is not None and path.is_loss_limited and not path.uses_bbr:
        return f"{describe_loss(path)}; {remedy_for_loss()}"
    longest_s = max(delays.transfer_s, delays.latency_s, delays.late_s, delays.coding_s)
    if longest_s == delays.late_s:
        return _advise_on_straggler(delays, schedule, step_s)
    if path is not None and longest_s == delays.latency_s:
        cause = f"the latency is too high (a round trip takes {1e3 * path.round_trip_s:.0f} ms)"
    elif longest_s == delays.coding_s:
        cause = f"encoding and decoding take {delays.coding_s:.2g} s per message"
    elif path is not None and path.is_loss_limited:
        cause = describe_loss(path)
    else:
        rate_mbps = _MEGABITS_PER_BYTE * delays.num_bytes / delays.transfer_s
        cause = f"the link is too slow for these settings (a rate of {rate_mbps:,.1f} Mbit/s)"
    settings = _suggest_settings(
        delays, schedule, codec, step_s, is_rate_limited=longest_s == delays.transfer_s
    )
    alternative = "" if schedule.extra_steps else ", or every='auto'"
    return f"{cause}, so pass {settings} at all ranks{alternative}"


def _suggest_settings(
    delays: Delays, schedule: Schedule, codec: object, step_s: float, *, is_rate_limited: bool
) -> str:
    """Returns arguments of `LocalSGD` with which each part of the model arrives within its delay."""
    transfer_s = delays.transfer_s
    new_codec = ""
    if is_rate_limited and isinstance(codec, Codec):
        ratio = _COARSE_CODEC.packet_nbytes(CHUNK_NUMEL) / codec.packet_nbytes(CHUNK_NUMEL)
        if ratio < _MAX_COARSE_RATIO:
            new_codec = ", codec='eden:bits=2'"
            transfer_s *= ratio
    part_s = transfer_s * delays.num_messages / _PARTS + delays.latency_s + delays.late_s + delays.coding_s
    delay = math.ceil(max(schedule.every / _PARTS, _MARGIN * part_s / step_s))
    return f"every={_PARTS * delay}, delay={delay}{new_codec}"


def _advise_on_straggler(delays: Delays, schedule: Schedule, step_s: float) -> str:
    """Names the slower rank, and enough ``extra_steps`` for this one to train on instead of waiting."""
    message_s = delays.transfer_s + delays.latency_s + delays.late_s + delays.coding_s
    extra_steps = math.ceil(2 * message_s / step_s)  # only a bound, so it may be generous
    settings = f"extra_steps={extra_steps}"
    if not schedule.delay:
        settings = f"delay=1, {settings}"
    return (
        f"{delays.straggler} is slower, and begins each message {delays.late_s:.2g} s later, so pass "
        f"{settings} at all ranks, or give it smaller batches"
    )


def _measure_delays(messages: Sequence[Message], placement: Placement, path: PathEstimate | None) -> Delays:
    """Divides the mean duration of ``messages`` among its causes; ``path`` is the kernel's view of TCP."""
    round_trip_s = 0.0 if path is None else path.round_trip_s
    seconds = mean(message.seconds for message in messages)
    num_bytes = mean(message.bytes_sent for message in messages)
    transfer_s = mean(map(get_wire_seconds, messages))
    if path is not None and path.rate_mbps:
        sending_s = _MEGABITS_PER_BYTE * num_bytes / path.rate_mbps
        fills_link = path.is_distant and sending_s > _LONG_TRANSFER_ROUND_TRIPS * round_trip_s
        # Behind a slow uplink, the others are late because they still receive from this rank.
        if not path.is_lower_bound or fills_link:
            transfer_s = max(transfer_s, sending_s)
    # The ranks compare what they will send in one round trip, and the all-reduce takes 1 or 1.5.
    round_trips_per_message = 2.0 if placement.num_senders() == 2 else 2.5
    latency_s = min(seconds, round_trip_s * round_trips_per_message)
    transfer_s = min(transfer_s, seconds - latency_s)
    rest_s = seconds - latency_s - transfer_s
    # Even a punctual rank seems late by up to a round trip.
    late_s = mean(message.late_s for message in messages) - round_trip_s
    late_s = min(rest_s, max(0.0, late_s))
    return Delays(
        num_messages=len(messages),
        num_bytes=num_bytes,
        transfer_s=transfer_s,
        latency_s=latency_s,
        late_s=late_s,
        coding_s=rest_s - late_s,
        straggler=_name_straggler(messages, placement),
    )


def _name_straggler(messages: Sequence[Message], placement: Placement) -> str:
    """Returns the rank or site that was most often the last to begin a message, in words."""
    late_ranks = Counter(message.late_rank for message in messages if message.late_rank is not None)
    if not late_ranks:
        return "another rank"
    [(index, _)] = late_ranks.most_common(1)  # of a site if there are sites, else of a rank
    ranks = dist.get_process_group_ranks(placement.whole_group() or dist.group.WORLD)
    hierarchy = placement.levels()  # None without sites
    if hierarchy is not None:
        site_ranks = hierarchy.sites[index]
        return f"the site of rank {ranks[site_ranks[0]]}"
    site_names = get_site_names([ranks[index]])
    return f"rank {ranks[index]}" + "".join(f" ({name})" for name in site_names)
