"""Measures the rate of a link: over gloo by a few acknowledged messages, over NCCL by all-gathers.

`dance.distributed.probe` needs all ranks of a group, but the stages of a pipeline only ever meet in pairs.
The fastest message counts, so a busy machine does not make a link seem slow. Its time goes to the receiver's
meter, whose rate is the result.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist

from dance.distributed.devices.streams import Stopwatch, record_event
from dance.distributed.groups.meters import GroupLink, observe_delivery
from dance.distributed.groups.settings_check import GroupGather
from dance.distributed.groups.torch_internals import get_timeout
from dance.distributed.transports.direct import torch_all_gather
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.integrations.any_program import tags
from dance.integrations.any_program.agreement import gather_by_messages
from dance.integrations.any_program.background import Task

FAST_MBPS = 3000.0  # from here on `lossless` takes a CPU longer than the bytes that it saves
# For waits that the program has not asked for: any timeout in gloo closes all connections of the group.
NO_TIMEOUT = timedelta(days=365)
_PROBE_NBYTES = 1 << 20
_MAX_TRIES = 8
_PATIENCE_S = 0.15  # no third or later try begins after so long, ...
_SLOW_S = 1.0  # ... and no second one after this
_NCCL_PROBE_NBYTES = 4 << 20
_NCCL_TRIES = 3
_MEGABITS_PER_BYTE = 8e-6
_MIN_TRANSFER_SHARE = 1 / 8  # of a full message's round trip, in case the empty ones were slow by chance


class Probe:
    """One end of a measurement: one rank calls `measure`, and its ``peer`` calls `start_answering`."""

    def __init__(self, group: dist.ProcessGroup, peer: int, tag: int) -> None:
        self._group = group
        self._peer = peer
        self._tag = tag
        self._watchdog = get_watchdog(group)
        self._timeout = get_timeout(group)
        self._message = torch.ones(_PROBE_NBYTES, dtype=torch.uint8, device="cpu")

    def wait_for_peer(self) -> None:
        """Returns when the peer has begun to answer, however long that takes."""
        self._time_round_trip(1, NO_TIMEOUT)

    def measure(self) -> float:
        """Returns the rate to the peer in Mbit/s, from the round trips of full and empty messages."""
        self._time_round_trip(1, self._timeout)  # the peer may be late
        empty_s = []
        full_s = []
        for _ in range(_MAX_TRIES):
            empty_s.append(self._time_round_trip(1, self._timeout))
            full_s.append(self._time_round_trip(_PROBE_NBYTES, self._timeout))
            transfer_s = max(min(full_s) - min(empty_s), _MIN_TRANSFER_SHARE * min(full_s))
            rate_mbps = _MEGABITS_PER_BYTE * _PROBE_NBYTES / transfer_s
            is_sure = len(full_s) > 1 and (rate_mbps >= FAST_MBPS or sum(full_s) > _PATIENCE_S)
            if is_sure or full_s[0] > _SLOW_S:
                break
        return self._report(transfer_s)

    def _report(self, transfer_s: float) -> float:
        """Ends the probe with a message that begins with 0, and returns the rate of the peer's meter."""
        report = torch.tensor([0.0, transfer_s], dtype=torch.float64, device="cpu")
        rate_mbps = torch.empty(1, dtype=torch.float64, device="cpu")
        self._transfer(self._group.send, report.view(torch.uint8), self._tag, self._timeout)
        self._transfer(self._group.recv, rate_mbps, self._tag + 1, self._timeout)
        return float(rate_mbps)

    def _time_round_trip(self, nbytes: int, timeout: timedelta) -> float:
        """Sends ``nbytes``, and returns the seconds until the peer has acknowledged them."""
        answer = torch.empty_like(self._message[:1])
        start_s = time.monotonic()
        self._transfer(self._group.send, self._message[:nbytes], self._tag, timeout)
        self._transfer(self._group.recv, answer, self._tag + 1, timeout)
        return time.monotonic() - start_s

    def start_answering(self) -> Task:
        """Acknowledges the peer's messages in the background, until one begins with 0."""
        task = Task(self._group)
        task.is_needed = True  # the peer waits for the answers, so an exiting process completes them
        task.start(self._answer)
        return task

    def _answer(self) -> None:
        """Answers each message with one byte, and the final report with the rate of this link's meter."""
        self._transfer(self._group.recv, self._message, self._tag, self._timeout)
        while self._message[0]:
            self._transfer(self._group.send, self._message[:1], self._tag + 1, self._timeout)
            self._transfer(self._group.recv, self._message, self._tag, self._timeout)
        transfer_s = float(self._message.view(torch.float64)[1])
        meter = observe_delivery(self._group, self._peer, _PROBE_NBYTES, transfer_s)
        rate_mbps = torch.tensor([meter.rate_mbps], dtype=torch.float64, device="cpu")
        self._transfer(self._group.send, rate_mbps, self._tag + 1, self._timeout)

    def _transfer(
        self, post: Callable[..., dist.Work], data: torch.Tensor, tag: int, timeout: timedelta
    ) -> None:
        self._watchdog.watch(self._peer)
        self._watchdog.wait(post([data], self._peer, tag), self._peer, timeout)


def measure_ring(group: dist.ProcessGroup) -> float:
    """Returns the Mbit/s of the slowest link in the ring of a gloo group; all ranks call it."""
    previous_rank = (group.rank() - 1) % group.size()
    next_rank = (group.rank() + 1) % group.size()
    answer_task = Probe(group, previous_rank, tags.RING_PROBE).start_answering()
    try:
        rate_mbps = Probe(group, next_rank, tags.RING_PROBE).measure()
        answer_task.wait()
        rates = gather_by_messages(group, torch.tensor([rate_mbps], dtype=torch.float64, device="cpu"))
    except RuntimeError:
        get_watchdog(group).disconnect()  # the others would wait for this rank's rate
        raise
    return float(rates.min())


def measure_nccl(group: dist.ProcessGroup, device: torch.device) -> float:
    """Returns the Mbit/s at which the slowest rank receives an all-gather; all ranks call it."""
    shard = torch.zeros(_NCCL_PROBE_NBYTES // (group.size() - 1), dtype=torch.uint8, device=device)
    output = shard.new_empty(group.size() * len(shard))
    watch = Stopwatch(device)
    for _ in range(_NCCL_TRIES):  # the first also connects, and waits for late ranks
        torch_all_gather(output, shard, group=group)
        watch.lap()
    record_event(device).synchronize()
    link = GroupLink(group)
    link.observe_call(_NCCL_PROBE_NBYTES, min(watch.seconds()))
    reading = link.read()
    assert reading is not None
    rate_mbps = torch.tensor([reading.rate_mbps], dtype=torch.float64, device="cpu")
    return float(GroupGather(group, device)(rate_mbps).min())
