"""Submits a collective of the program to the executor, if its rule and its route say so."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, pairwise

import torch
import torch.distributed as dist

from dance.codecs import Codec, Uncompressed
from dance.distributed import Work
from dance.distributed.devices.streams import record_event
from dance.distributed.engine.execution import submit
from dance.distributed.engine.pieces import Pieces, divide_exactly
from dance.distributed.engine.request import MIN_BYTES, Bundle, Request, make_bundle
from dance.integrations.any_program.background import Task
from dance.integrations.any_program.calls import Call, Tensors
from dance.integrations.any_program.collective_work import CollectiveWork
from dance.integrations.any_program.padding import clear_padding
from dance.integrations.any_program.routes import Route
from dance.integrations.any_program.rules import LOSSLESS, Rules
from dance.integrations.any_program.traffic import Counter, Reason
from dance.integrations.any_program.work import Future, Pending, StreamWork
from dance.plan import Span
from dance.policy import Auto


def start_collective(
    call: Call, signature: Hashable, group: dist.ProcessGroup, route: Route, rules: Rules, counter: Counter
) -> Pending | None:
    """Starts a collective of floating-point tensors; returns None if it is left to torch.

    The route remembers such a decision for later calls with the same ``signature``.
    """
    if call.is_even and call.nbytes < MIN_BYTES:
        counter.add_reason(Reason.SMALL)
        return None
    over_gloo = route.is_over_gloo(call.device)
    # Checks that all ranks have the same rules. The result is that check's task if it is still running.
    comparison = route.agree(group, rules, call)
    codec = route.choose_for_collective(group, rules, call)
    if isinstance(codec, Reason):
        raw_bytes = call.raw_bytes(group.rank(), group.size(), over_gloo=over_gloo)
        counter.add_uncompressed(call.kind, raw_bytes, codec)
        if call.is_even and comparison is None:
            route.remember_uncompressed(signature, call.kind, raw_bytes, codec)
        return None
    # Asking for the sizes waits for all ranks, and `lossless` does a small call no harm.
    takes_any_size = over_gloo and codec == LOSSLESS
    if not call.is_even and not takes_any_size and _find_largest_nbytes(call, group) < MIN_BYTES:
        counter.add_reason(Reason.SMALL)
        return None
    if _is_lossy(codec) and call.collective == "reduce_scatter":
        # DeepSpeed pads its input with uninitialized memory, which would spoil a lossy codec's blocks.
        is_cleared = clear_padding(call.inputs[0].data, group.size())
        # The tensors of a coalesced call would share blocks, in which large values erase small ones.
        if not is_cleared or len(call.destinations) > 1:
            codec = LOSSLESS
    collective = _Collective(call, codec, group, route, counter)
    if over_gloo:
        return collective.finish_in_background(group, comparison)
    return collective.finish_in_stream()


class _Collective:
    """A call that the executor has started, and what remains to be done with its results."""

    def __init__(
        self, call: Call, codec: Codec | Auto, group: dist.ProcessGroup, route: Route, counter: Counter
    ) -> None:
        over_gloo = route.is_over_gloo(call.device)
        self._counter = counter
        self._is_lossy = _is_lossy(codec)
        self._results = call.destinations  # the tensors that the call writes
        if over_gloo and call.results is not None:
            self._results = call.results  # torch's handle returns these instead
        self._divisor = 1
        is_float16_mean = call.op == dist.ReduceOp.AVG and call.inputs[0].dtype == torch.float16
        if is_float16_mean and over_gloo and not self._is_lossy:  # gloo's sum overflows before it divides
            call = replace(call, op=dist.ReduceOp.SUM)
            self._divisor = group.size()
        if self._is_lossy and call.collective == "all_to_all" and route.local_peers:
            # The parts for ranks on this machine stay exact.
            local_call = _restrict(call, route.local_peers)
            _submit(local_call, Uncompressed(), group).wait()
            remote_peers = set(range(group.size())) - route.local_peers
            call = _restrict(call, remote_peers)
        self._call = call
        self._raw_bytes = call.raw_bytes(group.rank(), group.size(), over_gloo=over_gloo)
        self._work = _submit(call, codec, group)

    def finish_in_stream(self) -> Pending:
        """Returns the handle of a call over NCCL.

        Programs rely on NCCL's order of calls, so the current stream waits for the decoding at once.
        """
        self._work.wait()
        self._finish()
        event = record_event(self._call.device)
        return StreamWork(self._results, lambda: event)

    def finish_in_background(self, group: dist.ProcessGroup, comparison: Task | None) -> Pending:
        """Returns the handle of a call over gloo, which also awaits a running ``comparison`` of rules.

        A callback completes the results, since a program may call a barrier instead of waiting for the
        handle.
        """
        task = Task(group, is_collective=True)  # a barrier of the group waits for it

        def finish(transfer: Future) -> list[torch.Tensor]:
            task.run(partial(self._finish_or_raise, transfer))
            return list(self._results)  # a future orders the streams of its value's GPU

        future = self._work.get_future().then(finish)

        def collect() -> None:
            """Makes the caller's CUDA stream wait for the results."""
            self._work.wait()
            future.wait()

        tasks = [task] if comparison is None else [comparison, task]
        return CollectiveWork(group, self._results, tasks, collect)

    def _finish_or_raise(self, transfer: Future) -> None:
        """Calls `_finish`, or raises the error of the completed ``transfer``, so that a barrier sees it."""
        transfer.wait()
        self._finish()

    def _finish(self) -> None:
        """Counts the call and completes its results.

        An exact mean that was sent as a sum is divided. A lossy result gets back the infinities and NaNs that
        the codec has removed, because a GradScaler looks for them.
        """
        call = self._call
        stats = self._work.stats()
        result_nbytes = sum(result.nbytes for result in self._results)
        if self._is_lossy or max(call.nbytes, result_nbytes) >= MIN_BYTES:
            self._counter.add_call(call.kind, self._raw_bytes, stats)
        if self._divisor == 1 and not self._is_lossy:
            return
        for result in call.destinations:
            with torch.inference_mode(result.is_inference()):
                if not self._is_lossy:
                    divide_exactly(result.data, self._divisor)
                    continue
                if result.dtype == torch.float16 and call.kind == "sums":
                    _restore_overflows(result.data)
                stats.fill_nan_if_nonfinite(result.data)


def _is_lossy(codec: Codec | Auto) -> bool:
    """Returns whether ``codec`` changes values; a route's policy chooses only exact codecs."""
    return isinstance(codec, Codec) and codec != LOSSLESS


def _find_largest_nbytes(call: Call, group: dist.ProcessGroup) -> int:
    """Returns the size of the largest input of any rank; all ranks call it."""
    nbytes = torch.full((1,), call.nbytes, dtype=torch.int64, device=call.device)
    dist.all_reduce(nbytes, dist.ReduceOp.MAX, group)
    return int(nbytes.item())


def _submit(call: Call, codec: Codec | Auto, group: dist.ProcessGroup) -> Work:
    """Starts ``call`` in the executor, without waiting for it."""
    # torch's collectives leave the version counter alone, which autograd checks; so does writing to `data`.
    inputs = [tensor.data for tensor in call.inputs]
    outputs = None if call.outputs is None else [tensor.data for tensor in call.outputs]
    # A single key: ranks compare their keys, and may hold the vector in different numbers of views.
    shape = torch.Size([sum(tensor.numel() for tensor in inputs)])
    bundles = [Bundle(codec, inputs, keys=(None,), shapes=(shape,))]
    is_coalesced = call.collective == "all_reduce" and len(inputs) > 1 and _is_lossy(codec)
    if is_coalesced:
        bundles = [make_bundle(tensor, codec, None) for tensor in inputs]
    request = Request(
        collective=call.collective,
        inputs=bundles,
        is_coalesced=is_coalesced,
        min_bytes=MIN_BYTES if is_coalesced else 0,
        outputs=outputs,
        op=call.op,
        source=call.source,
        send_spans=_spans_by_rank(call.send_numels),
        recv_spans=_spans_by_rank(call.recv_numels),
        async_op=True,
        timeout_s=call.timeout_s,
        nonfinite="zero",
        hierarchical=call.collective != "all_to_all",
    )
    work = submit(request, group)
    assert work is not None
    return work


def _spans_by_rank(numels: Sequence[int]) -> dict[int, Span]:
    """Returns the range (start, stop) of each rank's part in a vector with parts of these sizes."""
    offsets = accumulate(numels, initial=0)
    return dict(enumerate(pairwise(offsets)))


def _restrict(call: Call, peers: Collection[int]) -> Call:
    """Returns the part of an all-to-all that this rank exchanges with ``peers``."""
    assert call.outputs is not None
    inputs, send_numels = _select_parts(call.inputs, call.send_numels, peers)
    outputs, recv_numels = _select_parts(call.outputs, call.recv_numels, peers)
    return replace(call, inputs=inputs, outputs=outputs, send_numels=send_numels, recv_numels=recv_numels)


def _select_parts(
    tensors: Tensors, numels: Sequence[int], peers: Collection[int]
) -> tuple[Tensors, list[int]]:
    """Returns views of the parts of ``tensors`` for ``peers``, and ``numels`` with 0 for other ranks."""
    vector = Pieces(tensor.data for tensor in tensors)
    spans = _spans_by_rank(numels)
    views = []
    selected_numels = [0] * len(numels)
    for peer in sorted(peers):
        views += vector.views(spans[peer])
        selected_numels[peer] = numels[peer]
    if not views:  # a call takes its dtype and device from its first tensor
        views = [tensors[0].new_empty(0)]
    return views, selected_numels


def _restore_overflows(total: torch.Tensor) -> None:
    """Makes the largest numbers infinite: the kernels saturate where torch overflows."""
    max_value = torch.finfo(total.dtype).max
    vector = Pieces([total])
    for span in vector.spans():  # in chunks, so that temporary tensors stay small
        for piece in vector.views(span):
            piece.copy_(torch.where(piece.abs() == max_value, piece * 2, piece))
