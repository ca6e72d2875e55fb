"""The direct transport: torch's own collectives, uncompressed. Distant ranks avoid gloo's rings.

A ring takes one round trip per hop, so such ranks send point to point instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.distributed.buffers import EncodeBuffer
from dance.distributed.bypass import bypass
from dance.distributed.call_stats import CallStats
from dance.distributed.gloo.exact import (
    GLOO_DTYPES,
    Combine,
    ExactReduction,
    HalfMean,
    find_combine,
    view_as_bytes,
)
from dance.distributed.group import get_state
from dance.distributed.pieces import divide_in_any_mode, find_headroom
from dance.distributed.request import Request
from dance.distributed.settings_check import has_nccl
from dance.distributed.streams import Stopwatch
from dance.distributed.torch_internals import get_timeout, start_with_timeout
from dance.distributed.transport import Transport
from dance.distributed.work import Pending, Work
from dance.plan import Span, broadcast_sends, direct_nbytes

# By the names that the installed version of torch prefers: it warns about the older ones.
torch_reduce_scatter: Any = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
torch_all_gather: Any = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)

_RING_NBYTES = 1 << 25  # larger tensors always take the ring, which needs no copy of them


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
        with bypass():
            pending: Pending = self._start(request, buffers[0].values, out)
        sent, received = self._count_bytes(request, buffers[0].values)  # while the messages are in flight
        self.stats.bytes_sent += sent
        self.stats.raw_bytes += sent
        self.stats.bytes_received += received
        return pending

    def _start(self, request: Request, x: torch.Tensor, out: torch.Tensor) -> Any:
        """Starts the collective and returns its handle; it avoids gloo's ring between distant ranks."""
        group = self._group
        op = dist.ReduceOp.SUM if request.mean else request.op  # gloo has no AVG
        if request.mean and group.size() > 1:
            if x.dtype == torch.float16 and self._is_over_gloo(x):
                return self._start_in_messages(HalfMean, torch.add, request, x, out)
            x = self._make_headroom(x, in_place=request.collective == "all_reduce")
        if 0 < max(x.nbytes, out.nbytes) <= _RING_NBYTES and self._is_distant(x):
            if request.collective == "all_gather":
                return gather_at_once(out, x, group, request.timeout_s)
            # `combine` applies `op` to two tensors. If there is none, gloo executes the call below.
            combine = None if op is None else find_combine(op, x.dtype)
            if combine is not None:
                return self._start_in_messages(ExactReduction, combine, request, x, out)
        if request.timeout_s:
            return self._start_with_timeout(request, op, x, out)
        match request.collective:
            case "all_reduce":
                return dist.all_reduce(x, op, group=group, async_op=True)
            case "reduce_scatter":
                return torch_reduce_scatter(out, x, op, group=group, async_op=True)
            case "all_gather":
                return torch_all_gather(_make_sendable(out), _make_sendable(x), group=group, async_op=True)
            case "broadcast":
                return dist.broadcast(_make_sendable(x), group=group, group_src=request.source, async_op=True)
        return dist.all_to_all_single(*self._make_pair_arguments(request, x, out), group=group, async_op=True)

    def _make_pair_arguments(
        self, request: Request, x: torch.Tensor, out: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, list[int], list[int]]:
        """Returns the output, the input and their split sizes for an all-to-all that executes ``request``."""
        sent = _make_sendable(x)
        if request.collective == "neighbor_exchange":
            sent = sent.repeat(len(request.send_spans))
        units_per_element = x.itemsize // sent.itemsize
        world = self._group.size()
        recv_sizes = [numel * units_per_element for numel in _split_sizes(request.recv_spans, world)]
        send_sizes = [numel * units_per_element for numel in _split_sizes(request.send_spans, world)]
        return _make_sendable(out), sent, recv_sizes, send_sizes

    def _make_headroom(self, x: torch.Tensor, *, in_place: bool) -> torch.Tensor:
        """Returns an addend of a mean whose sum cannot overflow, and sets the `divisor` that remains."""
        world = self._group.size()
        headroom = find_headroom(world)
        self.divisor = world / headroom
        if not in_place:
            return torch.div(x, headroom, out=torch.empty_like(x))
        divide_in_any_mode(x, headroom)
        return x

    def _start_in_messages(
        self,
        kind: type[ExactReduction],
        combine: Combine,
        request: Request,
        x: torch.Tensor,
        out: torch.Tensor,
    ) -> Work:
        work = Work(self.stats, [out])
        timeout_s = request.timeout_s or get_timeout(self._group).total_seconds()
        reduction = kind(get_state(self._group).wire, x, out, combine, work, timeout_s)
        reduction.start(wait=not (request.async_op and x.is_cpu))
        return work

    def _start_with_timeout(
        self, request: Request, op: object, x: torch.Tensor, out: torch.Tensor
    ) -> dist.Work:
        """Starts the collective with the request's timeout; the keywords are fields of torch's options."""
        assert request.timeout_s is not None
        start = partial(start_with_timeout, self._group, request.collective, request.timeout_s)
        match request.collective:
            case "all_reduce":
                return start([x], reduceOp=op)
            case "reduce_scatter":
                return start(out, x, reduceOp=op)
            case "all_gather":
                return start(_make_sendable(out), _make_sendable(x))
            case "broadcast":
                return start([_make_sendable(x)], rootRank=request.source)
        return start(*self._make_pair_arguments(request, x, out))

    def _is_over_gloo(self, x: torch.Tensor) -> bool:
        return get_state(self._group).has_gloo and (x.is_cpu or not has_nccl(self._group))

    def _is_distant(self, x: torch.Tensor) -> bool:
        """Returns whether gloo would carry ``x`` between distant ranks."""
        return self._is_over_gloo(x) and get_state(self._group).wire.is_distant

    def _count_bytes(self, request: Request, x: torch.Tensor) -> tuple[int, int]:
        """Returns the bytes that this rank sends and receives, which torch does not report."""
        name = request.collective
        rank = self._group.rank()
        world = self._group.size()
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
        if name == "reduce_scatter" and (x.is_cpu or not has_nccl(self._group)):
            name = "all_reduce"  # gloo reduces the whole tensor at all ranks, and then takes a shard
        num_bytes = direct_nbytes(name, x.nbytes, world)
        return num_bytes, num_bytes


def gather_at_once(
    out: torch.Tensor, x: torch.Tensor, group: dist.ProcessGroup, timeout_s: float | None = None
) -> Any:
    """Starts an all-gather of the vector ``x`` that takes one round trip, where gloo's ring takes N - 1."""
    copies = view_as_bytes(x).repeat(group.size())
    if timeout_s:  # the empty lists of split sizes ask for equal parts
        return start_with_timeout(group, "all_to_all", timeout_s, view_as_bytes(out), copies, [], [])
    return dist.all_to_all_single(view_as_bytes(out), copies, group=group, async_op=True)


def _split_sizes(spans: Mapping[int, Span], world: int) -> list[int]:
    sizes = [0] * world
    for rank, (start, stop) in spans.items():
        sizes[rank] = stop - start
    return sizes


def _make_sendable(x: torch.Tensor) -> torch.Tensor:
    """Returns a vector as bytes, unless all collectives of gloo and NCCL take its dtype."""
    return x if x.dtype in GLOO_DTYPES else view_as_bytes(x)
