"""The public collectives of all ranks that add nothing up: the gathers and broadcast (see `collectives`)."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from dance.codecs.feedback import ErrorFeedback
from dance.distributed.arguments import check_tensors
from dance.distributed.execution import submit
from dance.distributed.group import group_and_state
from dance.distributed.hierarchy import GroupLike, process_group
from dance.distributed.request import MIN_BYTES, CodecLike, Request, one_bundle, options_of
from dance.distributed.work import Work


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
        **options_of(locals()),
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
        **options_of(locals()),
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
        **options_of(locals()),
    )
    return submit(request, group)
