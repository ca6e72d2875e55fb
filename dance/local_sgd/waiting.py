"""The warning that a rank mostly waits: its measured cause, and the settings that help.

``path`` is the operating system's estimate of the TCP connections to other machines, if there are any. Its
rate is only a lower bound if the traffic has not filled the link.
"""

from __future__ import annotations

import time
import warnings
from collections import Counter
from collections.abc import Sequence
from statistics import mean

import torch.distributed as dist

from dance.base.site_names import get_site_names
from dance.base.tcp.monitor import describe_loss
from dance.base.tcp.system import remedy_for_loss
from dance.distributed.groups.connections import estimate_path
from dance.local_sgd.message import Cost, Costs
from dance.local_sgd.placement import Placement
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.stats import get_wire_seconds

_LEAST_ROUNDS = 3  # the first messages also wait for ranks that started late
_WAIT_SHARE = 0.4  # a rank beside one of half its speed waits just under half of the time
_MEGABITS_PER_BYTE = 8e-6
_LONG_TRANSFER_ROUND_TRIPS = 3  # a longer transfer fills the link, so that a lower bound is near its rate


def check_waiting(schedule: Schedule, placement: Placement, costs: Costs) -> bool:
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
    advice = _advise(costs.recent_messages, placement)
    warnings.warn(f"local_sgd: this rank has waited {share:.0%} of the time; {advice}", stacklevel=4)
    return True


def _advise(messages: Sequence[Cost], placement: Placement) -> str:
    """Returns the largest part of the mean duration of ``messages``, and its remedy."""
    path = estimate_path(placement.whole_group())
    # TCP's congestion control BBR tolerates packet loss, so the advice is to turn it on.
    if path is not None and path.is_loss_limited and not path.uses_bbr:
        return f"{describe_loss(path)}; {remedy_for_loss()}"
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
    coding_s = rest_s - late_s

    longest_s = max(transfer_s, latency_s, late_s, coding_s)
    if longest_s == late_s:
        return (
            f"{_name_straggler(messages, placement)} is slower, and begins each message {late_s:.2g} s "
            "later, so pass a delay and extra_steps at all ranks, or give it smaller batches"
        )
    if longest_s == latency_s:
        cause = f"the latency is too high (a round trip takes {1e3 * round_trip_s:.0f} ms)"
    elif longest_s == coding_s:
        cause = f"encoding and decoding take {coding_s:.2g} s per message"
    elif path is not None and path.is_loss_limited:
        cause = describe_loss(path)
    else:
        cause = f"the link is too slow (a rate of {_MEGABITS_PER_BYTE * num_bytes / transfer_s:,.1f} Mbit/s)"
    return f"{cause}, so raise every and delay by one factor, or pass every='auto' and codec='auto'"


def _name_straggler(messages: Sequence[Cost], placement: Placement) -> str:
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
