"""Times collective calls at ranks that share a clock, and gives the least time that a link allows."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
import torch.distributed as dist

from benchmarks.testbed.profiles import Profile

_TCP_GOODPUT = 1448 / 1514  # the payload of an Ethernet frame
_LEAD_S = 0.002  # per rank: the time in which all learn when to start

Call = Callable[[], object]


@dataclass
class Timing:
    """For each round, the seconds until the last rank had its result, and the CPU seconds of all ranks."""

    seconds: list[float] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)


def compute_limit_s(num_bytes: float, link: Profile) -> float:
    """Returns the time of ``num_bytes`` at TCP's goodput, plus one round trip."""
    return 8 * num_bytes / (1e6 * link.up_mbps * _TCP_GOODPUT) + link.round_trip_s


def time_calls(calls: Mapping[str, Call], reset: Call, rounds: int, link: Profile) -> dict[str, Timing]:
    """Makes each call once per round, after ``reset``. Each round begins with another one."""
    names = list(calls)
    measured = torch.zeros(2, len(names), rounds, dtype=torch.float64)
    seconds, cpu_s = measured
    for number in range(rounds):
        for offset in range(len(names)):
            index = (number + offset) % len(names)
            reset()
            start_s = _start_together(link)
            start_cpu_s = time.process_time()
            calls[names[index]]()
            seconds[index, number] = time.monotonic() - start_s
            cpu_s[index, number] = time.process_time() - start_cpu_s
            _gather(0.0)  # so that the next reset takes no CPU from a rank that is still in the call
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    dist.all_reduce(cpu_s)
    return {name: Timing(seconds[index].tolist(), cpu_s[index].tolist()) for index, name in enumerate(names)}


def _start_together(link: Profile) -> float:
    """Returns the time at which all ranks return. Ranks leave a barrier up to a round trip apart."""
    start_s = max(_gather(time.monotonic())) + link.round_trip_s + _LEAD_S * dist.get_world_size()
    time.sleep(max(0.0, start_s - time.monotonic()))
    return start_s


def _gather(value: float) -> list[float]:
    """Returns the values of all ranks. It takes one round trip, unlike gloo's ring."""
    values = torch.full((dist.get_world_size(),), value, dtype=torch.float64)
    dist.all_to_all_single(values, values.clone())
    return values.tolist()
