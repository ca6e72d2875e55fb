"""The public reductions. Each repeats a known `Call`, or checks its shapes and submits it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from dance.base.eager import run_eagerly
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.arguments import check_op, check_tensors
from dance.distributed.engine.group import get_state
from dance.distributed.engine.repeats import Call
from dance.distributed.engine.request import MIN_BYTES, CodecLike, make_bundle
from dance.distributed.transports.hierarchy import GroupLike, process_group
from dance.distributed.work import Work

ReduceOp = dist.ReduceOp


@run_eagerly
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
    config: None = None,
) -> Work | None:
    """Reduces ``tensor`` over all ranks in place; all ranks end with identical bits.

    The codec ``lossless`` sends exact values, and adds them in float32 in order of rank. With other codecs,
    sums in float32 and bfloat16 stop at about 3.4e38. A mean that fits its dtype does not overflow on the
    way, but under HSDP the sum must fit float32.

    Over gloo, a compressed call needs a bounded working memory besides its tensors and residuals. That memory
    grows with the tensor for sparse codecs, for tensors that are encoded on the host, for error feedback with
    sites, and for pairwise calls whose input and output overlap. Over NCCL it does so for error feedback and
    for pairwise calls.

    Over NCCL the host waits for the GPU to check each input for NaN. With ``nonfinite="zero"`` it waits only
    when `CallStats.nonfinite` is read. It also waits for the size of a ``lossless`` packet. On mps and xpu,
    encoding does not overlap with computing.

    Args:
        tensor: A float32, float16 or bfloat16 tensor with any strides, on the CPU or a GPU.
        op: SUM or AVG; the sum of a mean does not overflow. Other ops and dtypes need the codec "none" or a
            policy, and are sent uncompressed.
        group: The process group; None is the default group. Or the sites, one in each row, as a 2-D
            `DeviceMesh` or as lists of ranks.
        async_op: Return a `Work` instead of waiting.
        codec: A codec, its string, a policy or "auto". None: the codec of ``feedback``, or int8.
        feedback: Keeps the residual, in units of the sum.
        key: Name of the tensor and its residual; required with ``feedback``. Give each tensor its own.
        min_bytes: Smaller tensors are sent uncompressed; `CallStats.reason` says why a call was.
        seed: Seed of the run, from which stochastic codecs derive theirs. None: 0.
        nonfinite: "raise", or "zero" to only set `CallStats.nonfinite`. Either way, blocks with NaN or
            infinity count as zeros.
        hierarchical: Reduce exactly within each site, and compress only between sites. Unless ``group`` names
            them, sites are the machines of torchrun. False treats all links alike.
        config: Must be None. PyTorch's settings for one call of a backend do not apply to dance's messages.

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
    call = Call(group, async_op, feedback, min_bytes, seed, nonfinite, hierarchical, config)
    if call.is_known([tensor], [key], "all_reduce", op, codec):
        return call.repeat()
    check_tensors("all_reduce", tensor)
    check_op("all_reduce", op)
    return call.submit("all_reduce", [make_bundle(tensor, codec, key)], op=op)


@run_eagerly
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
    config: None = None,
) -> Work | None:
    """Reduces several tensors in the same messages. Options, result and errors are those of `all_reduce`.

    Each tensor is encoded by itself, so it has the precision of a call of its own.

    Args:
        tensors: Tensors of one dtype, reduced in place.
        codec: One codec for all tensors, or a list with one for each.
        keys: A distinct residual name for each tensor; required with ``feedback``. Later calls may group the
            tensors differently.
        min_bytes: Each smaller tensor is sent uncompressed.

    Example:
        >>> dd.all_reduce_coalesced([weight.grad, bias.grad], codec=["int8", "bf16"])
    """
    codecs: list[CodecLike] = list(codec) if isinstance(codec, (list, tuple)) else [codec] * len(tensors)
    names = [None] * len(tensors) if keys is None else keys
    call = Call(group, async_op, feedback, min_bytes, seed, nonfinite, hierarchical, config)
    if call.is_known(tensors, names, "all_reduce_coalesced", op, *codecs):
        return call.repeat()
    if not tensors or len(codecs) != len(tensors):
        raise ValueError(
            f"all_reduce_coalesced: expected a codec for each tensor, got {len(tensors)} and {len(codecs)}"
        )
    if feedback is not None and (keys is None or len(set(keys)) != len(tensors)):
        raise ValueError("all_reduce_coalesced: feedback needs keys, a different one for each tensor")
    check_tensors("all_reduce_coalesced", *tensors)
    bundles = [
        make_bundle(tensor, tensor_codec, name)
        for tensor, tensor_codec, name in zip(tensors, codecs, names, strict=True)
    ]
    check_op("all_reduce", op)
    return call.submit("all_reduce", bundles, is_coalesced=True, op=op)


@run_eagerly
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
    config: None = None,
) -> Work | None:
    """Reduces a tensor and scatters equal shards. Options, result and errors are those of `all_reduce`.

    Args:
        output: Receives this rank's shard.
        input: World size times the elements of ``output``. ``feedback`` keeps a residual for all of it.

    Example:
        >>> dd.reduce_scatter_tensor(shard, grad, codec="int8")
    """
    call = Call(group, async_op, feedback, min_bytes, seed, nonfinite, hierarchical, config)
    if call.is_known([input, output], [key], "reduce_scatter", op, codec):
        return call.repeat()
    check_tensors("reduce_scatter_tensor", output, input)
    check_op("reduce_scatter_tensor", op)
    world = get_state(process_group(group)).world
    if output.numel() * world != input.numel():
        raise ValueError(
            f"reduce_scatter_tensor: expected {world} times {output.numel()} elements to reduce, "
            f"got {input.numel()}"
        )
    return call.submit("reduce_scatter", [make_bundle(input, codec, key)], outputs=[output], op=op)
