"""`Reducer`: joins the buckets of a step into a few messages of low-rank factors, each an all-reduce."""

from __future__ import annotations

import logging
from bisect import bisect
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NotRequired, TypedDict

import torch
import torch.distributed as dist
from torch.futures import Future

from dance.codecs import _native
from dance.codecs.packet import derive_seed
from dance.distributed.devices.staging import working_device
from dance.distributed.devices.streams import Download, SideStream, refuse_capture
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.request import NONE, Request, make_bundle
from dance.distributed.work import Work
from dance.errors import PeerError
from dance.lowrank.algorithm import expand, project
from dance.lowrank.late import LateParts
from dance.lowrank.outlook import Outlook
from dance.lowrank.peers import Peers
from dance.lowrank.plan import Message, Plan
from dance.lowrank.planner import Gradients, Planner
from dance.lowrank.rate import Rate
from dance.lowrank.settings import MIN_AUTOMATIC_BITS, Encoding, LowRankCodec, choose_encoding
from dance.lowrank.tiles import TileState

_LOG = logging.getLogger("dance.lowrank")
_CPU = torch.device("cpu")
_WINDOW_NBYTES = 1 << 23
_STEPS_PER_SLIP = 4
_MIN_OUTLIER_SHARE = 0.25  # of the tiles, for a step to count; single ones are outliers by chance


class ReducerSnapshot(TypedDict):
    """The entries of `Reducer.state_dict`, which are equal at all ranks."""

    step: int
    bits: float
    wait: NotRequired[float]  # only while directions are late
    tiles: dict[str, dict[str, torch.Tensor]]  # the fields of each parameter's `TileState`


@dataclass(frozen=True, kw_only=True)
class _Bucket:
    """Gradients that enter the sum over ``peers`` times ``weight``. Their caller waits for ``future``."""

    gradients: Gradients
    weight: float
    peers: Peers
    future: Future[torch.Tensor]


@dataclass(frozen=True, kw_only=True)
class _Transfer:
    """A message on its way."""

    buckets: Sequence[_Bucket]
    plan: Plan
    message: Message
    work: Work


class Reducer:
    """Reduces gradients in place, to the same bits at all ranks.

    A step is `begin_step`, a `start` for each bucket, and `finish_step`. All arithmetic runs within these
    calls, in the current stream. A message that is not finite at some rank becomes NaN at all ranks and keeps
    its state. The other messages of that step start anew, so no copy of the residuals is needed.

    While late parts travel, the residuals still include them. Call `settle` before any other use of these.

    Args:
        snapshot: A result of `state_dict` to continue from. The link is measured anew.

    Attributes:
        stream: For the caller to compute in on a GPU, beside the backward pass and the group's collectives.
        message_ends: A message leaves when the step's elements reach one of these.
        num_outliers: The steps whose gradient was an outlier in many tiles; each counts when the next begins.
        was_finite: False from when `read_last_step` finds a step not finite until the next one ends.
    """

    def __init__(self, snapshot: ReducerSnapshot | None = None) -> None:
        if snapshot is None:
            snapshot = {"step": 0, "bits": MIN_AUTOMATIC_BITS, "tiles": {}}
        states = {name: TileState(**fields).copy_to(_CPU) for name, fields in snapshot["tiles"].items()}
        self.rate = Rate(snapshot["bits"], snapshot.get("wait", 1.0))
        self.stream = SideStream()
        self.num_outliers = 0
        self.was_finite = True
        self._planner = Planner(states)
        self._step = snapshot["step"]  # chooses sides and seeds
        self.message_ends: Sequence[int] = ()
        self._numel = 0  # of the buckets of this step so far
        self._waiting: list[_Bucket] = []  # for the rest of their message
        self._transfers: deque[_Transfer] = deque()
        self._late = LateParts()
        # What the last step has found. It is read in the next one, so that the host need not wait for a GPU.
        self._verdicts: list[tuple[Plan, Download, CallStats]] = []

    @property
    def encoding(self) -> Encoding:
        """The encoding of this step. If it is plain, the caller sends the gradients itself."""
        return choose_encoding(self.rate.bits)

    def begin_step(
        self, settings: LowRankCodec, outlook: Outlook, peers: Peers, device: torch.device
    ) -> None:
        """Chooses the setting."""
        refuse_capture(device)
        self._numel = 0
        self.read_last_step()
        self.rate.begin_step(settings, outlook, peers, working_device(device))
        if self.encoding.is_plain:
            self.end_overlap()
            self._planner.drop_all_plans()

    def start(self, gradients: Gradients, peers: Peers, *, weight: float) -> Future[torch.Tensor]:
        """Adds ``weight * gradients`` to the next message, and sends that if it is full."""
        grads = gradients.values
        if self._waiting and self._waiting[0].gradients.values.device != grads.device:
            self._send()
        future: Future[torch.Tensor] = Future(devices=[grads.device] if grads.is_cuda else None)
        self._waiting.append(_Bucket(gradients=gradients, weight=weight, peers=peers, future=future))
        num_sent = bisect(self.message_ends, self._numel)
        self._numel += grads.numel()
        is_last = self._numel == gradients.budget.numel  # `wait` follows, which sends without a thread
        if bisect(self.message_ends, self._numel) > num_sent and not is_last:
            self._send()
        return future

    def _send(self, *, is_awaited: bool = False) -> None:
        """Starts the all-reduce of the waiting buckets, and completes earlier messages while that travels."""
        buckets = self._waiting
        self._waiting = []
        peers = buckets[0].peers
        gradients = [bucket.gradients for bucket in buckets]
        self.settle([name for bucket in gradients for name in bucket.names])
        plan = self._planner.get_plan(
            gradients, density=self.encoding.density, wait=self.rate.wait, step=self._step, world=peers.world
        )
        _native.sync_threads_with_torch(self._numel if gradients[0].values.is_cpu else 0)
        shared_seed = self._derive_seed(0)  # over gloo, the ranks' own seeds may differ
        with self.rate.time_arithmetic():
            grads = [bucket.values.to(bucket.residuals[0].device) for bucket in gradients]
            message = plan.allocate(grads, weight=buckets[0].weight, seed=shared_seed)
            project(message)

        # NCCL takes no CPU tensors, even if the CPU has to compute.
        device = working_device(gradients[0].values.device)
        request = Request(
            collective="all_reduce",
            inputs=[
                make_bundle(message.factors.to(device), self.encoding.codec, "low-rank factors"),
                # Ranks compare keys, and so notice if only some of them have loaded a snapshot.
                make_bundle(message.reports.to(device), NONE, f"low-rank reports of step {self._step}"),
                *self.rate.take_ballots(device),
            ],
            op=dist.ReduceOp.SUM,
            async_op=True,
            is_awaited=is_awaited,
            errors=message.errors,
            seed=self._derive_seed(peers.seed),
            nonfinite="zero",
            hierarchical=peers.hierarchical,
            two_hops=True,
            window_nbytes=_WINDOW_NBYTES if self.rate.follows_link else None,  # such calls are always timed
        )
        work = peers.submit(request)
        if message.late is not None:
            self._late.add(plan, message.late, request, peers)
        self._transfers.append(_Transfer(buckets=buckets, plan=plan, message=message, work=work))
        # A call that NCCL has only enqueued counts as done. Waiting for the newest would leave the link idle.
        while len(self._transfers) > 1 and self._transfers[0].work.get_future().done():
            self._complete(self._transfers.popleft())

    def wait(self, *, num_left: int = 0) -> None:
        """Completes all buckets that were started, but for those of the last ``num_left`` messages."""
        if self._waiting:
            self._send(is_awaited=not self._transfers)
        while len(self._transfers) > num_left:
            self._complete(self._transfers.popleft())

    def finish_step(self) -> None:
        self.wait(num_left=1)
        if self._late.has_unsent_on_gpu:  # there the last arithmetic is short, and frees its memory first
            self.wait()
        if self._late.has_unsent:
            # They must not delay the last prompt part, and can travel during its arithmetic.
            for transfer in self._transfers:
                transfer.work.wait()
            self._late.send(partial(self._derive_seed, phase="late lowrank"))
        self.wait()
        self.rate.finish_step()
        self.was_finite = True
        self._step += 1

    def abandon_step(self) -> None:
        """Drops the buckets of a step that will not end."""
        self._waiting = []
        while self._transfers:
            with suppress(RuntimeError, PeerError):  # the error that ended the step
                self._transfers.popleft().work.wait()
        self._late.abandon(self.rate)
        self._planner.drop_all_plans()
        self._verdicts = []
        self.rate = Rate(self.rate.bits, self.rate.wait)

    def settle(self, names: Sequence[str] | None = None) -> None:
        """Waits for the late parts of ``names``, or of all parameters, and deducts them from residuals.

        It sends nothing and changes no later result, so one rank may call it alone.
        """
        self._late.take_in(self.rate, names)

    def drop_late(self, names: Collection[str]) -> None:
        """Makes all ranks drop the late parts of ``names``; call it before you clear their residuals."""
        if names:
            self.settle()
        for name in self._planner.states.keys() & names:
            self._planner.states[name].veto_debts()

    def end_overlap(self) -> None:
        """Drops all late parts, before a step that cannot deliver them; all ranks call it."""
        self.settle()
        self._planner.drop_debts()
        self.was_finite = True

    def _complete(self, transfer: _Transfer) -> None:
        message = transfer.message
        transfer.work.wait()
        stats = transfer.work.stats()
        factors, reports, *_ = transfer.work.result()
        with self.rate.time_arithmetic():
            stats.fill_nan_if_nonfinite(reports)
            # These copies do nothing if the gradients' own device computes.
            message.factors.copy_(factors)
            message.reports.copy_(reports)
            expand(message)
            for bucket, grads in zip(transfer.buckets, message.grads, strict=True):
                bucket.gradients.values.copy_(grads)
        self._verdicts.append((transfer.plan, Download(message.verdicts), stats))
        self.rate.add_call(stats)
        # Without compression the gradients would have been sent, and not their factors.
        grads_nbytes = sum([grads.nbytes for grads in message.grads])
        raw_bytes = stats.raw_bytes * grads_nbytes // sum([sums.nbytes for sums in transfer.work.result()])
        transfer.buckets[0].peers.count(transfer.work, raw_bytes)
        for bucket in transfer.buckets:
            bucket.future.set_result(bucket.gradients.values)

    def read_last_step(self) -> None:
        """Acts on what the last step has found; call it before saving the residuals."""
        num_tiles = 0
        num_outliers = 0
        has_unused_matrix = False
        results = self._verdicts
        self._verdicts = []
        for plan, verdicts, _ in reversed(results):  # after the latest, none has to be waited for
            outliers, is_any_unused, fully_used = plan.layout.read_verdicts(verdicts.wait().data_ptr())
            num_tiles += plan.layout.num_tiles
            num_outliers += outliers
            has_unused_matrix |= is_any_unused
            if fully_used:
                self._planner.stop_reporting_rows({plan.names[index] for index in fully_used})
            self._planner.end_spare_room(plan)
        if num_outliers > _MIN_OUTLIER_SHARE * num_tiles:
            self.num_outliers += 1
            _LOG.info(
                "dance: the last gradient was an outlier in %d of %d tiles; lowrank sends only a part of it",
                num_outliers,
                num_tiles,
            )
        finite_plans = [plan for plan, _, stats in results if not stats.found_nonfinite()]
        if len(finite_plans) < len(results):
            self.was_finite = False
            self._step -= 1  # the next step takes its place
            self.settle()
            for plan in finite_plans:  # they have taken in a skipped step, at too high a loss scale
                _LOG.info("dance: a step was not finite; lowrank clears the residuals that took it in")
                self._planner.restart(plan)
        elif has_unused_matrix and self._derive_seed(0) % _STEPS_PER_SLIP == 0:
            self._step += 1  # or a matrix that is used in every second step would always send one side

    def _derive_seed(self, run_seed: int, phase: str = "lowrank") -> int:
        return derive_seed(run_seed, step=self._step, sender=0, key="", phase=phase)

    def rescale(self, factor: float) -> None:
        """Expects gradients that are ``factor`` times as large; call it before you scale residuals."""
        if factor == 1.0:
            return
        self.settle()
        for state in self._planner.states.values():
            state.rescale(factor)

    def state_dict(self) -> ReducerSnapshot:
        """Returns copies of all state but the residuals, on the CPU."""
        self.read_last_step()
        self.settle()
        tiles = {name: state.to_dict() for name, state in self._planner.copy_states().items()}
        snapshot: ReducerSnapshot = {"step": self._step, "bits": self.rate.bits, "tiles": tiles}
        if self.rate.wait != 1.0:
            snapshot["wait"] = self.rate.wait
        return snapshot
