"""`Call`: the arguments of one of torch's collectives, in the executor's terms.

The readers return None for invalid arguments. Such a call is left to torch, which raises its usual error.

In an all-gather or a reduce-scatter, ``whole`` holds the shards of all ranks, as one tensor or as a list.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist

from dance.distributed.engine.pieces import slice_elements
from dance.plan import broadcast_sends, direct_nbytes

Tensors = Sequence[torch.Tensor]
_KINDS = {"all_reduce": "sums", "reduce_scatter": "sums", "all_to_all": "pairs"}  # others are copies


@dataclass
class Call:
    """A collective on vectors that consist of the tensors ``inputs`` and ``outputs``, in order.

    Attributes:
        outputs: None if the result replaces the inputs.
        results: What torch's handle returns, if that is not the tensors that the call writes.
        send_numels: The elements for each rank in an all-to-all.
        recv_numels: The elements from each rank, likewise.
        is_even: Whether all ranks are known to have the same sizes.
        timeout_s: The call's own timeout, in place of the group's.
    """

    collective: str
    inputs: Tensors
    outputs: Tensors | None = None
    results: Tensors | None = None
    op: dist.ReduceOp.RedOpType | None = None
    source: int | None = None
    send_numels: Sequence[int] = ()
    recv_numels: Sequence[int] = ()
    is_even: bool = True
    is_async: bool = True
    timeout_s: float | None = None

    @property
    def kind(self) -> str:
        """The argument of `compress_all` that applies to this call: "sums", "pairs" or "copies"."""
        return _KINDS.get(self.collective, "copies")

    @property
    def device(self) -> torch.device:
        return self.inputs[0].device

    @property
    def destinations(self) -> Tensors:
        """The tensors that the call writes."""
        return self.outputs if self.outputs else self.inputs

    @property
    def nbytes(self) -> int:
        """The size of this rank's inputs."""
        return sum(tensor.nbytes for tensor in self.inputs)

    def is_uniform(self) -> bool:
        """Returns whether all tensors have one dtype and device."""
        tensors = list(self.inputs)
        if self.outputs is not None:
            tensors.extend(self.outputs)
        return len({(tensor.dtype, tensor.device) for tensor in tensors}) == 1

    def raw_bytes(self, rank: int, world: int, *, over_gloo: bool) -> int:
        """Returns what ``rank`` sends in torch's own collective."""
        if self.source is not None:
            # A broadcast travels along a binomial tree, in which a rank sends one copy to each child.
            position_in_tree = (rank - self.source) % world
            return self.nbytes * broadcast_sends(position_in_tree, world)
        if self.collective == "all_to_all":
            return self.nbytes - self.send_numels[rank] * self.inputs[0].itemsize
        if self.collective == "reduce_scatter" and over_gloo:  # gloo reduces all of it, and takes a shard
            return direct_nbytes("all_reduce", self.nbytes, world)
        return direct_nbytes(self.collective, self.nbytes, world)


def read_call(operator: str, args: Sequence[Any], world: int) -> Call | None:
    """Returns the tensors of a call of a ``c10d`` operator. Newer versions of torch only append arguments."""
    match operator, args:
        case "allreduce_", [[tensor], *_]:
            return Call("all_reduce", [tensor])
        case "allreduce_coalesced_", [tensors, *_]:
            return Call("all_reduce", tensors)
        case "reduce_scatter_" | "reduce_scatter_tensor_coalesced_", [shards, wholes, *_]:
            return _read_reduce_scatter(shards, wholes, world)
        case "_reduce_scatter_base_", [shard, whole, *_]:
            return _read_reduce_scatter([shard], [whole], world)
        case "broadcast_", [[tensor], _, source, *_] if 0 <= source < world:
            return Call("broadcast", [tensor], source=source)
        case "allgather_", [wholes, [shard], *_]:
            return _read_all_gather(wholes, [shard], world)
        case "_allgather_base_", [whole, shard, *_] if whole.numel() == world * shard.numel():
            return Call("all_gather", [shard], [whole], results=whole.data.chunk(world))
        case "allgather_coalesced_", [outputs_by_rank, shards, *_]:
            return _read_all_gather(list(zip(*outputs_by_rank, strict=False)), shards, world)
        case "allgather_into_tensor_coalesced_", [wholes, shards, *_]:
            return _read_all_gather(wholes, shards, world)
        case "alltoall_", [outputs, inputs, *_] if len(outputs) == len(inputs) == world:
            return _read_all_to_all(outputs, inputs)
        case "alltoall_base_", [output, tensor, _, output_split_sizes, input_split_sizes, *_]:
            return _read_all_to_all_single(output, tensor, output_split_sizes, input_split_sizes, world)
    return None


def _read_all_gather(wholes: Sequence[torch.Tensor | Tensors], shards: Tensors, world: int) -> Call | None:
    """Returns the call that gathers each of ``shards`` into its whole."""
    parts = _order_by_rank(wholes, shards, world)
    return None if parts is None else Call("all_gather", shards, parts)


def _read_reduce_scatter(
    shards: Tensors, wholes: Sequence[torch.Tensor | Tensors], world: int
) -> Call | None:
    """Returns the call that reduces each of ``wholes``, and leaves this rank's part in its shard."""
    parts = _order_by_rank(wholes, shards, world)
    return None if parts is None else Call("reduce_scatter", parts, shards)


def _read_all_to_all(outputs: Tensors, inputs: Tensors) -> Call:
    """Returns the call that sends one tensor to each rank; other ranks may have other sizes."""
    send_numels = [tensor.numel() for tensor in inputs]
    recv_numels = [tensor.numel() for tensor in outputs]
    return Call(
        "all_to_all", inputs, outputs, send_numels=send_numels, recv_numels=recv_numels, is_even=False
    )


def _read_all_to_all_single(
    output: torch.Tensor,
    tensor: torch.Tensor,
    output_split_sizes: Sequence[int],
    input_split_sizes: Sequence[int],
    world: int,
) -> Call | None:
    """Returns the call that divides the rows of ``tensor`` among the ranks."""
    send_numels = _count_split_elements(tensor, input_split_sizes, world)
    recv_numels = _count_split_elements(output, output_split_sizes, world)
    if send_numels is None or recv_numels is None:
        return None
    is_even = not input_split_sizes and not output_split_sizes
    return Call(
        "all_to_all", [tensor], [output], send_numels=send_numels, recv_numels=recv_numels, is_even=is_even
    )


def _count_split_elements(tensor: torch.Tensor, split_sizes: Sequence[int], world: int) -> list[int] | None:
    """Returns the elements of ``tensor`` per rank, given its rows per rank; None if those do not fit."""
    if tensor.dim() == 0:
        return None
    if not split_sizes:  # torch then divides the rows evenly
        split_sizes = [len(tensor) // world] * world
    if len(split_sizes) != world or sum(split_sizes) != len(tensor) or min(split_sizes) < 0:
        return None
    row_numel = tensor.shape[1:].numel()
    return [num_rows * row_numel for num_rows in split_sizes]


def _order_by_rank(wholes: Sequence[torch.Tensor | Tensors], shards: Tensors, world: int) -> Tensors | None:
    """Returns the parts of ``wholes`` for rank 0, then those for rank 1, and so on.

    A whole is a tensor, or a list with a tensor for each rank. Every part must have the size of its shard.
    """
    if len(wholes) != len(shards):
        return None
    parts_by_rank: list[list[torch.Tensor]] = [[] for _ in range(world)]
    for whole, shard in zip(wholes, shards, strict=True):
        numel = shard.numel()
        if not isinstance(whole, torch.Tensor):
            if [part.numel() for part in whole] != [numel] * world:
                return None
            for rank in range(world):
                parts_by_rank[rank].append(whole[rank])
        elif whole.numel() != world * numel:
            return None
        elif len(shards) == 1:
            return [whole]  # it is in this order already
        else:
            for rank in range(world):
                parts_by_rank[rank] += slice_elements(whole.data, rank * numel, (rank + 1) * numel)
    return list(chain.from_iterable(parts_by_rank))
