"""`Rate`: the bits per parameter of each step, on which all ranks agree."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate

import torch
import torch.distributed as dist

from dance.bandwidth.reading import Reading
from dance.distributed.call_stats import CallStats
from dance.distributed.meters import GroupLink
from dance.distributed.request import NONE, Bundle, Request, make_bundle
from dance.distributed.streams import Download, Stopwatch, record_event, upload, wait_for_event
from dance.distributed.work import Work
from dance.lowrank.peers import Peers
from dance.lowrank.rate_choice import RATES, RateChoice, StepCost
from dance.lowrank.settings import choose_encoding

_LOG = logging.getLogger("dance.lowrank")
_STEPS_PER_VOTE_AT_FLOOR = 3  # there its bytes count, and the rate cannot fall; above it every step has one


class Rate:
    """Keeps a fixed rate, or measures the steps and lets the ranks vote.

    A vote travels in the first message of a step, and its result holds from the next one.
    """

    def __init__(self, bits: float) -> None:
        self.bits = bits
        self._choice = RateChoice()
        self._timer: _StepTimer | None = None
        self._vote: _Vote | None = None
        self._num_steps = 0

    @property
    def follows_link(self) -> bool:
        return self._timer is not None

    def begin_step(
        self, fixed_bits: float | None, floor_bits: float, peers: Peers, device: torch.device
    ) -> None:
        """Sets `bits`. Like `add_bucket`, it is called in the stream of the backward pass."""
        last_timer = self._timer
        last_vote = self._vote
        self._timer = None
        self._vote = None
        if fixed_bits is not None:
            self.bits = fixed_bits
            return
        self._choice.floor_bits = floor_bits
        if last_timer is not None and last_timer.calls:
            cost = last_timer.read(self.bits)
            self._choice.observe(cost, _read_link(peers.link, last_timer.calls))
        if last_vote is not None:
            self._change(last_vote.read())
        if self.bits not in RATES or self.bits < floor_bits:
            self.bits = floor_bits

        self._num_steps += 1
        interval = _STEPS_PER_VOTE_AT_FLOOR if self.bits == floor_bits else 1
        if last_timer is not None and self._num_steps % interval == 0:
            has_wire_times = any(call.wire_s is not None for call in last_timer.calls)
            self._vote = _Vote(self._choice.propose(self.bits), has_wire_times, peers, device)
            if choose_encoding(self.bits).is_plain:  # the step has no message
                self._vote.send_alone()
        self._timer = _StepTimer(device)

    def take_ballots(self, device: torch.device) -> list[Bundle]:
        """Returns what a message on ``device`` must add up besides its own arrays."""
        return [] if self._vote is None else self._vote.take_ballots(device)

    def add_bucket(self, numel: int) -> None:
        """Notes that a bucket is ready. A step without any counts as one that hides no traffic."""
        if self._timer is not None:
            self._timer.add_bucket(numel)

    def add_call(self, stats: CallStats) -> None:
        """Notes a collective of this step; may be called on any thread."""
        timer = self._timer
        if timer is not None:
            timer.calls.append(stats)

    @contextmanager
    def time_arithmetic(self) -> Iterator[None]:
        timer = self._timer
        if timer is None:
            yield
            return
        watch = Stopwatch(timer.device)
        yield
        watch.lap()
        timer.arithmetic.append(watch)

    def finish_step(self) -> None:
        if self._vote is not None:
            self._vote.finish()
        if self._timer is not None:
            self._timer.finish()

    def _change(self, bits: float) -> None:
        if bits != self.bits:
            _LOG.info("dance: lowrank now sends %g bits per parameter, instead of %g", bits, self.bits)
        self.bits = bits


class _StepTimer:
    """Times one step, from its first bucket to that of the next."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.calls: list[CallStats] = []
        self.arithmetic: list[Stopwatch] = []
        self._start_s = time.monotonic()
        self._arrivals = Stopwatch(device)
        self._bucket_numels: list[int] = []
        self._end: torch.cuda.Event | None = None

    def add_bucket(self, numel: int) -> None:
        self._arrivals.lap()
        self._bucket_numels.append(numel)

    def finish(self) -> None:
        if self.device.type == "cuda":
            self._end = record_event(self.device)

    def read(self, bits: float) -> StepCost:
        wait_for_event(self._end)
        for call in self.calls:
            if call.enqueued is not None:
                call.enqueued.synchronize()  # fills in its times
        arrivals_s = list(accumulate(self._arrivals.seconds()))
        leads_s = [arrivals_s[-1] - arrival_s for arrival_s in arrivals_s]
        arithmetic_s = sum(sum(watch.seconds()) for watch in self.arithmetic)
        return StepCost(
            bits=bits,
            seconds=time.monotonic() - self._start_s,
            arithmetic_s=arithmetic_s + sum(call.encode_s + call.decode_s for call in self.calls),
            num_bytes=sum(call.bytes_sent for call in self.calls),
            buckets=list(zip(self._bucket_numels, leads_s, strict=True)) or [(1, 0.0)],
        )


def _read_link(link: GroupLink | None, calls: list[CallStats]) -> Reading | None:
    """Returns the reading after ``calls``."""
    if link is None:
        return None
    for call in calls:
        if call.wire_s is None:
            link.observe_call(call.bytes_sent, call.seconds - call.encode_s - call.decode_s)
    return link.read()


class _Vote:
    """Counts the ranks in favour of each rate."""

    def __init__(self, bits: float, has_wire_times: bool, peers: Peers, device: torch.device) -> None:
        ballot = [rate == bits for rate in RATES] + [has_wire_times]
        self._counts = upload(torch.tensor(ballot, dtype=torch.float32, device="cpu"), device)
        self._ballots = [make_bundle(self._counts, NONE, "low-rank vote")]  # until they are sent
        self._peers: Peers | None = peers
        self._work: Work | None = None
        self._download: Download | None = None

    def take_ballots(self, device: torch.device) -> list[Bundle]:
        return [self._ballots.pop()] if self._ballots and device == self._counts.device else []

    def send_alone(self) -> None:
        assert self._peers is not None
        request = Request(
            collective="all_reduce",
            inputs=[self._ballots.pop()],
            op=dist.ReduceOp.SUM,
            async_op=True,
            nonfinite="zero",
            hierarchical=self._peers.hierarchical,
            allows_direct=False,  # one hop instead of a ring
        )
        self._work = self._peers.submit(request)

    def finish(self) -> None:
        assert self._peers is not None
        if self._ballots:
            self.send_alone()
        if self._work is not None:
            self._work.wait()
            self._peers.count(self._work, 0)
        self._peers = None  # it would keep the process group alive
        self._download = Download(self._counts)
        if self._counts.is_cuda:  # it was made in the stream of the backward pass
            self._counts.record_stream(torch.cuda.current_stream(self._counts.device))

    def read(self) -> float:
        """Returns the rate that suits the slowest link.

        Without times on the wire, as over NCCL, a call's time includes the wait for later ranks. Then only
        the last one to arrive has measured the link, and it proposes the highest rate.
        """
        assert self._download is not None
        *counts, ranks_with_wire_times = self._download.wait().tolist()
        proposals = [rate for rate, count in zip(RATES, counts, strict=True) if count]
        return min(proposals) if ranks_with_wire_times else max(proposals)
