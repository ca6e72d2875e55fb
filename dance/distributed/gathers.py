"""The public collectives of all ranks that add nothing up: the gathers and broadcast (see `collectives`)."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from dance.base.eager import run_eagerly
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.arguments import check_tensors
from dance.distributed.engine.group import get_group_and_state, get_state
from dance.distributed.engine.repeats import Call
from dance.distributed.engine.request import MIN_BYTES, CodecLike, make_bundle
from dance.distributed.transports.hierarchy import GroupLike, process_group
from dance.distributed.work import Work


@run_eagerly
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
    config: None = None,
) -> Work | None:
    """Concatenates the inputs of all ranks. Options, result and errors are those of `all_gather`.

    Args:
        output: Receives the inputs in rank order, including this rank's. Alias: ``output_tensor``.
        input: This rank's tensor. Alias: ``input_tensor``.

    Example:
        >>> dd.all_gather_into_tensor(weights, shard, codec="int8")
    """
    name = "all_gather_into_tensor"
    if output is None or input is None or output_tensor is not None or input_tensor is not None:
        output = _pick_alias(name, output=output, output_tensor=output_tensor)
        input = _pick_alias(name, input=input, input_tensor=input_tensor)
    call = Call(group, async_op, feedback, min_bytes, seed, nonfinite, hierarchical, config)
    if call.is_known([input, output], [key], name, codec):
        return call.repeat()
    check_tensors(name, output, input)
    world = get_state(process_group(group)).world
    if output.numel() != world * input.numel():
        raise ValueError(
            f"{name}: expected an output of {world} times {input.numel()} elements, got {output.numel()}"
        )
    return call.submit("all_gather", [make_bundle(input, codec, key)], outputs=[output])


def _pick_alias(caller: str, **names: torch.Tensor | None) -> torch.Tensor:
    """Returns the argument that was passed under one of its two names."""
    tensors = [tensor for tensor in names.values() if tensor is not None]
    if len(tensors) != 1:
        problem = "both names" if tensors else "neither"
        raise TypeError(f"{caller}: expected either {' or '.join(names)}, got {problem}")
    return tensors[0]


@run_eagerly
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
    config: None = None,
) -> Work | None:
    """Gathers a tensor from each rank. Other options, the result and errors are those of `all_reduce`.

    With "auto" the ranks try ``lossless`` and the uncompressed tensor in their first calls, and keep the
    faster. Between machines over gloo, that is the default. On one machine, over NCCL and with split sizes,
    the default is the uncompressed tensor. The codec ``fp16`` clips larger values without an error.

    Args:
        tensor_list: One output per rank, each the size of ``tensor``.
        tensor: This rank's tensor.
        codec: With None or "auto", every bit arrives, of any dtype and NaN included; ``lossless`` is used
            where it saves time. A lossy codec, also that of ``feedback``, rounds this rank's own copy too.

    Example:
        >>> dd.all_gather([torch.empty_like(x) for _ in range(world)], x, codec="int8")
    """
    call = Call(group, async_op, feedback, min_bytes, seed, nonfinite, hierarchical, config)
    if call.is_known([tensor, *tensor_list], [key], "all_gather", codec):
        return call.repeat()
    check_tensors("all_gather", tensor, *tensor_list)
    world = get_state(process_group(group)).world
    sizes = [output.numel() for output in tensor_list]
    if sizes != [tensor.numel()] * world:
        raise ValueError(
            f"all_gather: expected {world} tensors of {tensor.numel()} elements for the results, "
            f"got {len(sizes)} of {sizes}"
        )
    return call.submit("all_gather", [make_bundle(tensor, codec, key)], outputs=tensor_list)


@run_eagerly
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
    config: None = None,
) -> Work | None:
    """Sends a tensor from one rank to all. Options, result and errors are those of `all_gather`.

    Args:
        tensor: Overwritten with the source's tensor. A lossy codec rounds it at the source too.
        src: Global rank of the source.
        group_src: Its rank in ``group``, instead of ``src``.

    Example:
        >>> dd.broadcast(weights, src=0, codec="bf16")
    """
    call = Call(group, async_op, feedback, min_bytes, seed, nonfinite, hierarchical, config)
    if call.is_known([tensor], [key], "broadcast", src, group_src, codec):
        return call.repeat()
    check_tensors("broadcast", tensor)
    torch_group, state = get_group_and_state(process_group(group))
    if (src is None) == (group_src is None):
        raise ValueError(f"broadcast: expected either src or group_src, got {src} and {group_src}")
    if src is None:
        source = _find_source("group_src", group_src, list(range(state.world)))
    else:
        source = _find_source("src", src, dist.get_process_group_ranks(torch_group))
    num_targets = None if state.rank == source else 0  # only the source's input is sent to anyone
    return call.submit("broadcast", [make_bundle(tensor, codec, key)], source=source, num_targets=num_targets)


def _find_source(argument: str, rank: int | None, ranks: list[int]) -> int:
    """Returns the position of ``rank`` among the ``ranks`` of the group."""
    if rank not in ranks:
        raise ValueError(f"broadcast: expected as {argument} one of the ranks {ranks}, got {rank!r}")
    return ranks.index(rank)
