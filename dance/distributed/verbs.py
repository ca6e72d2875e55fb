"""The public collectives of all ranks. Each checks its shapes, and passes one `Request` to `execution.run`.

``options`` are the first fields of `Request`, in its order, which all collectives share.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs.feedback import ErrorFeedback
from dance.distributed.all_reduce import AllReduce
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.device import torch_all_gather, torch_reduce_scatter
from dance.distributed.execution import run, sum_at_once
from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import GroupLike, Hierarchy, hierarchy_of, process_group
from dance.distributed.request import Bundle, CodecLike, Request, check_op, check_tensors, one_bundle
from dance.distributed.spread import SendPlan, Spread
from dance.distributed.two_level import in_two_levels
from dance.distributed.wire_call import WireCall
from dance.distributed.work import Work

ReduceOp = dist.ReduceOp
_SUM = ReduceOp.SUM
MIN_BYTES = 65536
Buffers = Sequence[EncodeBuffer]


def all_reduce(
    tensor: torch.Tensor,
    op: Any = ReduceOp.SUM,
    group: GroupLike = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    hierarchical: bool = True,
) -> Work | None:
    """Reduces ``tensor`` over all ranks in place; all ranks end with identical bits.

    Args:
        tensor: A float32, float16 or bfloat16 tensor with any strides, on the CPU or a GPU.
        op: SUM or AVG; the average is taken after decoding. Other ops and dtypes need the codec "none" or a
            policy, and are sent uncompressed.
        group: The process group; None is the default group. Or the sites, one in each row, as a 2-D
            `DeviceMesh` or as lists of ranks.
        async_op: Return a `Work` instead of waiting.
        codec: A codec, its string, a policy or "auto". None: the codec of ``feedback``, or int8.
        feedback: Keeps the residual, in units of the sum.
        key: Name of the residual. Give each tensor its own; calls without a key share one.
        min_bytes: Smaller tensors are sent uncompressed; `CallStats.reason` says why a call was.
        seed: Seed of the run, from which stochastic codecs derive theirs. None: 0.
        nonfinite: "raise", or "zero" to only set `CallStats.nonfinite`. Either way, blocks with NaN or
            infinity count as zeros.
        hierarchical: Reduce exactly within each site, and compress only between sites. Unless ``group`` names
            them, sites are the machines of torchrun. False treats all links alike.

    Returns:
        A `Work` if ``async_op`` is set, otherwise None.

    Raises:
        NonFiniteError: On all ranks after the call, if any rank's input is not finite.
        PeerError: Ranks made different calls, or a peer did not answer.
        FrameError: A packet was corrupt.

    Example:
        >>> import dance.distributed as dd
        >>> dd.all_reduce(grad, dist.ReduceOp.AVG, codec="int8")
    """
    usual = min_bytes is MIN_BYTES and seed is None and nonfinite == "raise" and feedback is None
    if usual and codec == "none" and op is _SUM and not async_op and type(tensor) is torch.Tensor:
        levels = _levels(group, [tensor], min_bytes, hierarchical)
        if levels is None and sum_at_once(tensor, process_group(group)):
            return None
    check_tensors("all_reduce", tensor)
    options = group, async_op, feedback, min_bytes, seed, nonfinite
    return all_reduce_bundles([one_bundle(tensor, codec, key)], op, *options, hierarchical=hierarchical)


def all_reduce_coalesced(
    tensors: Sequence[torch.Tensor],
    op: Any = ReduceOp.SUM,
    group: GroupLike = None,
    async_op: bool = False,
    *,
    codec: CodecLike | Sequence[CodecLike] = None,
    feedback: ErrorFeedback | None = None,
    keys: Sequence[str] | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    hierarchical: bool = True,
) -> Work | None:
    """Reduces several tensors in the same messages. Options, result and errors are those of `all_reduce`.

    Tensors with the same codec are encoded as one vector, so blocks and selections span them. Tensors that
    are adjacent in memory, as in a DDP bucket, are not copied.

    Args:
        tensors: Tensors of one dtype, reduced in place.
        codec: One codec for all tensors, or a list with one for each.
        keys: A distinct residual name for each tensor; required with ``feedback``. Later calls may group the
            tensors differently.
        min_bytes: Applies to the total size.

    Example:
        >>> dd.all_reduce_coalesced([weight.grad, bias.grad], codec=["int8", "bf16"])
    """
    codecs: list[CodecLike] = list(codec) if isinstance(codec, (list, tuple)) else [codec] * len(tensors)
    if not tensors or len(codecs) != len(tensors):
        raise ValueError(
            f"all_reduce_coalesced: expected a codec for each tensor, got {len(tensors)} and {len(codecs)}"
        )
    if feedback is not None and (keys is None or len(set(keys)) != len(tensors)):
        raise ValueError("all_reduce_coalesced: feedback needs keys, a different one for each tensor")
    check_tensors("all_reduce_coalesced", *tensors)
    names = [None] * len(tensors) if keys is None else keys
    bundles = [one_bundle(*each) for each in zip(tensors, codecs, names, strict=True)]
    options = group, async_op, feedback, min_bytes, seed, nonfinite
    return all_reduce_bundles(bundles, op, *options, hierarchical=hierarchical)


def all_reduce_bundles(
    bundles: Sequence[Bundle],
    op: Any,
    group: GroupLike,
    *options: Any,
    hierarchical: bool = True,
    two_hops: bool = False,
    window_nbytes: int | None = None,
) -> Work | None:
    """Reduces the tensors of ``bundles`` in place; for ``two_hops`` see `AllReduce`.

    With ``window_nbytes`` the call takes little memory: see `AllReduce` and `Request.scattered`.
    """
    algorithm = partial(AllReduce, two_hops=two_hops, window_nbytes=window_nbytes)
    check_op("all_reduce", op)
    plain = ReduceOp.SUM if op == ReduceOp.AVG else op  # gloo has no AVG
    return _run(
        _levels(group, [tensor for each in bundles for tensor in each.tensors], options[2], hierarchical),
        Request(
            process_group(group),
            *options,
            collective="all_reduce",
            inputs=bundles,
            op=op,
            direct=lambda own, x, out, async_op: dist.all_reduce(x, plain, group=own, async_op=async_op),
            two_hops=two_hops,
            scattered=window_nbytes is not None,
            on_host=lambda call, buffers, out: algorithm(call, buffers).run(),
            on_device=lambda call, buffers, out: call.all_reduce(buffers),
        ),
    )


def reduce_scatter_tensor(
    output: torch.Tensor,
    input: torch.Tensor,
    op: Any = ReduceOp.SUM,
    group: GroupLike = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    hierarchical: bool = True,
) -> Work | None:
    """Reduces a tensor and scatters equal shards. Options, result and errors are those of `all_reduce`.

    Args:
        output: Receives this rank's shard.
        input: World size times the elements of ``output``. ``feedback`` keeps a residual for all of it.

    Example:
        >>> dd.reduce_scatter_tensor(shard, grad, codec="int8")
    """
    check_tensors("reduce_scatter_tensor", output, input)
    check_op("reduce_scatter_tensor", op)
    world = group_and_state(process_group(group))[1].world
    if output.numel() * world != input.numel():
        raise ValueError(
            f"reduce_scatter_tensor: expected {world} times {output.numel()} elements to reduce, "
            f"got {input.numel()}"
        )
    plain = ReduceOp.SUM if op == ReduceOp.AVG else op
    return _run(
        _levels(group, [input], min_bytes, hierarchical),
        Request(
            *(process_group(group), async_op, feedback, min_bytes, seed, nonfinite),
            collective="reduce_scatter",
            inputs=[one_bundle(input, codec, key)],
            outputs=[output],
            op=op,
            direct=lambda own, x, out, later: torch_reduce_scatter(out, x, plain, group=own, async_op=later),
            on_host=lambda call, buffers, out: AllReduce(call, buffers, out).run(),
            on_device=lambda call, buffers, out: call.reduce_scatter(buffers[0], out),
        ),
    )


def all_gather_into_tensor(
    output: torch.Tensor | None = None,
    input: torch.Tensor | None = None,
    group: GroupLike = None,
    async_op: bool = False,
    *,
    output_tensor: torch.Tensor | None = None,
    input_tensor: torch.Tensor | None = None,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    hierarchical: bool = True,
) -> Work | None:
    """Concatenates the inputs of all ranks. Options, result and errors are those of `all_reduce`.

    Args:
        output: Receives the decoded inputs in rank order, including this rank's. Alias: ``output_tensor``.
        input: This rank's tensor. Alias: ``input_tensor``.

    Example:
        >>> dd.all_gather_into_tensor(weights, shard, codec="int8")
    """
    name = "all_gather_into_tensor"
    output = _either(name, output=output, output_tensor=output_tensor)
    input = _either(name, input=input, input_tensor=input_tensor)
    check_tensors(name, output, input)
    world = group_and_state(process_group(group))[1].world
    if output.numel() != world * input.numel():
        raise ValueError(
            f"{name}: expected an output of {world} times {input.numel()} elements, got {output.numel()}"
        )
    options = process_group(group), async_op, feedback, min_bytes, seed, nonfinite
    request = _all_gather([output], one_bundle(input, codec, key), *options)
    return _run(_levels(group, [input], min_bytes, hierarchical), request)


def _either(caller: str, **names: torch.Tensor | None) -> torch.Tensor:
    """Returns the argument that was passed under one of its two names."""
    given = [each for each in names.values() if each is not None]
    if len(given) != 1:
        how = "both names" if given else "neither"
        raise TypeError(f"{caller}: expected either {' or '.join(names)}, got {how}")
    return given[0]


def all_gather(
    tensor_list: Sequence[torch.Tensor],
    tensor: torch.Tensor,
    group: GroupLike = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    hierarchical: bool = True,
) -> Work | None:
    """Gathers a tensor from each rank. Options, result and errors are those of `all_reduce`.

    Args:
        tensor_list: One output per rank, each the size of ``tensor``.
        tensor: This rank's tensor.

    Example:
        >>> dd.all_gather([torch.empty_like(x) for _ in range(world)], x, codec="int8")
    """
    check_tensors("all_gather", tensor, *tensor_list)
    world, sizes = group_and_state(process_group(group))[1].world, [each.numel() for each in tensor_list]
    if sizes != [tensor.numel()] * world:
        raise ValueError(
            f"all_gather: expected {world} tensors of {tensor.numel()} elements for the results, "
            f"got {len(sizes)} of {sizes}"
        )
    options = process_group(group), async_op, feedback, min_bytes, seed, nonfinite
    request = _all_gather(tensor_list, one_bundle(tensor, codec, key), *options)
    return _run(_levels(group, [tensor], min_bytes, hierarchical), request)


def _all_gather(outputs: Sequence[torch.Tensor], bundle: Bundle, *options: Any) -> Request:
    numel = bundle.numel

    def on_host(call: WireCall, buffers: Buffers, out: torch.Tensor) -> None:
        places = [out[rank * numel : (rank + 1) * numel] for rank in range(call.world)]
        peers = {rank: places[rank] for rank in call.peers}
        plan = SendPlan(span=(0, numel), targets=call.peers)
        Spread(call=call, buffer=buffers[0], plans=[plan], places=peers, own=places[call.rank]).run()

    return Request(
        *options,
        collective="all_gather",
        inputs=[bundle],
        outputs=outputs,
        direct=lambda own, x, out, later: torch_all_gather(
            _sendable(out), _sendable(x), group=own, async_op=later
        ),
        on_host=on_host,
        on_device=lambda call, buffers, out: call.all_gather(buffers[0], out),
    )


def broadcast(
    tensor: torch.Tensor,
    src: int | None = None,
    group: GroupLike = None,
    async_op: bool = False,
    group_src: int | None = None,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    hierarchical: bool = True,
) -> Work | None:
    """Sends a tensor from one rank to all. Options, result and errors are those of `all_reduce`.

    Args:
        tensor: Overwritten with the decoded tensor on every rank, including the source.
        src: Global rank of the source.
        group_src: Its rank in ``group``, instead of ``src``.

    Example:
        >>> dd.broadcast(weights, src=0, codec="bf16")
    """
    check_tensors("broadcast", tensor)
    of, state = group_and_state(process_group(group))
    if (src is None) == (group_src is None):
        raise ValueError(f"broadcast: expected either src or group_src, got {src} and {group_src}")
    name, given, ranks = "group_src", group_src, list(range(state.world))
    if src is not None:
        name, given, ranks = "src", src, dist.get_process_group_ranks(of)
    if given not in ranks:
        raise ValueError(f"broadcast: expected as {name} one of the ranks {ranks}, got {given!r}")
    source, levels = ranks.index(given), _levels(group, [tensor], min_bytes, hierarchical)
    root = source if levels is None else levels.place(source)[0]  # between sites it is the source's site

    def on_host(call: WireCall, buffers: Buffers, out: torch.Tensor) -> None:
        if call.rank != root:
            Spread(call=call, buffer=buffers[0], plans=[], places={root: out}).run()
            return
        plan = SendPlan(span=(0, out.numel()), targets=call.peers)
        Spread(call=call, buffer=buffers[0], plans=[plan], places={}, own=out).run()

    return _run(
        levels,
        Request(
            *(of, async_op, feedback, min_bytes, seed, nonfinite),
            collective="broadcast",
            inputs=[one_bundle(tensor, codec, key)],
            source=source,
            num_targets=None if state.rank == source else 0,
            direct=lambda own, x, out, later: dist.broadcast(
                _sendable(x), group=own, group_src=root, async_op=later
            ),
            on_host=on_host,
            on_device=lambda call, buffers, out: call.broadcast(buffers[0], root),
        ),
    )


def _levels(
    group: GroupLike, inputs: Sequence[torch.Tensor], min_bytes: Any, hierarchical: bool
) -> Hierarchy | None:
    """Returns the hierarchy of a call, or None. Small tensors take one call of torch instead of three."""
    num_bytes = sum(each.numel() for each in inputs) * inputs[0].element_size()
    if not hierarchical or (isinstance(min_bytes, int) and num_bytes < min_bytes):
        return None
    return hierarchy_of(group, inputs[0].device)


def _run(levels: Hierarchy | None, request: Request) -> Work | None:
    # A sum that gloo refuses has to fail in one level: within a site it would leave the site unusable.
    is_refused = request.op is not None and _is_exotic(request.first.dtype)
    return run(
        in_two_levels(request, levels) if levels and request.compressible and not is_refused else request
    )


def _is_exotic(dtype: torch.dtype) -> bool:
    """Returns whether gloo lacks ``dtype``: float8, int16, and unsigned integers of more than a byte."""
    if dtype.itemsize == 1:
        return dtype.is_floating_point
    return dtype in (torch.int16, torch.uint16, torch.uint32, torch.uint64)


def _sendable(x: torch.Tensor) -> torch.Tensor:
    """Returns float8 as bytes, which gloo can send; other tensors as they are."""
    return x.view(torch.uint8) if x.element_size() == 1 and x.is_floating_point() else x
