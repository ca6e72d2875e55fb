"""The executor, the only path from the public functions to a transport: `submit` and `Execution`.

It chooses the codecs and the transport, makes the buffers, runs the transport in the right thread or CUDA
stream, and completes the statistics and the `Work`.

Tensors of accelerators other than CUDA are staged through the host.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist

from dance.codecs import Lossless
from dance.distributed.devices.staging import is_staged
from dance.distributed.devices.streams import Download, Enqueued, record_event, wait_for_event
from dance.distributed.engine.buffers import EXACT, EncodeBuffer, ScatteredBuffer
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.call_stats import CallStats, describe
from dance.distributed.engine.codec_choice import choose_codecs
from dance.distributed.engine.group import GroupState, get_group_and_state
from dance.distributed.engine.pieces import FlatBuffer, may_overlap
from dance.distributed.engine.profiling import begin_event, is_profiling
from dance.distributed.engine.request import Bundle, CallId, Request, join_bundles
from dance.distributed.engine.residuals import CallFeedback, RoundingErrors
from dance.distributed.engine.route import Route
from dance.distributed.engine.unawaited import keep_group
from dance.distributed.groups.lifetime import is_interruptible
from dance.distributed.groups.timeouts import add_likely_causes
from dance.distributed.transports.direct import end_direct_call, store_direct_result
from dance.distributed.transports.headroom import Headroom, needs_headroom
from dance.distributed.transports.hierarchy import (
    GroupLike,
    Hierarchy,
    Sites,
    SitesOver,
    get_hierarchy,
    process_group,
)
from dance.distributed.transports.sliced import Sliced, should_slice
from dance.distributed.transports.transport import Transport
from dance.distributed.work import Pending, Work, call_when_done, capture_exception

# The part of a call that uses its transport. An enqueued one may return `Transport.collect_error_flags`.
type Body = "Callable[[Transport], torch.Tensor | None]"

MAX_COPY_NUMEL = 1 << 21  # larger calls read and write their tensors in place, not in a concatenated copy
_SMALL_COPY_NUMEL = 1 << 16  # likewise for a call that saves memory


def submit(request: Request, group: GroupLike = None, *, sites: Sites | None = None) -> Work | None:
    """Executes a collective in ``group``, or in its ``sites``; returns the `Work` if it is asynchronous."""
    if sites is not None:
        group = SitesOver(sites, process_group(group))
    torch_group, state = get_group_and_state(process_group(group))
    request.check()
    if not state.has_checked_version:
        with state.check_version(torch_group):
            return submit(request, group)
    levels = find_call_hierarchy(request, group)
    if levels is not None:
        state = levels.state
    work = None
    try:
        with state.use_side_stream(request.first_tensor.device):
            execution = Execution(request, state, levels)
            execution.run(torch_group)
            work = execution.work
            execution.sync_policy_stats(torch_group)  # also after an error, which other ranks may not have
    finally:
        if work is not None and not request.async_op:
            work.wait()  # in the caller's stream; raises the call's own error first
    return work if request.async_op else None


def find_call_hierarchy(request: Request, group: GroupLike) -> Hierarchy | None:
    """Returns the sites between which ``request`` runs; None if it has a single level."""
    return get_hierarchy(group, request.first_tensor.device) if request.may_have_levels() else None


class Execution:
    """One call, from the choice of its codecs to its statistics.

    Create and start it in `GroupState.use_side_stream`.

    It holds no reference to the group: callbacks on gloo's threads may be the last to hold this object, and a
    thread that destroys its own group waits for itself.

    Attributes:
        bundles: The inputs, joined by codec.
        is_direct: Whether torch's own collective executes the call.
        device: Where this rank encodes the buffers.
        route: Chooses the transport.
        is_typical: Whether the cost of the call tells its policies anything.
    """

    def __init__(self, request: Request, state: GroupState, levels: Hierarchy | None = None) -> None:
        self.request = request
        self.state = state
        self._levels = levels
        # This rank sends that many of the equal shares of its input; the others of its site send the rest.
        num_sent_shares = 1
        num_shares = 1
        if levels is not None:
            num_sent_shares, num_shares = levels.count_shares(request.collective, request.source)
        # `reason` says why the call is uncompressed despite its codec, or is "". The choices are those that
        # policies have made.
        self.bundles, reason, self._choices = choose_codecs(request, state, num_shares)
        self._has_synced_policies = False
        self._outlives_group = False  # whether the call must complete even if the program destroys the group
        self.is_typical = True
        is_uncompressed = bool(reason) or all(bundle.uncompressed for bundle in self.bundles)
        self.is_direct = request.allows_direct and is_uncompressed
        self.route = Route(request, state, levels, self.bundles, is_direct=self.is_direct)
        self.device = self.route.device
        self.stats = self._make_stats(reason)
        self.stats.raw_bytes = self.stats.raw_bytes * num_sent_shares // num_shares
        if request.num_targets is not None and not self.is_direct:  # the input goes to that many chosen ranks
            self.stats.raw_bytes = request.num_targets * self.stats.numel * request.first_tensor.itemsize
        self.work = Work(self.stats, request.results())
        self.work.codecs = [(bundle.keys, bundle.codec) for bundle in self.bundles]
        self._profiler_event: torch.futures.Future[None] | None = None
        self._feedback = None
        if request.feedback is not None:
            self._feedback = CallFeedback(request.feedback, request, state, self.device)

    def _make_stats(self, reason: str) -> CallStats:
        request = self.request
        world = self.state.world
        sizes = tuple([(bundle.codec, bundle.numel) for bundle in self.bundles])
        description = describe(request.collective, sizes, world, request.first_tensor.dtype, request.two_hops)
        stats = CallStats(collective=request.collective, world=world, numel=description.numel, reason=reason)
        if self.is_direct:  # that transport counts its own bytes
            stats.algorithm = "direct"
            stats.codec = "none"
        else:
            stats.algorithm = description.algorithm
            stats.codec = description.codec
            stats.raw_bytes = description.raw_bytes
        return stats

    def _make_transport(self, group: dist.ProcessGroup, call: CallId | None) -> Transport:
        return self.route.make_transport(group, call, self.stats, has_policy=bool(self._choices))

    def run(self, group: dist.ProcessGroup) -> None:
        """Starts the request on its own tensors; ``work`` completes when it is done."""
        if self.is_direct:
            self._run_direct(group)
        else:
            self._run_encoded(group)

    def start(self, group: dist.ProcessGroup, body: Body, *, held: object = None) -> None:
        """Calls ``body`` with the transport, after the earlier calls of the group, and then ends the call.

        It is for methods that make their own buffers. With a transport that waits for its messages, ``body``
        runs in the group's thread unless the caller waits anyway. With one that only enqueues them it is
        called at once, and ``held`` is kept alive until the device is done.
        """
        call = self.state.next_call(self.request, keys=())  # those buffers bring their own residuals
        self._start(group, self._make_transport(group, call), body, held)
        self.sync_policy_stats(group)

    def sync_policy_stats(self, group: dist.ProcessGroup) -> None:
        """Starts the all-reduce of the policies' measurements, if it is due; only once per call."""
        if self._has_synced_policies:
            return
        self._has_synced_policies = True
        for choice in self._choices:
            choice.sync_policy_stats(group, self.state)

    def _run_encoded(self, group: dist.ProcessGroup) -> None:
        """Starts the request with a transport that encodes its inputs into packets."""
        request = self.request
        keys = [key for bundle in self.bundles for key in bundle.keys]
        call = self.state.next_call(request, keys)  # the call's identity, which ranks compare
        transport = self._make_transport(group, call)
        if should_slice(request, self.bundles, transport):  # a large call runs as several smaller ones
            transport = Sliced(transport, is_read_only=self.is_lossless_source())
        if needs_headroom(request, self.bundles):
            transport = Headroom(transport)
        is_enqueued = transport.is_enqueued
        steps = [call.number if request.errors is None else 0] * len(self.bundles)
        if self._feedback is not None:
            # An enqueued call could overtake those in the group's thread, so `begin` first waits for any that
            # has listed the same keys in `residuals_in_use`.
            steps = self._feedback.begin(self.bundles, in_order=not is_enqueued)
        inputs, results = self._flatten_tensors(transport)
        errors = [] if request.errors is None else [FlatBuffer([request.errors], self.device)]

        def run_transport(transport: Transport) -> torch.Tensor | None:
            buffers = self._make_buffers(inputs, steps)
            if errors:
                buffers[0].residual = RoundingErrors(errors[0].values)
            out = results[0].values if results else buffers[0].values
            try:
                transport.run(request, buffers, out)
            finally:
                for result in results + errors:
                    result.copy_back()
            return transport.collect_error_flags(buffers)

        if is_enqueued and request.nonfinite == "raise":
            self.work.check = self.stats.check_finite  # `Work.wait` calls it
        if not is_enqueued and request.feedback is not None:
            self.state.residuals_in_use[self.work] = request.feedback, keys
        if is_enqueued:
            for flat_input in inputs + errors:
                flat_input.wait_for_copy()
        # Fault-tolerant runs destroy a group in order to abort its calls, so no call may keep it alive.
        self._outlives_group = not is_interruptible(group)
        self._start(group, transport, run_transport, held=(inputs, results, errors))

    def _flatten_tensors(self, transport: Transport) -> tuple[list[FlatBuffer], list[FlatBuffer]]:
        """Returns the inputs as vectors, and the vectors to copy back; none if the call works in place."""
        request = self.request
        if _may_overwrite_input(request):
            copies = [tensor.detach().clone() for tensor in request.input_tensors()]
            flat_input = FlatBuffer(copies, self.device)
            return [flat_input], [FlatBuffer(request.results(), self.device, read=False)]
        saves_memory = request.window_nbytes is not None and request.first_tensor.is_cpu
        max_copy_numel = _SMALL_COPY_NUMEL if saves_memory else MAX_COPY_NUMEL
        if transport.works_in_spans and request.largest_numel() > max_copy_numel:
            # Momentum is applied to the whole vector before the first encode, so it needs a flat input.
            has_momentum = request.feedback is not None and request.feedback.momentum
            if request.first_tensor.device == self.device and not has_momentum:
                return [], []
        inputs = [FlatBuffer(bundle.tensors, self.device) for bundle in self.bundles]
        if request.outputs is not None:
            return inputs, [FlatBuffer(request.outputs, self.device, read=False)]
        if self.is_lossless_source():
            return inputs, []
        return inputs, inputs

    def is_lossless_source(self) -> bool:
        """Returns whether this rank broadcasts its exact input, which must then not be written to."""
        levels = self._levels
        rank = self.state.rank if levels is None else levels.rank
        is_lossless = self.request.feedback is None and isinstance(self.bundles[0].codec, Lossless)
        return is_lossless and self.request.source == rank

    def _make_buffers(self, inputs: Sequence[FlatBuffer], steps: Sequence[int]) -> list[EncodeBuffer]:
        vectors = [flat_input.values for flat_input in inputs]
        return make_buffers(self.request, self.bundles, vectors, self._feedback, steps, self.state.rank)

    def _run_direct(self, group: dist.ProcessGroup) -> None:
        """Executes torch's own collective, with the residuals added to its input."""
        request = self.request
        bundle = join_bundles(self.bundles, EXACT)  # EXACT is the codec "none"
        if _may_overwrite_input(request):
            bundle.tensors = [tensor.detach().clone() for tensor in bundle.tensors]
        if self._feedback is None:
            flat_input = FlatBuffer(bundle.tensors, self.device)
        else:
            flat_input = self._feedback.add_to_input(bundle)
        result = flat_input
        if request.outputs is not None:
            result = FlatBuffer(request.outputs, self.device, read=False)
        transport = self._make_transport(group, None)

        def start() -> Pending:
            pending = transport.run(request, [EncodeBuffer(EXACT, flat_input.values)], result.values)
            assert pending is not None
            return pending

        def store(pending: Pending) -> None:
            store_direct_result(transport.divisor, result.values, [result], pending)

        if transport.is_enqueued:
            self._enqueue(transport, lambda _: store(start()), held=request)
            return

        start_s = time.monotonic()
        pending = start()
        end = partial(
            end_direct_call, self.state, self.stats, start_s, transport.divisor, result.values, [result]
        )
        if self._caller_waits():
            self._end(end(pending))
        else:
            call_when_done(pending, lambda done: self._end(end(done)))

    def _caller_waits(self) -> bool:
        """Returns whether a call on the host ends before it returns."""
        request = self.request
        first = request.first_tensor
        return not request.async_op or (request.is_awaited and first.is_cpu) or is_staged(first.device)

    def _start(self, group: dist.ProcessGroup, transport: Transport, body: Body, held: object) -> None:
        """Enqueues ``body`` on the GPU, or runs it on the host once the GPU has computed the inputs."""
        if is_profiling():
            self._profiler_event = begin_event(f"dance:{self.request.collective}")
        if transport.is_enqueued:
            self._enqueue(transport, body, held)
            return
        first = self.request.first_tensor
        inputs_ready = record_event(first.device) if first.is_cuda else None
        self._dispatch(group, transport, partial(self._run_timed, body, inputs_ready))

    def _dispatch(self, group: dist.ProcessGroup, transport: Transport, body: Body) -> None:
        """Runs ``body`` after the earlier calls of the group, and ends the call."""

        def task() -> None:
            self._end(capture_exception(partial(body, transport)))

        if self._caller_waits():
            self.state.worker.run(task)
        else:
            self.sync_policy_stats(group)  # ahead of the payloads, which take longer
            if self._outlives_group:
                keep_group(self.work, group, self.state.worker)  # keeps it connected until `_end`
            self.state.worker.submit(task)

    def _run_timed(self, body: Body, inputs_ready: torch.cuda.Event | None, transport: Transport) -> None:
        """Runs ``body`` to its end, its kernels included. Earlier GPU work is not timed as this call."""
        wait_for_event(inputs_ready)
        start_s = time.monotonic()
        try:
            if self.device.type == "cuda":
                with self.state.worker_stream.run_to_completion(self.device):
                    body(transport)
            else:
                body(transport)
        finally:
            self.stats.seconds = time.monotonic() - start_s

    def _enqueue(self, transport: Transport, body: Body, held: object) -> None:
        """Runs ``body`` without waiting for a GPU; the statistics are completed when that is done."""
        stats = self.stats
        watch = transport.stopwatch
        assert watch is not None
        on_gpu = self.device.type == "cuda"
        try:
            with bypass():  # so that `compress_all` does not intercept these calls of torch
                error_flags = body(transport)
        except BaseException as error:
            add_likely_causes(error)
            self.is_typical = False
            self._end(error, self.state.side_stream.mark_end(self.device, held) if on_gpu else None)
            return
        watch.lap()
        download = None if error_flags is None else Download(error_flags)
        if on_gpu:
            if error_flags is not None:
                stats.nonfinite_flag = error_flags.any().reshape(1)
            stats.enqueued = self.state.side_stream.mark_end(self.device, held)
        stats.then(partial(stats.complete, watch, download))  # runs once the GPU is done
        self._end(None, stats.enqueued)

    def _end(self, error: BaseException | None, enqueued: Enqueued | None = None) -> None:
        """Adds the call to the totals, reports its cost to the policies and completes its `Work`."""
        if error is None and self._choices and self.is_typical:
            error = capture_exception(self._report_cost)
        if self._profiler_event is not None:
            self._profiler_event.set_result(None)
        self.state.end_call(self.work, error, enqueued)

    def _report_cost(self) -> None:
        for choice in self._choices:
            self.stats.then(partial(choice.report, self.stats))


def _may_overwrite_input(request: Request) -> bool:
    """Returns whether a collective between pairs could store a result where it has yet to read."""
    if not request.recv_spans or is_staged(request.first_tensor.device):  # the latter works on copies
        return False
    return any(may_overlap(x, out) for x in request.input_tensors() for out in request.results())


def make_buffers(
    request: Request,
    bundles: Sequence[Bundle],
    vectors: Sequence[torch.Tensor],
    feedback: CallFeedback | None,
    steps: Sequence[int],
    rank: int,
) -> list[EncodeBuffer]:
    """Returns a buffer for each bundle. Without their ``vectors``, buffers use the tensors in place.

    ``steps`` counts the earlier encodes of each bundle, so that stochastic codecs draw new noise.
    """
    buffers = []
    for index, bundle in enumerate(bundles):
        if vectors:
            buffer = EncodeBuffer(bundle.codec, vectors[index])
        else:
            buffer = ScatteredBuffer(bundle.codec, bundle.tensors)
        if feedback is not None:
            buffer.residual = feedback.residual(bundle)
        buffer.is_summed = request.op is not None
        buffer.key = bundle.keys[0] or ""  # these four determine the noise of stochastic codecs
        buffer.seed = request.seed or 0
        buffer.step = steps[index]
        buffer.rank = rank
        buffers.append(buffer)
    return buffers
