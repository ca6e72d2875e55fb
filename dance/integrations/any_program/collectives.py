"""Turns the arguments of torch's collectives into requests for the executor, and submits them.

Whether a call is compressed may depend only on what is equal at all ranks. A call with invalid arguments is
left to torch, which raises its usual error.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.distributed import CallStats
from dance.distributed.execution import submit
from dance.distributed.pieces import blocks
from dance.distributed.request import MIN_BYTES, Bundle, Request
from dance.distributed.streams import record_event
from dance.integrations.any_program.padding import clear_padding
from dance.integrations.any_program.routes import Route
from dance.integrations.any_program.rules import LOSSLESS, Rules
from dance.integrations.any_program.traffic import Counter
from dance.integrations.any_program.work import Pending
from dance.plan import broadcast_sends, direct_nbytes

Tensors = Sequence[torch.Tensor]
_KINDS = {"all_reduce": "sums", "reduce_scatter": "sums", "all_to_all": "pairs"}  # others are copies
_OPS = {op.value: op for op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG)}
_MOST_IN_BROADCAST = 3  # ranks; the source sends to each, so beyond them torch's tree is faster


@dataclass
class Call:
    """A collective on vectors that consist of the tensors ``inputs`` and ``outputs``, in order.

    ``op`` is that of torch's operator. ``sizes``: the elements for and from each rank of an all-to-all, which
    ``is_even`` if all ranks are known to have the same ones.
    """

    collective: str
    inputs: Tensors
    outputs: Tensors | None = None
    op: Any = None
    source: int | None = None
    sizes: Sequence[Sequence[int]] = field(default_factory=lambda: ((), ()))
    is_even: bool = True

    @property
    def kind(self) -> str:
        return _KINDS.get(self.collective, "copies")


def broadcast(world: int, xs: Tensors, source: int) -> Call | None:
    return Call("broadcast", xs, source=source) if len(xs) == 1 and 0 <= source < world else None


def all_gather(world: int, outs: Sequence[torch.Tensor | Tensors], xs: Tensors) -> Call | None:
    parts = _by_rank(world, outs, xs)
    return None if parts is None else Call("all_gather", xs, parts)


def reduce_scatter(world: int, outs: Tensors, xs: Sequence[torch.Tensor | Tensors], op: Any) -> Call | None:
    parts = _by_rank(world, xs, outs)
    return None if parts is None else Call("reduce_scatter", parts, outs, op)


def all_to_all(world: int, outs: Tensors, xs: Tensors) -> Call | None:
    sizes = [[each.numel() for each in side] for side in (xs, outs)]
    return Call("all_to_all", xs, outs, sizes=sizes, is_even=False) if len(xs) == len(outs) == world else None


def all_to_all_single(
    world: int, out: torch.Tensor, x: torch.Tensor, out_rows: Sequence[int], rows: Sequence[int]
) -> Call | None:
    sizes = []
    for tensor, given in ((x, rows), (out, out_rows)):
        parts = given or [len(tensor) // world] * world
        if len(parts) != world or sum(parts) != len(tensor) or min(parts) < 0:
            return None
        sizes.append([each * tensor.shape[1:].numel() for each in parts])
    return Call("all_to_all", [x], [out], sizes=sizes, is_even=not (rows or out_rows))


def _by_rank(world: int, wholes: Sequence[torch.Tensor | Tensors], shards: Tensors) -> Tensors | None:
    """Returns the parts of ``wholes`` for rank 0, then those for rank 1, and so on; None unless each has the
    size of its shard. A whole is a tensor, or a list with a tensor for each rank.
    """
    parts: list[list[torch.Tensor]] = [[] for _ in range(world)]
    for whole, shard in zip(wholes, shards, strict=False):
        numel = shard.numel()
        if not isinstance(whole, torch.Tensor):
            if [each.numel() for each in whole] != [numel] * world:
                return None
            for part, each in zip(parts, whole, strict=True):
                part.append(each)
        elif whole.numel() != world * numel:
            return None
        elif len(shards) == 1:
            return [whole]
        else:
            for rank, part in enumerate(parts):
                part += blocks(whole.data, rank * numel, (rank + 1) * numel)
    return [each for part in parts for each in part] if len(wholes) == len(shards) else None


def start(
    call: Call, signature: Hashable, group: dist.ProcessGroup, route: Route, rules: Rules, counter: Counter
) -> Pending | None:
    """Starts a collective of floating-point tensors; None if it is left to torch."""
    first, op = call.inputs[0], None if call.op is None else _OPS.get(call.op.op())
    tensors = [*call.inputs, *(call.outputs or ())]
    is_uniform = all(each.dtype == first.dtype and each.device == first.device for each in tensors)
    if not is_uniform or (op is None and call.op is not None):
        return None
    num_bytes = sum(each.nbytes for each in call.inputs)
    if call.is_even and num_bytes < MIN_BYTES:
        return None
    route.agree(group, rules, first.device)
    codec = route.for_collective(group, rules, call.kind, first.device, is_even=call.is_even)
    if call.source is not None and group.size() > _MOST_IN_BROADCAST and not rules.always:
        codec = None
    if codec is not None and not call.is_even:
        most = torch.full((1,), num_bytes, dtype=torch.int64, device=first.device)
        dist.all_reduce(most, dist.ReduceOp.MAX, group)
        if most.item() < MIN_BYTES:
            return None
    raw_bytes = _raw_bytes(call, group, num_bytes)
    if codec is None:
        counter.add(call.kind, raw_bytes)
        if call.is_even:
            route.leave(signature, call.kind, raw_bytes)
        return None
    # torch's collectives leave the version counter alone, which autograd checks; so does writing to `data`.
    inputs = [each.data for each in call.inputs]
    is_lossy = isinstance(codec, Codec) and codec != LOSSLESS
    if is_lossy and call.collective == "reduce_scatter":
        clear_padding(inputs[0], group.size())
    given, taken = (dict(enumerate(pairwise([0, *accumulate(each)]))) for each in call.sizes)
    request = Request(
        collective=call.collective,
        inputs=[Bundle(codec, inputs, (None,) * len(inputs), tuple(each.shape for each in inputs))],
        outputs=None if call.outputs is None else [each.data for each in call.outputs],
        op=op,
        source=call.source,
        given=given,
        taken=taken,
        async_op=True,
        nonfinite="zero",
        hierarchical=call.collective != "all_to_all",
    )
    work, results = submit(request, group), call.outputs or call.inputs
    assert work is not None
    finish = partial(
        _finish, work.stats(), request.results() if is_lossy else (), counter, call.kind, raw_bytes
    )
    if first.is_cpu:
        finished = work.get_future().then(finish)
        return Pending(work, results, finished.wait)
    # Programs rely on NCCL's order of calls, so the current stream waits for the decoding at once.
    work.wait()
    finish()
    event = record_event(first.device)
    return Pending(work, results, lambda: event.wait(torch.cuda.current_stream(first.device)))


def _finish(
    stats: CallStats, lossy: Tensors, counter: Counter, kind: str, raw_bytes: int, *_: object
) -> None:
    """Counts a call, and shows in its ``lossy`` results what the codec has hidden from a GradScaler."""
    counter.add_call(kind, raw_bytes, stats)
    for each in lossy:
        with torch.inference_mode(each.is_inference()):
            if each.dtype == torch.float16 and kind == "sums":  # the kernels saturate, where torch overflows
                each.copy_(torch.where(each.abs() == torch.finfo(each.dtype).max, each * 2, each))
            stats.fill_nan_if_nonfinite(each)


def _raw_bytes(call: Call, group: dist.ProcessGroup, num_bytes: int) -> int:
    """Returns what this rank sends in torch's own collective."""
    first, rank, world = call.inputs[0], group.rank(), group.size()
    if call.source is not None:
        return num_bytes * broadcast_sends((rank - call.source) % world, world)
    if call.collective == "all_to_all":
        return num_bytes - call.sizes[0][rank] * first.itemsize
    # gloo reduces the whole tensor at all ranks, and then takes a shard.
    return direct_nbytes(
        "all_reduce" if call.kind == "sums" and first.is_cpu else call.collective, num_bytes, world
    )
