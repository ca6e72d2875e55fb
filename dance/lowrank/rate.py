"""`Rate`: the setting of each step, on which all ranks agree."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate

import torch
import torch.distributed as dist

from dance.bandwidth.reading import Reading
from dance.distributed.devices.streams import Download, Stopwatch, record_event, upload, wait_for_event
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.request import NONE, Bundle, Request, make_bundle
from dance.distributed.groups.meters import GroupLink
from dance.distributed.work import Work
from dance.lowrank.outlook import Outlook
from dance.lowrank.peers import Peers
from dance.lowrank.rate_choice import RATES, RateChoice, StepCost
from dance.lowrank.settings import LowRankCodec, Setting, choose_encoding
from dance.lowrank.wait_choice import LATE_SETTINGS, WaitChoice
from dance.lowrank.worth import estimate_worth

_LOG = logging.getLogger("dance.lowrank")
_STEPS_PER_VOTE_AT_FLOOR = 3  # there its bytes count, and the rate cannot fall; above it every step has one
_PROMPT_SETTINGS = [Setting(bits) for bits in RATES]


class Rate:
    """Keeps a fixed setting, or measures the steps and lets the ranks vote.

    A vote travels in the first message of a step, and its result holds from the next one.
    """

    def __init__(self, bits: float, wait: float = 1.0) -> None:
        self.bits = bits
        self.wait = wait
        self._choice = RateChoice()
        self._wait_choice = WaitChoice()
        self._timer: _StepTimer | None = None
        self._vote: _Vote | None = None
        self._num_steps = 0

    @property
    def follows_link(self) -> bool:
        return self._timer is not None

    @property
    def worth(self) -> float:
        """The uncompressed steps that gain as much as the present one; an estimate."""
        return estimate_worth(self._setting, self._choice.floor_bits)

    @property
    def _setting(self) -> Setting:
        return Setting(self.bits, self.wait)

    def begin_step(self, codec: LowRankCodec, outlook: Outlook, peers: Peers, device: torch.device) -> None:
        """Sets `bits` and `wait`. Like `add_bucket`, it is called in the stream of the backward pass."""
        self._choice.floor_bits = outlook.floor_bits
        last_timer = self._timer
        last_vote = self._vote
        self._timer = None
        self._vote = None
        if codec.bits is not None:
            self.bits = codec.bits
            self.wait = float(codec.wait)
            return
        may_be_late = codec.wait == "auto" and outlook.allows_late and peers.can_overlap
        floor = Setting(outlook.floor_bits)
        if last_timer is not None and last_timer.calls:
            self._observe(last_timer, outlook, peers, may_be_late=may_be_late)
        if last_vote is not None:
            self._change(last_vote.read())
        # From the slowest link to the fastest.
        settings = [*LATE_SETTINGS, *_PROMPT_SETTINGS] if may_be_late else _PROMPT_SETTINGS
        if self._setting not in settings or (self.wait == 1.0 and self.bits < floor.bits):
            self.bits, self.wait = floor

        self._num_steps += 1
        is_due = self._num_steps % _STEPS_PER_VOTE_AT_FLOOR == 0 or self.bits > floor.bits or may_be_late
        if last_timer is not None and is_due:
            proposal = self._setting if self._setting.is_late else Setting(self._choice.propose(self.bits))
            if may_be_late and proposal == self._setting and (proposal.is_late or proposal == floor):
                proposal = self._wait_choice.propose(self._setting)
            if proposal.bits > max(self.bits, floor.bits) and outlook.find_max_bits is not None:
                max_bits = max(self.bits, floor.bits, min(proposal.bits, outlook.find_max_bits()))
                proposal = max(
                    other for other in settings if other.wait == proposal.wait and other.bits <= max_bits
                )
            has_wire_times = any(call.wire_s is not None for call in last_timer.calls)
            self._vote = _Vote(proposal, settings, has_wire_times, peers, device)
            if choose_encoding(self.bits).is_plain:  # the step has no message
                self._vote.send_alone()
        self._timer = _StepTimer(device)

    def _observe(self, timer: _StepTimer, outlook: Outlook, peers: Peers, *, may_be_late: bool) -> None:
        cost = timer.read(self.bits)
        link = _read_link(peers.link, timer.calls)
        if not self._setting.is_late:
            self._choice.observe(cost, link)
        elif peers.late is not None:  # its group has carried most of the bytes
            link = _read_link(peers.late.link, calls=[]) or link
        if may_be_late:
            self._wait_choice.observe(
                self._setting, cost, link, floor_bits=outlook.floor_bits, compute_s=outlook.compute_s
            )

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

    def _change(self, setting: Setting) -> None:
        if setting.bits != self.bits:
            _LOG.info(
                "dance: lowrank now sends %g bits per parameter, instead of %g", setting.bits, self.bits
            )
        if setting.wait != self.wait:
            _LOG.info("dance: a step of lowrank now waits for %g %% of the directions", 100 * setting.wait)
        self.bits, self.wait = setting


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
    """Counts the ranks in favour of each of the ``settings``, which begin with that for the slowest link."""

    def __init__(
        self,
        proposal: Setting,
        settings: Sequence[Setting],
        has_wire_times: bool,
        peers: Peers,
        device: torch.device,
    ) -> None:
        self._settings = settings
        ballot = [setting == proposal for setting in settings] + [has_wire_times]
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

    def read(self) -> Setting:
        """Returns the setting that suits the slowest link.

        Without times on the wire, as over NCCL, a call's time includes the wait for later ranks. Then only
        the last one to arrive has measured the link, and it proposes the highest rate.
        """
        assert self._download is not None
        *counts, ranks_with_wire_times = self._download.wait().tolist()
        proposals = [setting for setting, count in zip(self._settings, counts, strict=True) if count]
        return proposals[0] if ranks_with_wire_times else proposals[-1]
