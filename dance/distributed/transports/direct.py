"""The direct transport: torch's own collectives, uncompressed. Distant ranks avoid gloo's rings.

A ring takes one round trip per hop, so such ranks send point to point instead. Two near ranks swap a small
tensor in an all-to-all and add it up themselves, which takes one hop and gives the ring's bits.

PyTorch's collectives start only on the caller's thread, because their order must match across ranks.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from copy import copy
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from dance.distributed.devices.streams import Stopwatch
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.group import GroupState, get_state
from dance.distributed.engine.pieces import FlatBuffer, allow_writes, divide_in_any_mode, find_headroom
from dance.distributed.engine.request import Request
from dance.distributed.groups.settings_check import has_nccl
from dance.distributed.groups.timeouts import add_likely_causes
from dance.distributed.groups.torch_internals import get_timeout, prepare_collective
from dance.distributed.transports.gloo.exact import (
    GLOO_DTYPES,
    ExactReduction,
    HalfMean,
    find_combine,
    view_as_bytes,
)
from dance.distributed.transports.transport import Transport
from dance.distributed.work import Pending, Waitable, Work
from dance.plan import Span, broadcast_sends, direct_nbytes

# By the names that the installed version of torch prefers: it warns about the older ones.
torch_reduce_scatter: Any = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
torch_all_gather: Any = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)

_RING_NBYTES = 1 << 25  # larger tensors always take the ring, which needs no copy of them
_SWAP_NBYTES = 1 << 19  # above this the ring gains by adding while it sends


class Direct(Transport):
    """Starts torch's collective on the only buffer, and returns torch's handle."""

    encodes = False

    def __init__(self, group: dist.ProcessGroup, stats: CallStats, device: torch.device) -> None:
        self._group = group
        self.stats = stats
        if device.type == "cuda":
            self.stopwatch = Stopwatch(device)

    def with_group(self, group: dist.ProcessGroup) -> Direct:
        transport = copy(self)
        transport._group = group
        return transport

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> Pending:
        x = buffers[0].values
        call = DirectCall(request, self._group, x, out)
        pending: Pending = call.start(self._group, x, out)
        call.count_bytes(self.stats)
        self.divisor = call.divisor
        return pending


class DirectCall:
    """How ``request`` is executed uncompressed, on vectors like ``x`` and ``out``.

    It holds neither these nor the group. The caller must divide the result by ``divisor``.
    """

    def __init__(
        self, request: Request, group: dist.ProcessGroup, x: torch.Tensor, out: torch.Tensor
    ) -> None:
        self._request = request
        world = group.size()
        state = get_state(group)
        is_over_gloo = state.has_gloo and (x.is_cpu or not has_nccl(group))
        self._sent_nbytes, self._received_nbytes = _count_bytes(request, group, x)
        op = dist.ReduceOp.SUM if request.mean else request.op  # older versions of gloo have no AVG
        avoids_ring = is_over_gloo and 0 < max(x.nbytes, out.nbytes) <= _RING_NBYTES and state.wire.is_distant
        self._gathers_at_once = avoids_ring and request.collective == "all_gather"
        # `_combine` applies `op` to two tensors, in place of gloo's ring.
        self._combine = find_combine(op, x.dtype) if avoids_ring and op is not None else None
        self._reduction = ExactReduction
        self._headroom = 1  # the addends of a mean are divided by it, so that their sum cannot overflow
        self.divisor = 1.0
        if request.mean and world > 1 and x.dtype == torch.float16 and is_over_gloo:
            self._combine = torch.add
            self._reduction = HalfMean
        elif request.mean:
            self._headroom = find_headroom(world)
            self.divisor = world / self._headroom

        collective = request.collective
        is_small_sum = collective == "all_reduce" and request.compressible and 0 < x.nbytes <= _SWAP_NBYTES
        self._swaps = is_small_sum and is_over_gloo and world == 2 and x.dtype in GLOO_DTYPES
        fields = {} if op is None or self._swaps else {"reduceOp": op}
        spans: Sequence[Mapping[int, Span]] = ()  # of the output and of the input, in an all-to-all
        if request.source is not None:
            fields["rootRank"] = request.source
        elif self._swaps:
            spans = [{1 - group.rank(): (0, len(x))}] * 2
        elif collective in ("all_to_all", "neighbor_exchange"):
            spans = request.recv_spans, request.send_spans
        collective = "all_to_all" if spans else collective
        self._method_name, self._options = prepare_collective(collective, request.timeout_s, **fields)
        self._sends_bytes = op is None and x.dtype not in GLOO_DTYPES  # which all of gloo and NCCL take
        units = x.itemsize if self._sends_bytes else 1
        self._split_sizes = [[numel * units for numel in _split_sizes(each, world)] for each in spans]

    def start(self, group: dist.ProcessGroup, x: torch.Tensor, out: torch.Tensor) -> Any:
        """Starts the collective, and returns its `Pending`."""
        request = self._request
        is_in_place = request.collective in ("all_reduce", "broadcast")
        if self._headroom > 1 and is_in_place:
            divide_in_any_mode(x, self._headroom)
        elif self._headroom > 1:
            x = torch.div(x, self._headroom, out=torch.empty_like(x))
        if self._combine is not None:
            work = Work(CallStats(collective=request.collective, world=group.size(), numel=len(x)), [out])
            timeout = get_timeout(group, request.timeout_s)
            reduction = self._reduction(get_state(group).wire, x, out, self._combine, work, timeout)
            reduction.start(wait=not (request.async_op and x.is_cpu))
            return work
        if self._sends_bytes:
            x, out = view_as_bytes(x), view_as_bytes(out)
        elif x.is_complex() and request.compressible:
            x, out = torch.view_as_real(x).view(-1), torch.view_as_real(out).view(-1)
        if request.collective == "neighbor_exchange":
            x = x.repeat(len(request.send_spans))
        if self._swaps:
            out = torch.empty_like(x)
        arguments = [[x]] if is_in_place and not self._swaps else [out, x, *self._split_sizes]
        try:
            with bypass():
                if self._gathers_at_once:
                    return gather_at_once(out, x, group, request.timeout_s)
                work = getattr(group, self._method_name)(*arguments, self._options)
        except RuntimeError as error:
            add_likely_causes(error)
            raise
        return _Swap(work, x, (out, x) if group.rank() else (x, out)) if self._swaps else work

    def count_bytes(self, stats: CallStats) -> None:
        stats.bytes_sent += self._sent_nbytes
        stats.raw_bytes += self._sent_nbytes
        stats.bytes_received += self._received_nbytes


class _Swap(NamedTuple):
    """The `Pending` of a sum into ``out``; ``work`` brings one of the ``addends``, in order of rank."""

    work: dist.Work
    out: torch.Tensor
    addends: tuple[torch.Tensor, torch.Tensor]

    def wait(self, pending: Waitable | None = None) -> None:
        (pending or self.work).wait()
        with allow_writes([self.out]):
            torch.add(*self.addends, out=self.out)

    def get_future(self) -> Any:
        return self.work.get_future().then(self.wait)


def store_direct_result(
    divisor: float, out: torch.Tensor, results: Sequence[FlatBuffer], pending: Waitable
) -> None:
    """Waits for ``pending``, divides ``out``, and copies the ``results`` back."""
    pending.wait()  # with NCCL the stream waits, not the host
    if divisor != 1:
        divide_in_any_mode(out, divisor)
    for result in results:
        result.copy_back()


def end_direct_call(
    state: GroupState, stats: CallStats, start_s: float, *arguments: Any
) -> BaseException | None:
    """Does `store_direct_result` for a call on the host, and times that call; returns its error."""
    try:
        store_direct_result(*arguments)
    except BaseException as error:
        add_likely_causes(error)
        if state.has_gloo:
            state.wire.watchdog.record_failed_collective()
        return error.with_traceback(None)  # its frames may lead back to the caller's, which hold the group
    finally:
        # If this call overlapped the previous one, the timer divides their time by their bytes.
        stats.seconds = state.direct_timer.duration_s(start_s, time.monotonic(), stats.raw_bytes)
    return None


def _count_bytes(request: Request, group: dist.ProcessGroup, x: torch.Tensor) -> tuple[int, int]:
    """Returns the bytes that this rank sends and receives, which torch does not report."""
    name = request.collective
    rank = group.rank()
    world = group.size()
    if request.source is not None:  # a broadcast, which ranks pass on along a tree
        rank_from_source = (rank - request.source) % world
        sent_nbytes = broadcast_sends(rank_from_source, world) * x.nbytes
        received_nbytes = 0 if rank == request.source else x.nbytes
        return sent_nbytes, received_nbytes
    if name in ("all_to_all", "neighbor_exchange"):
        send_sizes = _split_sizes(request.send_spans, world)
        recv_sizes = _split_sizes(request.recv_spans, world)
        sent_numel = sum(send_sizes) - send_sizes[rank]
        received_numel = sum(recv_sizes) - recv_sizes[rank]
        return sent_numel * x.itemsize, received_numel * x.itemsize
    if name == "reduce_scatter" and (x.is_cpu or not has_nccl(group)):
        name = "all_reduce"  # gloo reduces the whole tensor at all ranks, and then takes a shard
    num_bytes = direct_nbytes(name, x.nbytes, world)
    return num_bytes, num_bytes


def gather_at_once(
    out: torch.Tensor, x: torch.Tensor, group: dist.ProcessGroup, timeout_s: float | None = None
) -> Any:
    """Starts an all-gather of the vector ``x`` that takes one round trip, where gloo's ring takes N - 1."""
    copies = view_as_bytes(x).repeat(group.size())
    method_name, options = prepare_collective("all_to_all", timeout_s)
    # The empty lists of split sizes ask for equal parts.
    return getattr(group, method_name)(view_as_bytes(out), copies, [], [], options)


def _split_sizes(spans: Mapping[int, Span], world: int) -> list[int]:
    sizes = [0] * world
    for rank, (start, stop) in spans.items():
        sizes[rank] = stop - start
    return sizes
