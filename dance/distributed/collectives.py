"""The public collectives of all ranks. Each checks its shapes, and passes a `Request` to `submit`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs.feedback import ErrorFeedback
from dance.distributed.execution import submit
from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import GroupLike, process_group
from dance.distributed.repeats import remember, repeat
from dance.distributed.request import MIN_BYTES, CodecLike, Request, check_op, check_tensors, one_bundle
from dance.distributed.work import Work

ReduceOp = dist.ReduceOp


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
    may_repeat = not async_op and feedback is None
    arguments = op, codec, key, min_bytes, seed, nonfinite, hierarchical
    if may_repeat and repeat(tensor, group, arguments):
        return None
    check_tensors("all_reduce", tensor)
    check_op("all_reduce", op)
    request = Request(
        collective="all_reduce",
        inputs=[one_bundle(tensor, codec, key)],
        op=op,
        async_op=async_op,
        feedback=feedback,
        min_bytes=min_bytes,
        seed=seed,
        nonfinite=nonfinite,
        hierarchical=hierarchical,
    )
    work = submit(request, group)
    if may_repeat:
        remember(request, group, arguments)
    return work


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
    check_op("all_reduce", op)
    request = Request(
        collective="all_reduce",
        inputs=bundles,
        op=op,
        async_op=async_op,
        feedback=feedback,
        min_bytes=min_bytes,
        seed=seed,
        nonfinite=nonfinite,
        hierarchical=hierarchical,
    )
    return submit(request, group)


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
    request = Request(
        collective="reduce_scatter",
        inputs=[one_bundle(input, codec, key)],
        outputs=[output],
        op=op,
        async_op=async_op,
        feedback=feedback,
        min_bytes=min_bytes,
        seed=seed,
        nonfinite=nonfinite,
        hierarchical=hierarchical,
    )
    return submit(request, group)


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
    request = Request(
        collective="all_gather",
        inputs=[one_bundle(input, codec, key)],
        outputs=[output],
        async_op=async_op,
        feedback=feedback,
        min_bytes=min_bytes,
        seed=seed,
        nonfinite=nonfinite,
        hierarchical=hierarchical,
    )
    return submit(request, group)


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
    request = Request(
        collective="all_gather",
        inputs=[one_bundle(tensor, codec, key)],
        outputs=tensor_list,
        async_op=async_op,
        feedback=feedback,
        min_bytes=min_bytes,
        seed=seed,
        nonfinite=nonfinite,
        hierarchical=hierarchical,
    )
    return submit(request, group)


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
    source = ranks.index(given)
    request = Request(
        collective="broadcast",
        inputs=[one_bundle(tensor, codec, key)],
        source=source,
        num_targets=None if state.rank == source else 0,
        async_op=async_op,
        feedback=feedback,
        min_bytes=min_bytes,
        seed=seed,
        nonfinite=nonfinite,
        hierarchical=hierarchical,
    )
    return submit(request, group)
