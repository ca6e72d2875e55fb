"""Divides a gradient into tiles, and keeps what all ranks know about them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import torch

_MAX_SIDE = 1024  # kMaxSide in csrc/lowrank/message.h
# At a given rate, a tile's rank and the arithmetic per element follow the harmonic mean of its sides.
_MAX_MEAN_SIDE = 512
_SIDE_ALIGNMENT = 16
_MAX_WHOLE_NUMEL = 512  # factors would save only a few bytes of such a tile
_THIN_ASPECT = 4
_MAX_KEPT_FACTORS = 4
_HISTORY_FIELDS = 4  # History in csrc/lowrank/message.h; all but the last are magnitudes


class Ranks(NamedTuple):
    """The directions of a tile's factor with a value per row, and per column. 0: the tile is sent whole."""

    by_row: int
    by_column: int


@dataclass(frozen=True, kw_only=True)
class Tile:
    """The rectangle of a flat gradient that begins at element ``offset``, with rows ``stride`` apart.

    Arrays by position hold its rows and then its columns, from ``position`` on.
    """

    index: int
    offset: int
    stride: int
    rows: int
    columns: int
    position: int

    def choose_ranks(self, density: float) -> Ranks:
        """Returns the ranks at which it sends ``density`` values per element, on average over two steps.

        The short factor of a thin tile, such as a LoRA adapter, costs little. It gets a higher rank, with
        several of the latest long factors as its basis.
        """
        numel = self.rows * self.columns
        short_side, long_side = sorted((self.rows, self.columns))
        if density >= 1.0 or short_side == 1 or numel <= _MAX_WHOLE_NUMEL:
            return Ranks(0, 0)
        num_factors = max(1, min(long_side // (_THIN_ASPECT * short_side), _MAX_KEPT_FACTORS))
        mean_length = (long_side + num_factors * short_side) / 2
        long_rank = min(short_side, max(1, round(density * numel / mean_length)))
        short_rank = min(short_side, num_factors * long_rank)
        return Ranks(long_rank, short_rank) if self.rows > self.columns else Ranks(short_rank, long_rank)

    def count_values(self, density: float) -> float:
        """Returns the values that it really sends in an average step."""
        ranks = self.choose_ranks(density)
        if ranks.by_row == 0:
            return self.rows * self.columns
        return (ranks.by_row * self.rows + ranks.by_column * self.columns) / 2


def divide_into_tiles(shape: Sequence[int]) -> list[Tile]:
    """Returns the tiles of a tensor, viewed as the matrix that is closest to a square."""
    if 0 in shape:
        return []
    views = [(math.prod(shape[:dim]), math.prod(shape[dim:])) for dim in range(max(1, len(shape)))]
    rows, columns = max(reversed(views), key=min)
    width = _divide_side(columns, _MAX_SIDE)  # long rows are read faster
    max_height = _MAX_MEAN_SIDE * width // max(1, 2 * width - _MAX_MEAN_SIDE)
    height = _divide_side(rows, min(max_height, _MAX_SIDE))
    tiles: list[Tile] = []
    position = 0
    for top, left in product(range(0, rows, height), range(0, columns, width)):
        tile = Tile(
            index=len(tiles),
            offset=top * columns + left,
            stride=columns,
            rows=min(height, rows - top),
            columns=min(width, columns - left),
            position=position,
        )
        tiles.append(tile)
        position += tile.rows + tile.columns
    return tiles


def _divide_side(length: int, limit: int) -> int:
    """Returns the length of the fewest nearly equal pieces within ``limit``."""
    num_pieces = math.ceil(length / limit)
    return math.ceil(length / num_pieces / _SIDE_ALIGNMENT) * _SIDE_ALIGNMENT


@dataclass(kw_only=True)
class TileState:
    """The state of one parameter's tiles, equal at all ranks; `Tile` in csrc/lowrank/message.h explains it.

    ``lifetimes`` becomes None after a step in which every row had a gradient. Reports then leave the rows
    out, so only embeddings and the like pay for them.
    """

    histories: torch.Tensor
    powers: torch.Tensor
    lifetimes: torch.Tensor | None
    factors: torch.Tensor

    @classmethod
    def create(cls, tiles: Sequence[Tile], device: torch.device) -> TileState:
        powers = torch.ones(_count_positions(tiles), dtype=torch.float32, device=device)
        return cls(
            histories=powers.new_zeros(len(tiles), _HISTORY_FIELDS),
            powers=powers,
            lifetimes=torch.zeros_like(powers) if tiles[0].rows > 1 else None,
            factors=powers.new_zeros(0, len(powers), dtype=torch.int8),
        )

    def fits(self, tiles: Sequence[Tile]) -> bool:
        """Returns whether the kernels may use this state, which may come from a file, for ``tiles``."""
        by_position = (_count_positions(tiles),)
        return (
            self.histories.shape == (len(tiles), _HISTORY_FIELDS)
            and self.powers.shape == by_position
            and (self.lifetimes is None or self.lifetimes.shape == by_position)
            and self.factors.shape[1:] == by_position
        )

    def copy_to(self, device: torch.device) -> TileState:
        def copy(tensor: torch.Tensor, dtype: torch.dtype = torch.float32) -> torch.Tensor:
            return tensor.to(device, dtype, copy=True).contiguous()

        return TileState(
            histories=copy(self.histories),
            powers=copy(self.powers),
            lifetimes=None if self.lifetimes is None else copy(self.lifetimes),
            factors=copy(self.factors, torch.int8),
        )

    def set_rank(self, rank: int) -> None:
        """Keeps the first ``rank`` directions, or adds empty ones."""
        if rank == len(self.factors):
            return
        kept_factors = self.factors[:rank]
        self.factors = kept_factors.new_zeros(rank, len(self.powers))
        self.factors[: len(kept_factors)] = kept_factors

    def rescale(self, factor: float) -> None:
        """Expects gradients that are ``factor`` times as large from now on."""
        self.histories[:, :-1] *= factor


def _count_positions(tiles: Sequence[Tile]) -> int:
    return sum(tile.rows + tile.columns for tile in tiles)
