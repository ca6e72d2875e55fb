"""The executor, the only path from the public functions to a transport: `submit` and `Execution`.

It chooses the codecs and the transport, makes the buffers, runs the transport in the right thread or CUDA
stream, and completes the statistics and the `Work`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.distributed.buffers import EXACT, EncodeBuffer, ScatteredBuffer
from dance.distributed.direct import Direct
from dance.distributed.gloo.transport import Gloo
from dance.distributed.group import GroupState, group_and_state
from dance.distributed.hierarchy import GroupLike, Hierarchy, Sites, SitesOver, hierarchy_of, process_group
from dance.distributed.pieces import FlatBuffer
from dance.distributed.request import FLOATS, Bundle, CallId, Request, is_policy, join
from dance.distributed.staging import is_staged, working_device
from dance.distributed.streams import Download, Enqueued, Stopwatch
from dance.distributed.timeouts import add_reason
from dance.distributed.transport import Transport
from dance.distributed.work import CallStats, Work, capture_exception, describe

if TYPE_CHECKING:
    from dance.distributed.policies import Choice

_DEFAULT = to_codec("int8")


def submit(request: Request, group: GroupLike = None, *, sites: Sites | None = None) -> Work | None:
    """Executes a collective in ``group``, or in its ``sites``; returns the `Work` if it is asynchronous."""
    if sites is not None:
        group = SitesOver(sites, process_group(group))
    of, state = group_and_state(process_group(group))
    request.check()
    levels = levels_of(request, group)
    state = state if levels is None else levels.state
    started = None
    try:
        with state.beside(request.first.device):
            execution = Execution(request, state, levels)
            (execution.run_direct if execution.is_direct else execution.run_encoded)(of)
            started = execution
            execution.share_figures(of)  # also after an error, which other ranks may not have
    finally:
        if started is not None and not request.async_op:
            started.work.wait()  # in the caller's stream; raises the call's own error first
    return started.work if request.async_op else None


def levels_of(request: Request, group: GroupLike) -> Hierarchy | None:
    """Returns the sites between which ``request`` runs; None if it has a single level."""
    return hierarchy_of(group, request.first.device) if request.may_have_levels() else None


class Execution:
    """One call, from the choice of its codecs to its statistics. Create and start it in `GroupState.beside`.

    It holds no reference to the group: callbacks on gloo's threads may be the last to hold this object, and a
    thread that destroys its own group waits for itself.

    Attributes:
        bundles: The inputs, joined by codec.
        is_direct: Whether torch's own collective executes the call.
        device: Where buffers are encoded.
        over_wire: Whether packets take the gloo transport.
        is_typical: Whether the cost of the call tells its policies anything.
    """

    def __init__(self, request: Request, state: GroupState, levels: Hierarchy | None = None) -> None:
        self.request, self.state, self._levels = request, state, levels
        served, shares = (1, 1) if levels is None else levels.shares(request.collective, request.source)
        bundles, reason, self._choices = choose_codecs(request, state, shares)
        self.bundles, self.is_typical = bundles, True
        self.is_direct = request.has_direct and bool(reason or all(each.uncompressed for each in bundles))
        self.device, self.over_wire = working_device(request.first.device), False
        if not self.is_direct:
            self.device, self.over_wire = state.route(request.first.device, [each.codec for each in bundles])
        parts = tuple([(each.codec, each.numel) for each in bundles])
        numel, raw_bytes, codec, algorithm = describe(
            request.collective, parts, state.world, request.first.dtype, request.two_hops
        )
        if self.is_direct:  # that transport counts its own bytes
            raw_bytes, codec, algorithm = 0, "none", "direct"
        self.stats = CallStats(
            collective=request.collective,
            algorithm=algorithm,
            codec=codec,
            world=state.world,
            numel=numel,
            reason=reason,
            raw_bytes=raw_bytes * served // shares,
        )
        self.work = Work(self.stats, request.results())
        self.work.codecs = [(each.keys, each.codec) for each in bundles]
        self._unshared = self._choices
        self._feedback = None
        if request.feedback is not None:
            from dance.distributed.residuals import CallFeedback

            self._feedback = CallFeedback(request.feedback, request, state, self.device)

    def select(self, group: dist.ProcessGroup, call: CallId | None) -> Transport:
        """Returns the transport of this call; an enqueued one is timed from here on."""
        transport: Transport
        if self._levels is not None:
            from dance.distributed.two_level import TwoLevel
        if call is None:
            transport = Direct(group, self.stats, self.device)
        elif self.over_wire:
            meters = bool(self._choices or self.request.window_nbytes)
            transport = Gloo(self.state.wire, call, self.stats, meters=meters)
        else:
            from dance.distributed.nccl import Nccl

            transport = Nccl(group, call, self.stats, self.request.first.device, Stopwatch(self.device))
        return transport if self._levels is None else TwoLevel(self._levels, transport)

    def run_encoded(self, group: dist.ProcessGroup) -> None:
        """Encodes the inputs and executes the collective in packets, over the host or on the device."""
        request, state, bundles, device = self.request, self.state, self.bundles, self.device
        call = state.next_call(request, [key for each in bundles for key in each.keys])
        if request.num_targets is not None:
            self.stats.raw_bytes = request.num_targets * self.stats.numel * request.first.element_size()
        feedback = self._feedback
        steps = [call.number] * len(bundles) if feedback is None else feedback.begin(bundles, self.over_wire)
        # A call that saves memory reads and writes CPU tensors in place, without a concatenated copy.
        in_place = request.window_nbytes and self.over_wire and request.first.is_cpu and self._levels is None
        inputs = [] if in_place else [FlatBuffer(each.tensors, device) for each in bundles]
        results = inputs if request.outputs is None else [FlatBuffer(request.outputs, device, read=False)]

        def body(transport: Transport) -> torch.Tensor | torch.cuda.Event | None:
            buffers = [self._buffer(k, step, inputs) for k, step in enumerate(steps)]
            try:
                transport.run(request, buffers, (results or buffers)[0].values)
            finally:
                events = [each.copy_back() for each in results]
            if self.over_wire:
                return events[-1] if events else None
            return transport.findings(buffers)

        if feedback is not None and self.over_wire:
            state.encoding[self] = feedback.residuals, [key for each in bundles for key in each.keys]
        elif request.nonfinite == "raise" and not self.over_wire:
            self.work.check = self.stats.check_finite
        self.start(group, call, body, inputs=inputs, held=(inputs, results))

    def _buffer(self, k: int, step: int, inputs: Sequence[FlatBuffer]) -> EncodeBuffer:
        request, bundle = self.request, self.bundles[k]
        if inputs:
            buffer = EncodeBuffer(bundle.codec, inputs[k].values)
        else:
            buffer = ScatteredBuffer(bundle.codec, bundle.tensors)
        if self._feedback is not None:
            buffer.residual = self._feedback.residual(bundle)
        buffer.key, buffer.seed = bundle.keys[0] or "", request.seed or 0
        buffer.step, buffer.rank = step, self.state.rank
        return buffer

    def start(
        self,
        group: dist.ProcessGroup,
        call: CallId,
        body: Callable[[Transport], Any],
        *,
        inputs: Sequence[FlatBuffer] = (),
        held: object = None,
    ) -> None:
        """Calls ``body`` with the transport, after the earlier calls of the group, and then ends the call.

        Over the wire ``body`` runs in the group's thread unless the caller waits anyway, and may return the
        event after which results are on a GPU. On a device it is called at once and may return
        `Transport.findings`; ``held`` is kept alive until the device is done.
        """
        if not self.over_wire:
            for each in inputs:
                each.wait_for_copy()
            self._enqueue(self.select(group, call), body, held)
            return
        task = partial(self._execute, self.select(group, call), body, inputs)
        if not self._waits():
            self.share_figures(group)  # ahead of the payloads, which take longer
            self.state.worker.submit(task)
        else:
            self.state.worker.run(task)

    def run_direct(self, group: dist.ProcessGroup) -> None:
        """Executes torch's own collective, with the residuals added to its input."""
        request, state, stats, device = self.request, self.state, self.stats, self.device
        whole = join(self.bundles, EXACT)
        given = FlatBuffer(whole.tensors, device) if self._feedback is None else self._feedback.added(whole)
        result = given if request.outputs is None else FlatBuffer(request.outputs, device, read=False)
        transport, buffers = self.select(group, None), [EncodeBuffer(EXACT, given.values)]
        divisor = state.world if request.mean and self._levels is None else 1  # two levels divide themselves

        def complete(pending: Any) -> None:
            pending.wait()  # with NCCL the stream waits, not the host
            result.divide(divisor)
            result.copy_back()

        def done(pending: Any) -> None:
            error = capture_exception(partial(complete, pending))
            add_reason(error)
            if error is not None:  # its frames may lead back to the caller's, which hold the group
                error.__traceback__ = None
            stats.seconds = state.direct_timer.duration_s(start_s, time.monotonic(), stats.raw_bytes)
            self._end(error)

        if transport.watch is not None:
            self._enqueue(transport, lambda it: complete(it.run(request, buffers, result.values)), request)
            return
        start_s = time.monotonic()
        try:
            pending = transport.run(request, buffers, result.values)
            if self._waits():
                pending.wait()
        except BaseException as error:
            add_reason(error)
            raise
        if not self._waits():
            with suppress(RuntimeError):  # gloo's reduce_scatter has no future
                pending.get_future().add_done_callback(done)
                return
        done(pending)

    def share_figures(self, group: dist.ProcessGroup) -> None:
        """Starts the all-reduce of the policies' measurements, if it is due; only once per call."""
        choices, self._unshared = self._unshared, []
        for each in choices:
            each.share_figures(group, self.state)

    def _waits(self) -> bool:
        """Returns whether a call on the host ends before it returns."""
        return not self.request.async_op or is_staged(self.request.first.device)

    def _execute(
        self, transport: Transport, body: Callable[[Transport], Any], inputs: Sequence[FlatBuffer]
    ) -> None:
        event, error, start_s = None, None, time.monotonic()
        try:
            for each in inputs:
                each.wait_for_copy()  # and for earlier GPU work, which must not be timed as this call
            start_s = time.monotonic()
            event = body(transport)
        except BaseException as raised:
            error = raised
        self.stats.seconds = time.monotonic() - start_s
        self._end(error, event)

    def _enqueue(self, transport: Transport, body: Callable[[Transport], Any], held: object) -> None:
        """Never waits for a GPU: the statistics are completed when it is done."""
        stats, side, device, watch = self.stats, self.state.side, self.device, transport.watch
        assert watch is not None
        try:
            findings = body(transport)
        except BaseException as error:
            add_reason(error)
            self.is_typical = False
            self._end(error, side.enqueued(device, held) if device.type == "cuda" else None)
            return
        watch.lap()
        complete = partial(stats.complete, watch, None if findings is None else Download(findings))
        if device.type == "cuda":
            stats.nonfinite_flag = None if findings is None else findings.any().reshape(1)
            stats.enqueued = side.enqueued(device, held)
        stats.then(complete)
        self._end(None, stats.enqueued)

    def _end(self, error: BaseException | None, event: torch.cuda.Event | Enqueued | None = None) -> None:
        """Adds the call to the totals, reports its cost to the policies and completes its `Work`."""
        self.state.encoding.pop(self, None)
        stats = self.stats
        self.state.totals.add(stats, failed=error is not None)
        for each in self._choices if self.is_typical else ():
            error = error or capture_exception(partial(stats.then, partial(each.report, stats)))
        self.work.finish(error, event)


def choose_codecs(
    request: Request, state: GroupState, num_shares: int
) -> tuple[list[Bundle], str, list[Choice]]:
    """Joins the inputs that have the same codec into bundles, and asks policies for theirs.

    Also returns why the call goes uncompressed although a codec or a policy was given, or "", and what
    policies chose. A policy is only asked if it has a choice, about one of ``num_shares`` parts of the input.
    """
    name, feedback = request.collective, request.feedback
    named: dict[Codec, list[Bundle]] = {}
    asked: list[Bundle] = []
    for bundle in request.inputs:
        given = bundle.codec
        if given is None:
            given = _DEFAULT if feedback is None else feedback.codec_of(bundle.keys[0])
        if is_policy(given):
            from dance.distributed import policies

            given = policies.resolve(given, bundle.keys[0] or "", state, feedback=feedback is not None)
        if hasattr(given, "choose"):
            asked.append(join([bundle], given))
        else:
            named.setdefault(to_codec(given), []).append(bundle)
    compressed: list[Bundle] = []
    for codec, bundles in named.items():
        if not isinstance(codec, Uncompressed):
            request.check_codec(codec)
            compressed += bundles
    reason = ""
    if (compressed or asked) and request.has_direct:
        reason = _reason_uncompressed(request, compressed + asked, state.world, named=bool(compressed))
    if compressed and not request.compressible and (not reason or name == "reduce_scatter"):
        raise ValueError(f"{name}: only SUM and AVG can be compressed, got {request.op}; pass codec='none'")
    if reason and asked:
        named.setdefault(EXACT, []).extend(asked)
    chosen = [join(bundles, codec) for codec, bundles in named.items()]
    return (
        policies.ask(request, state, chosen, asked, num_shares)
        if asked and not reason
        else (chosen, reason, [])
    )


def _reason_uncompressed(request: Request, wanted: Sequence[Bundle], world: int, *, named: bool) -> str:
    """Returns why ``wanted`` go uncompressed whatever their codecs are, or "". ``named``: the caller named a
    codec, so that another op than SUM and AVG is an error instead.
    """
    if world == 1:
        return "one rank"
    if not request.compressible and not named:
        return "op"
    if request.first.dtype not in FLOATS:
        return "dtype"
    num_bytes = sum([bundle.numel for bundle in wanted]) * request.first.element_size()
    return "under min_bytes" if num_bytes < request.min_bytes else ""
