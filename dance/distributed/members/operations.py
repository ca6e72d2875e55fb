"""`Operations`: the collectives of a group of ranks on a `Board`, and their results when ranks are absent."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Sequence
from functools import reduce

import torch
import torch.distributed as dist
from torch import Tensor

from dance.base.packing import pack, unpack
from dance.distributed.members.board import BARRIER, Board

_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
_C10D = "torch.distributed.distributed_c10d"


class Operations:
    """Results are on the CPU, and an *index* is a position in ``ranks``."""

    def __init__(self, board: Board, ranks: Sequence[int]) -> None:
        self._board = board
        self.ranks = ranks
        self.index = ranks.index(board.presence.placement.rank)
        self._object_sizes: Sequence[Tensor] = ()

    def exchange(self, name: str, tensors: Sequence[Tensor]) -> dict[int, list[Tensor]]:
        """Returns the tensors of the ranks that are present, by ascending index."""
        data = pack([tensor.detach().cpu().contiguous() for tensor in tensors]) if tensors else b""
        parts = self._board.exchange(name, self.ranks, data)
        missing = [rank for rank in self.ranks if rank not in parts]
        if missing and is_called_by("torch.distributed.checkpoint."):
            raise ValueError(
                f"members: torch.distributed.checkpoint needs ranks {missing}, which are absent or do not "
                "make this call; pass no_dist=True, and save at one rank"
            )
        return {
            index: unpack(bytearray(parts[rank])) if parts[rank] else []
            for index, rank in enumerate(self.ranks)
            if rank in parts
        }

    def barrier(self) -> None:
        self.exchange(BARRIER, [])

    def reduce(self, values: Tensor, op: object) -> Tensor:
        """In a sum, each absent rank counts with the mean of the others."""
        op_name = next((name for name in _REDUCTIONS if op == getattr(dist.ReduceOp, name)), None)
        if op_name is None:
            raise ValueError(f"members: expected one of the reductions {', '.join(_REDUCTIONS)}, got {op}")
        parts = self.exchange(f"all_reduce {op_name} {_describe(values)}", [values])
        dtype = torch.float64 if values.is_floating_point() else values.dtype
        result = reduce(_REDUCTIONS[op_name], (part.flatten().to(dtype) for (part,) in parts.values()))
        num_counted = {"SUM": len(self.ranks), "AVG": 1}.get(op_name, len(parts))
        if num_counted == len(parts):
            return result
        result = result.to(torch.promote_types(dtype, torch.float64)) * num_counted / len(parts)
        return result if values.is_floating_point() or values.is_complex() else result.round()

    def gather(self, outputs: Sequence[Tensor], values: Tensor) -> None:
        """Fills any ``outputs``. The first rank that is present stands in for the absent ones."""
        if len(outputs) not in (0, len(self.ranks)):
            raise ValueError(
                f"members: a gather needs {len(self.ranks)} outputs, got {len(outputs)}; count the ranks "
                "with dist.get_world_size"
            )
        parts = self.exchange(f"gather {_describe(values)}", [values])
        sources = [index if index in parts else min(parts) for index in range(len(outputs))]
        for output, source in zip(outputs, sources, strict=True):
            fill(output, parts[source][0])
        if is_called_by(f"{_C10D}.all_gather_object", f"{_C10D}.gather_object"):
            self._match_object_sizes(outputs, sources, has_sizes=values.dtype != torch.uint8)

    def _match_object_sizes(self, outputs: Sequence[Tensor], sources: Sequence[int], has_sizes: bool) -> None:
        """torch gathers the sizes of objects before their bytes, and a rank may be lost in between."""
        if has_sizes:
            self._object_sizes = outputs
            return
        for index, source in enumerate(sources):
            fill(self._object_sizes[index], self._object_sizes[source])

    def broadcast(self, values: Tensor, source: int, *, takes_stand_in: bool) -> Tensor:
        name = f"broadcast {source} {_describe(values)}"
        parts = self.exchange(name, [values] if self.index == source else [])
        if source not in parts and takes_stand_in:
            return self.broadcast(values, min(parts), takes_stand_in=True)
        return self._get_source(parts, source, "broadcast")[0]

    def scatter(self, output: Tensor, inputs: Sequence[Tensor], source: int) -> None:
        parts = self.exchange(f"scatter {source} {_describe(output)}", inputs)
        fill(output, self._get_source(parts, source, "scatter")[self.index])

    def all_to_all(self, inputs: Sequence[Tensor]) -> list[Tensor]:
        parts = self.exchange(f"all_to_all {inputs[0].dtype}", inputs)
        sources = range(len(self.ranks))
        if is_called_by("torch.distributed.nn.functional.backward"):  # it adds up the gradients of a gather
            return [parts.get(source, inputs)[self.index].cpu() for source in sources]
        return [self._get_source(parts, source, "all_to_all")[self.index] for source in sources]

    def _get_source(self, parts: dict[int, list[Tensor]], source: int, collective: str) -> list[Tensor]:
        if source not in parts:
            raise ValueError(
                f"members: {collective} needs rank {self.ranks[source]}, which is absent or does not make "
                "this call. Let each rank compute the value by itself, or make the same calls at all ranks "
                "and in every start of the script"
            )
        return parts[source]


def fill(output: Tensor, values: Tensor) -> None:
    with torch.inference_mode(output.is_inference()):
        output.data.copy_(values.reshape(output.shape))


def is_called_by(*prefixes: str) -> bool:
    """Returns whether the module and name of a function on the stack begin with one of ``prefixes``."""
    return any(
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}".startswith(prefixes)
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )


def _describe(values: Tensor) -> str:
    return f"{values.dtype} {values.numel()}"
