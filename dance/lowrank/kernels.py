"""Calls the fused passes of csrc/lowrank on CPU or GPU; ``stack.h`` there documents the arrays."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import IntEnum

import torch

from dance.codecs import DTYPES, _native
from dance.lowrank.tiles import Tile, TileState

_DTYPE_NUMBERS = {getattr(torch, name): number for number, name in enumerate(DTYPES)}
_FIXED_REPORT_FIELDS = 2
_EXACT_BITS = 24
VERDICT_FIELDS = 3


class Pass(IntEnum):
    PREPARE = 0
    ORTHONORMALIZE = 1
    GATHER = 2
    REPORT = 3
    ACCEPT = 4
    SCATTER = 5


@dataclass(frozen=True, kw_only=True)
class TileKind:
    """What the tiles of a stack have in common. With a ``rank`` of 0 a tile is its own factor."""

    rows: int
    columns: int
    rank: int
    next_rank: int
    sends_rows: bool

    @property
    def factor_shape(self) -> tuple[int, int]:
        return self.rank or self.rows, self.rows if self.sends_rows else self.columns

    @property
    def basis_shape(self) -> tuple[int, int]:
        return self.rank, self.columns if self.sends_rows else self.rows


@dataclass(kw_only=True)
class Stack:
    """The arrays that a stack keeps from the first pass of a step to the last. All are contiguous."""

    kind: TileKind
    world: int
    weight: float
    seed: int
    tiles: torch.Tensor  # a row of `describe_tile` for each
    grads: torch.Tensor
    reports: torch.Tensor
    verdicts: torch.Tensor
    scales: torch.Tensor
    row_peaks: torch.Tensor
    basis: torch.Tensor
    local_factor: torch.Tensor
    mean_factor: torch.Tensor

    def __post_init__(self) -> None:
        kind = self.kind
        shape = (len(self.tiles), kind.rows, kind.columns, kind.rank, kind.next_rank, kind.sends_rows)
        dtype = _DTYPE_NUMBERS[self.grads.dtype]
        self._numbers = (*shape, self.world.bit_length(), self.seed, dtype, self.weight, 1.0 / self.world)
        arrays = [self.tiles, self.grads, self.reports, self.verdicts, self.scales, self.row_peaks]
        arrays += [self.basis, self.local_factor, self.mean_factor]
        self._addresses = [array.data_ptr() for array in arrays]

    def run(
        self,
        kernel: Pass,
        *,
        gram: torch.Tensor | None = None,
        errors: torch.Tensor | None = None,
        local_matrix: torch.Tensor | None = None,
        mean_matrix: torch.Tensor | None = None,
    ) -> None:
        """Runs a pass with the further arrays that it needs; on a GPU, in the current stream."""
        arrays = (gram, errors, local_matrix, mean_matrix)
        addresses = self._addresses + [0 if array is None else array.data_ptr() for array in arrays]
        stream = torch.cuda.current_stream(self.grads.device).cuda_stream if self.grads.is_cuda else 0
        _native.lowrank_pass(kernel, self._numbers, addresses, self.grads.get_device(), stream)


def describe_tile(
    tile: Tile, state: TileState, residual: torch.Tensor, *, grad_offset: int, report_offset: int
) -> list[int]:
    """Returns the fields of the core's ``Tile``; the parameter's gradient begins at ``grad_offset``."""
    return [
        grad_offset + tile.offset,
        tile.stride,
        _find_address(residual, tile.offset),
        _find_address(state.histories, tile.index * state.histories.shape[1]),
        _find_address(state.powers, tile.position),
        0 if state.lifetimes is None else _find_address(state.lifetimes, tile.position),
        _find_address(state.factors, tile.position),
        state.factors.shape[1],
        report_offset,
    ]


def count_report_fields(tile: Tile, state: TileState, world: int) -> int:
    if state.lifetimes is None:
        return _FIXED_REPORT_FIELDS
    rows_per_field = _EXACT_BITS // world.bit_length()
    return _FIXED_REPORT_FIELDS + math.ceil(tile.rows / rows_per_field)


def _find_address(array: torch.Tensor, index: int) -> int:
    return array.data_ptr() + index * array.element_size()
