"""Execution of a collective, the only path from the public functions to the wire: `run`.

A call runs in one of three ways: by torch's own collective if nothing is compressed, over the host in packets
(gloo), or on the device (NCCL); `GroupState.route` chooses between the last two. All its GPU work is enqueued
in the group's stream.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import DTYPES, Codec
from dance.codecs.dense import Eden
from dance.codecs.sparse import RandK, Sparse
from dance.distributed.buffers import (
    EncodeBuffer,
    FlatBuffer,
    Residual,
    ScatteredBuffer,
    add_residuals,
    as_vector,
    check_shapes,
    placeholder,
)
from dance.distributed.device import DeviceCall
from dance.distributed.exchange.waiting import why_lost
from dance.distributed.group import GroupState, group_and_state
from dance.distributed.pieces import Pieces
from dance.distributed.request import NONE, Bundle, Request, choose_codecs, dtype_text, join
from dance.distributed.staging import is_staged, working_device
from dance.distributed.streams import Download, Enqueued, Stopwatch
from dance.distributed.wire import CallId
from dance.distributed.wire_call import WireCall
from dance.distributed.work import CallStats, Work, capture_exception
from dance.errors import NonFiniteError
from dance.plan import plan


def run(request: Request) -> Work | None:
    """Executes a collective; returns its `Work` if it is asynchronous."""
    group, state = group_and_state(request.group)
    state = request.between or state
    request.check()
    running = None
    try:
        with state.beside(request.first.device):
            bundles, reason = choose_codecs(request, state)
            direct = request.direct is not None and (reason or all(bundle.uncompressed for bundle in bundles))
            if direct and _run_plain(request, group, state, bundles, reason):
                return None
            started = Running(request, state, bundles, reason)
            (_run_direct if direct else _run_compressed)(request, group, started, bundles)
            running = started
            running.share_figures(group)  # also after an error, which other ranks may not have
    finally:
        if running is not None and not request.async_op:
            running.work.wait()  # in the caller's stream; raises the call's own error first
    return running.work if request.async_op else None


def sum_at_once(tensor: torch.Tensor, group: dist.ProcessGroup | None) -> bool:
    """Sums a tensor over all ranks by torch's own call if that needs no preparation; returns whether it did.

    For a small tensor, the overhead around the call takes as long as the call itself.
    """
    if type(tensor) is not torch.Tensor or not tensor.is_cpu or tensor.requires_grad:
        return False
    if tensor.layout is not torch.strided or not tensor.is_contiguous():
        return False
    group, state = group_and_state(group)
    _finish_plain(
        state,
        lambda: dist.all_reduce(tensor, group=group, async_op=True),
        lambda: _stats_of("all_reduce", tensor, tensor.numel(), state, ""),
    )
    return True


class Running:
    """A call in flight: its statistics and `Work`, and the policies that chose its codecs.

    It holds no reference to the group: callbacks on gloo's threads may be the last to hold this object, and a
    thread that destroys its own group waits for itself.
    """

    def __init__(self, request: Request, state: GroupState, bundles: Sequence[Bundle], reason: str) -> None:
        self.state = state
        self.stats = _new_stats(request, state, bundles, reason)
        results = [tensor for bundle in request.inputs for tensor in bundle.tensors]
        self.work = Work(self.stats, results if request.outputs is None else request.outputs)
        self.work.codecs = [(bundle.keys, bundle.codec) for bundle in bundles]
        self.chosen = [bundle for bundle in bundles if bundle.policy is not None]
        self.is_typical = True  # whether its cost tells the policies anything
        self._shared = False

    def execute(self, body: Callable[[], torch.cuda.Event | None], inputs: Sequence[FlatBuffer] = ()) -> None:
        """Calls ``body``, which returns an event if the results are ready later, and ends the call."""
        event, error, start_s = None, None, time.monotonic()
        try:
            for each in inputs:
                each.wait_for_copy()  # and for earlier GPU work, which must not be timed as this call
            start_s = time.monotonic()
            event = body()
        except BaseException as raised:
            error = raised
        self.stats.seconds = time.monotonic() - start_s
        self.end(error, event)

    def enqueue(
        self, device: torch.device, body: Callable[[Stopwatch], torch.Tensor | None], held: object
    ) -> None:
        """Calls ``body``, which computes on ``device`` and may return `DeviceCall.findings`; ends the call.

        Never waits for a GPU: ``held`` is kept alive until it is done, and the statistics are completed then.
        """
        stats, watch = self.stats, Stopwatch(device)
        try:
            findings = body(watch)
        except BaseException as error:
            _add_reason(error)
            self.is_typical = False
            self.end(error, self.state.side.enqueued(device, held) if device.type == "cuda" else None)
            return
        watch.lap()
        complete = partial(_complete, stats, watch, None if findings is None else Download(findings))
        if device.type == "cuda":
            stats.nonfinite_flag = None if findings is None else findings.any().reshape(1)
            stats.enqueued = self.state.side.enqueued(device, held)
        stats.then(complete)
        self.end(None, stats.enqueued)

    def end(self, error: BaseException | None, event: torch.cuda.Event | Enqueued | None = None) -> None:
        """Adds the call to the totals, reports its cost to the policies and completes its `Work`."""
        self.state.encoding.pop(self, None)
        stats = self.stats
        self.state.totals.add(stats, failed=error is not None)
        for bundle in self.chosen if self.is_typical else ():
            report = partial(replace(bundle, tensors=()).report, stats)  # a GPU may take long
            error = error or capture_exception(partial(stats.then, report))
        self.work.finish(error, event)

    def share_figures(self, group: dist.ProcessGroup) -> None:
        """Starts the all-reduce of the policies' measurements, if it is due; only once per call."""
        chosen, self._shared = () if self._shared else self.chosen, True
        for bundle in chosen:
            if self.state.agreement(bundle.policy).share(group, self.state.device):
                self.state.totals.count_agreement()


def _complete(stats: CallStats, watch: Stopwatch, findings: Download | None) -> None:
    """Fills in the timings and error flags of a call on the device.

    Wire time is not reported: a rank cannot distinguish it from waiting for ranks that started later.
    """
    stages = watch.seconds()
    stats.seconds, stats.enqueued = sum(stages), None
    if len(stages) > 1:
        stats.encode_s, stats.decode_s = stages[0], sum(stages[2::2])
    if findings is not None:
        stats.nonfinite, differ = findings.wait().tolist()
        if differ:
            stats.mismatch = (
                f"{stats.collective}: the ranks differ in collective, operation, source, key, codec or seed; "
                "over NCCL pass the same at all ranks, which still draw different noise from one seed"
            )


def _check_findings(stats: CallStats) -> None:
    if stats.found_nonfinite():
        raise NonFiniteError(
            f"{stats.collective}: the input of some rank was NaN or infinite; its blocks counted as zero; "
            "fix the input or pass nonfinite='zero'"
        )


def _new_stats(request: Request, state: GroupState, bundles: Sequence[Bundle], reason: str) -> CallStats:
    numel = sum(bundle.numel for bundle in bundles)
    stats = _stats_of(request.collective, request.first, numel, state, reason)
    stats.raw_bytes = stats.raw_bytes * request.shares[0] // request.shares[1]
    return stats


def _stats_of(name: str, first: torch.Tensor, numel: int, state: GroupState, reason: str) -> CallStats:
    dtype = dtype_text(first)
    raw_bytes = plan(name, NONE, numel, state.world, dtype=dtype).bytes_sent
    if dtype not in DTYPES:  # planned as float32
        raw_bytes = raw_bytes * first.element_size() // 4
    return CallStats(collective=name, world=state.world, numel=numel, raw_bytes=raw_bytes, reason=reason)


def _count_as_direct(stats: CallStats) -> None:
    stats.algorithm, stats.codec = "direct", "none"
    stats.bytes_sent = stats.bytes_received = stats.raw_bytes


def _run_plain(
    request: Request, group: dist.ProcessGroup, state: GroupState, bundles: Sequence[Bundle], reason: str
) -> bool:
    """Executes torch's own collective if the call needs nothing else, and returns whether it did.

    Calls that are asynchronous or on a GPU, have feedback or a policy, or need copies of their tensors are
    left to `_run_direct`.
    """
    if request.async_op or request.feedback is not None or not request.first.is_cpu:
        return False
    if len(bundles) > 1 or bundles[0].policy is not None:
        return False
    x = as_vector([tensor.detach() for tensor in bundles[0].tensors])
    out = x if request.outputs is None else as_vector([tensor.detach() for tensor in request.outputs])
    if x is None or out is None:
        return False
    start = request.direct
    assert start is not None
    _finish_plain(
        state, lambda: start(group, x, out, True), lambda: _new_stats(request, state, bundles, reason)
    )
    if request.divides:
        out.div_(state.world)
    return True


def _finish_plain(state: GroupState, start: Callable[[], Any], count: Callable[[], CallStats]) -> None:
    """Starts torch's own collective and waits for it.

    Statistics are computed while messages are in flight, because gloo's threads fall asleep after some 20 us
    without work, and take longer than that to wake up.
    """
    start_s = time.monotonic()
    try:
        pending = start()
        stats = count()
        _count_as_direct(stats)
        pending.wait()
    except BaseException as error:
        _add_reason(error)
        raise
    stats.seconds = state.direct_timer.duration_s(start_s, time.monotonic(), stats.raw_bytes)
    state.totals.add(stats, failed=False)


def _run_direct(
    request: Request, group: dist.ProcessGroup, running: Running, bundles: Sequence[Bundle]
) -> None:
    """Executes torch's own collective, with the residuals added to its input."""
    state, stats, feedback = running.state, running.stats, request.feedback
    _count_as_direct(stats)
    whole = join(bundles, NONE)
    tensors, device = whole.tensors, working_device(request.first.device)
    waits = not request.async_op or is_staged(request.first.device)
    if feedback is not None:
        state.wait_for_residuals(feedback, whole.keys)
    add = feedback is not None and request.num_targets != 0 and feedback.has_any_residual(whole.keys)
    if add and request.outputs is not None:  # the caller's input must not change
        tensors = [tensor.detach().clone(memory_format=torch.contiguous_format) for tensor in tensors]
    given = FlatBuffer(tensors, device)
    if feedback is not None:
        if add:
            add_residuals(feedback, whole.keys, whole.shapes, given.values)
        feedback.count_all(whole.keys)
    result = given if request.outputs is None else FlatBuffer(request.outputs, device, read=False)
    start, mean, world = request.direct, request.divides, state.world
    assert start is not None

    # Neither `complete` nor `done` may refer to the request, which holds the group: see Running.
    def complete() -> None:
        if mean:
            result.values.div_(world)
        result.copy_back()

    def done(future: Any) -> None:
        error = capture_exception(future.wait)
        if error is None:
            error = capture_exception(complete)
        else:
            _add_reason(error)
        stats.seconds = state.direct_timer.duration_s(start_s, time.monotonic(), stats.raw_bytes)
        running.end(error)

    def on_gpu(_: Stopwatch) -> None:
        start(group, given.values, result.values, True).wait()  # with NCCL the stream waits, not the host
        complete()

    if device.type == "cuda":
        running.enqueue(device, on_gpu, (whole.tensors, request.outputs))
        return
    start_s = time.monotonic()
    try:
        pending = start(group, given.values, result.values, True)
        if waits:
            pending.wait()
    except BaseException as error:
        _add_reason(error)
        raise
    if not waits:
        with suppress(RuntimeError):  # gloo's reduce_scatter has no future
            pending.get_future().add_done_callback(done)
            return
    done(pending)


def _add_reason(error: BaseException) -> None:
    """Adds the likely reason of a lost peer to torch's error, as a note (Python 3.11 or later)."""
    why = why_lost(error)
    if why and hasattr(error, "add_note"):
        error.add_note(f"dance.distributed: {why}")


def _decodes_by_seed(codec: Codec) -> bool:
    return isinstance(codec, RandK) or isinstance(codec.dense if isinstance(codec, Sparse) else codec, Eden)


def _run_compressed(
    request: Request, group: dist.ProcessGroup, running: Running, bundles: Sequence[Bundle]
) -> None:
    """Encodes the inputs and executes the collective in packets, over the host or on the device."""
    state, stats, feedback = running.state, running.stats, request.feedback
    device, over_wire = state.route(request.first.device, [bundle.codec for bundle in bundles])
    state.calls += 1
    number = state.calls
    keys = join(bundles, NONE).keys
    stats.codec = " + ".join(dict.fromkeys(str(bundle.codec) for bundle in bundles))
    stats.algorithm = "one-shot"
    if request.collective == "all_reduce":
        algorithms = {
            plan("all_reduce", bundle.codec, bundle.numel, state.world, two_hops=request.two_hops).algorithm
            for bundle in bundles
        }
        stats.algorithm = algorithms.pop() if len(algorithms) == 1 else "mixed"
    if request.num_targets is not None:
        stats.raw_bytes = request.num_targets * stats.numel * request.first.element_size()
    if feedback is not None and not over_wire:
        state.wait_for_residuals(feedback, keys)
    steps = [number if feedback is None else feedback.step(bundle.keys[0]) for bundle in bundles]
    if feedback is not None:
        for bundle in bundles:
            check_shapes(feedback, bundle.keys, bundle.shapes, device)  # before anything is sent
            feedback.count_all(bundle.keys)
    scattered = request.scattered and over_wire and request.first.is_cpu
    inputs = [] if scattered else [FlatBuffer(bundle.tensors, device) for bundle in bundles]
    results = inputs if request.outputs is None else [FlatBuffer(request.outputs, device, read=False)]

    def encode_buffers() -> list[EncodeBuffer]:
        buffers: list[EncodeBuffer] = []
        for k, (bundle, step) in enumerate(zip(bundles, steps, strict=True)):
            residual, key = None, bundle.keys[0] or ""
            if feedback is not None and request.num_targets != 0:
                residual = Residual(feedback, bundle.keys, bundle.shapes, device)
            rest = residual, key, request.seed or 0, step, state.rank
            if scattered:
                pieces = Pieces(tensor.detach() for tensor in bundle.tensors)
                values = placeholder(pieces.numel, request.first.dtype, device)
                buffers.append(ScatteredBuffer(bundle.codec, values, *rest, pieces=pieces))
            else:
                buffers.append(EncodeBuffer(bundle.codec, inputs[k].values, *rest))
        return buffers

    named = () if request.collective == "neighbor_exchange" else keys  # neighbours may use others
    call = CallId(number, request.collective, request.mean, request.source, named)

    def on_host() -> torch.cuda.Event | None:
        buffers = encode_buffers()
        try:
            wire_call = WireCall(state.wire, call, stats, request.nonfinite)
            wire_call.mean = request.divides
            request.on_host(wire_call, buffers, (results or buffers)[0].values)
        finally:
            events = [result.copy_back() for result in results]
        return events[-1] if events else None

    def on_device(watch: Stopwatch) -> torch.Tensor:
        device_call = DeviceCall(group, stats, request.first.device, watch, request.divides, request.two_hops)
        buffers = encode_buffers()
        request.on_device(device_call, buffers, results[0].values)
        for result in results:
            result.copy_back()
        for buffer in buffers:
            if buffer.residual is not None:
                buffer.residual.drop_spike(buffer.codec)
        seeded = any(_decodes_by_seed(bundle.codec) for bundle in bundles)
        said = call.bits(), stats.codec, seeded and (int(request.seed or 0), steps)
        return device_call.findings(buffers, zlib.crc32(repr(said).encode()))

    if not over_wire:
        if request.nonfinite == "raise":
            running.work.check = partial(_check_findings, stats)
        for each in inputs:
            each.wait_for_copy()
        running.enqueue(device, on_device, (inputs, results))
        return
    if feedback is not None:
        state.encoding[running] = feedback, keys
    task = partial(running.execute, on_host, inputs)
    if request.async_op and not is_staged(request.first.device):
        running.share_figures(group)  # ahead of the payloads, which take longer
        state.worker.submit(task)
    else:
        state.worker.run(task)
