"""The public collectives between chosen pairs of ranks; they ignore which ranks share a machine."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from dance.base.eager import run_eagerly
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.arguments import check_tensors
from dance.distributed.engine.group import get_state
from dance.distributed.engine.repeats import Call
from dance.distributed.engine.request import MIN_BYTES, NONE, CodecLike, is_policy, make_bundle
from dance.distributed.transports.hierarchy import GroupLike, process_group
from dance.distributed.work import Work


@run_eagerly
def all_to_all_single(
    output: torch.Tensor,
    input: torch.Tensor,
    output_split_sizes: Sequence[int] | None = None,
    input_split_sizes: Sequence[int] | None = None,
    group: GroupLike = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
    config: None = None,
) -> Work | None:
    """Sends part r of ``input`` to rank r. Options, result and errors are those of `all_gather`.

    Args:
        output: Receives one part from each rank. This rank's own part is not compressed.
        input: Split along dimension 0.
        output_split_sizes: Rows from each rank; None for equal parts.
        input_split_sizes: Rows for each rank. If one rank passes split sizes, all must. ``min_bytes`` is
            then ignored, and only a named ``codec`` compresses.

    Raises:
        ValueError: A policy is combined with split sizes; ranks could choose different codecs.

    Example:
        >>> dd.all_to_all_single(received, tokens, codec="fp8")
    """
    # Equal parts have no sizes, as in torch.
    input_sizes = () if input_split_sizes is None else tuple(input_split_sizes)
    output_sizes = () if output_split_sizes is None else tuple(output_split_sizes)
    if input_sizes or output_sizes:
        min_bytes = 0
        if is_policy(codec):
            raise ValueError(
                "all_to_all_single: with split sizes ranks would ask a policy about inputs of different "
                f"sizes; pass a codec such as 'int8' or 'none', got {codec!r}"
            )
        if codec is None:
            codec = NONE
    call = Call(group, async_op, None, min_bytes, seed, nonfinite, hierarchical=False, config=config)
    if call.is_known([input, output], [None], "all_to_all", input_sizes, output_sizes, codec):
        return call.repeat()
    check_tensors("all_to_all_single", output, input)
    world = get_state(process_group(group)).world
    return call.submit(
        "all_to_all",
        [make_bundle(input, codec, key=None)],
        outputs=[output],
        send_spans=dict(enumerate(_split_into_spans("input", input, list(input_sizes), world))),
        recv_spans=dict(enumerate(_split_into_spans("output", output, list(output_sizes), world))),
    )


def _split_into_spans(name: str, tensor: torch.Tensor, sizes: list[int], world: int) -> list[tuple[int, int]]:
    """Returns the span of elements of each rank's part."""
    rows = tensor.shape[0] if tensor.dim() else 1
    if not sizes:
        if rows % world:
            raise ValueError(
                f"all_to_all_single: {rows} rows of the {name} make no {world} equal parts; "
                f"pass {name}_split_sizes"
            )
        sizes = [rows // world] * world
    if len(sizes) != world or sum(sizes) != rows or min(sizes) < 0:
        raise ValueError(
            f"all_to_all_single: expected {name}_split_sizes for {world} ranks that sum up to {rows}, "
            f"got {sizes}"
        )
    row_numel = tensor.numel() // rows if rows else 0
    spans = []
    start = 0
    for num_rows in sizes:
        stop = start + num_rows * row_numel
        spans.append((start, stop))
        start = stop
    return spans


@run_eagerly
def neighbor_exchange(
    tensor_list: Sequence[torch.Tensor],
    tensor: torch.Tensor,
    neighbors: Sequence[int],
    *,
    sources: Sequence[int] | None = None,
    codec: CodecLike = None,
    group: GroupLike = None,
    async_op: bool = False,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Sends a tensor to selected ranks. Options, result and errors are those of `all_gather`.

    All ranks of the group call it, even those without neighbors. Without ``codec`` and ``feedback`` the
    tensor is sent uncompressed, in an all-to-all that waits for every rank. A codec compresses any size.

    Args:
        tensor_list: One output per source, each the size of ``tensor``.
        tensor: The tensor to send.
        neighbors: Group ranks to send to.
        sources: Group ranks that send to this one; by default ``neighbors``.

    Example:
        >>> dd.neighbor_exchange([received], x, [(rank + 1) % world], sources=[(rank - 1) % world])
    """
    senders = list(neighbors) if sources is None else list(sources)
    call = Call(group, async_op, feedback, min_bytes=0, seed=seed, nonfinite=nonfinite, hierarchical=False)
    if call.is_known([tensor, *tensor_list], [key], "neighbor_exchange", tuple(neighbors), *senders, codec):
        return call.repeat()
    check_tensors("neighbor_exchange", tensor, *tensor_list)
    state = get_state(process_group(group))
    for rank in (*neighbors, *senders):
        if not 0 <= rank < state.world or rank == state.rank:
            raise ValueError(
                f"neighbor_exchange: expected other ranks of the group's {state.world}, got {rank} "
                f"at rank {state.rank}"
            )
    if len(set(senders)) != len(senders) or len(set(neighbors)) != len(neighbors):
        raise ValueError("neighbor_exchange: expected each neighbor once; send more in one tensor")
    numel = tensor.numel()
    if len(tensor_list) != len(senders) or any(output.numel() != numel for output in tensor_list):
        raise ValueError(
            f"neighbor_exchange: expected {len(senders)} tensors of {numel} elements for the results"
        )
    if codec is None and feedback is None:
        codec = NONE  # ranks that are not neighbors may pass different sizes, so no policy can be asked
    output_by_sender = dict(zip(senders, tensor_list, strict=True))
    senders.sort()  # as an all-to-all delivers them
    outputs = [output_by_sender[sender] for sender in senders]
    return call.submit(
        "neighbor_exchange",
        [make_bundle(tensor, codec, key)],
        outputs=outputs or [tensor.new_empty(0)],  # a rank without sources gets an empty output
        send_spans=dict.fromkeys(neighbors, (0, numel)),
        recv_spans={rank: (k * numel, (k + 1) * numel) for k, rank in enumerate(senders)},
        num_targets=len(neighbors),
    )
