"""Groups the tiles of a bucket into stacks, and gives them their places in its message.

The places are the same at all ranks. How many tiles share a stack depends on the device, and changes no bit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from dance.distributed.streams import upload
from dance.lowrank.kernels import VERDICT_FIELDS, Stack, TileKind, count_report_fields, describe_tile
from dance.lowrank.tiles import Ranks, Tile, TileState

_CPU_STACK_NUMEL = 1 << 18  # stays in the cache from a pass to its product
_GPU_STACK_NUMEL = 1 << 23  # holds one of DDP's usual buckets


@dataclass(frozen=True, kw_only=True)
class Matrix:
    """A parameter of the bucket, whose gradient begins at element ``offset``."""

    name: str
    offset: int
    tiles: Sequence[Tile]
    ranks: Sequence[Ranks]  # of each tile
    state: TileState
    residual: torch.Tensor


@dataclass(frozen=True, kw_only=True)
class Message:
    """One step of a bucket. The all-reduce adds up ``factors`` and ``reports``, which the stacks share."""

    factors: torch.Tensor
    reports: torch.Tensor
    verdicts: torch.Tensor  # by tile
    stacks: Sequence[Stack]


@dataclass(frozen=True, kw_only=True)
class _Place:
    kind: TileKind
    tiles: slice
    factors: slice


class Plan:
    """The layout of a bucket in even or in odd steps. It holds addresses of residuals and states.

    Attributes:
        tile_numbers: For each parameter that is no vector, the numbers of its tiles.
    """

    def __init__(self, matrices: Sequence[Matrix], *, parity: int, world: int) -> None:
        device = matrices[0].residual.device
        self._matrices = matrices  # keeps the addresses valid
        self._world = world
        self._places: list[_Place] = []
        self._factors_numel = 0
        self._reports_numel = 0
        self.tile_numbers: dict[str, list[int]] = {}
        table: list[list[int]] = []
        for kind, members in _group_tiles(matrices, parity).items():
            self._add_stacks(kind, range(len(table), len(table) + len(members)), device)
            for matrix, tile in members:
                if matrix.tiles[0].rows > 1:
                    self.tile_numbers.setdefault(matrix.name, []).append(len(table))
                offsets = {"grad_offset": matrix.offset, "report_offset": self._reports_numel}
                table.append(describe_tile(tile, matrix.state, matrix.residual, **offsets))
                self._reports_numel += count_report_fields(tile, matrix.state, world)
        self._table = upload(torch.tensor(table, dtype=torch.int64, device="cpu"), device)

    def _add_stacks(self, kind: TileKind, tile_numbers: range, device: torch.device) -> None:
        max_numel = _GPU_STACK_NUMEL if device.type == "cuda" else _CPU_STACK_NUMEL * torch.get_num_threads()
        max_tiles = max(1, max_numel // (kind.rows * kind.columns))
        for first_tile in tile_numbers[::max_tiles]:
            num_tiles = min(max_tiles, tile_numbers.stop - first_tile)
            first_value = self._factors_numel
            self._factors_numel += num_tiles * math.prod(kind.factor_shape)
            tiles = slice(first_tile, first_tile + num_tiles)
            self._places.append(
                _Place(kind=kind, tiles=tiles, factors=slice(first_value, self._factors_numel))
            )

    def allocate(self, grads: torch.Tensor, *, weight: float, seed: int) -> Message:
        """Returns the memory for one step of the flat ``grads``, which enter the sum times ``weight``."""
        factors = grads.new_empty(self._factors_numel, dtype=torch.float32)
        reports = factors.new_empty(self._reports_numel)
        verdicts = factors.new_empty(len(self._table), VERDICT_FIELDS)
        stacks = []
        for place in self._places:
            kind = place.kind
            num_tiles = place.tiles.stop - place.tiles.start
            stack = Stack(
                kind=kind,
                world=self._world,
                weight=weight,
                seed=seed % (1 << 32),
                tiles=self._table[place.tiles],
                grads=grads,
                reports=reports,
                verdicts=verdicts[place.tiles],
                scales=factors.new_empty(num_tiles, kind.rows + kind.columns),
                row_peaks=factors.new_empty(num_tiles, kind.rows),
                basis=factors.new_empty(num_tiles, *kind.basis_shape),
                local_factor=factors.new_empty(num_tiles, *kind.factor_shape),
                mean_factor=factors[place.factors].view(num_tiles, *kind.factor_shape),
            )
            stacks.append(stack)
        return Message(factors=factors, reports=reports, verdicts=verdicts, stacks=stacks)


def _group_tiles(matrices: Sequence[Matrix], parity: int) -> dict[TileKind, list[tuple[Matrix, Tile]]]:
    groups: dict[TileKind, list[tuple[Matrix, Tile]]] = {}
    for matrix in matrices:
        for tile, ranks in zip(matrix.tiles, matrix.ranks, strict=True):
            # Neighbours send opposite sides, so that even and odd steps have about as many bytes.
            sends_rows = ranks.by_row > 0 and tile.index % 2 == parity
            rank, next_rank = ranks if sends_rows else reversed(ranks)
            kind = TileKind(
                rows=tile.rows, columns=tile.columns, rank=rank, next_rank=next_rank, sends_rows=sends_rows
            )
            groups.setdefault(kind, []).append((matrix, tile))
    return groups
