"""The arrays of a message, and the records by which the passes of csrc/lowrank find them (``message.h``)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from dance.codecs import _native

VERDICT_FIELDS = 3


class TileKind(NamedTuple):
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


class TileSource(NamedTuple):
    """Where a tile's gradient is, and the addresses of its residual and state."""

    bucket: int
    dtype: int
    grad_offset: int
    stride: int
    residual: int
    history: int
    powers: int
    lifetimes: int
    codes: int
    code_stride: int


class Offsets(NamedTuple):
    """A place in each array of a message. A tile's kind, source and offsets are the core's ``TileRecord``."""

    report: int = 0
    position: int = 0
    basis: int = 0
    gram: int = 0
    factor: int = 0


class Stack(NamedTuple):
    """Consecutive tiles of one kind, whose products are one call. Arrays have the tile as first index."""

    kind: TileKind
    first_tile: int
    shape: tuple[int, int, int]  # tiles, rows and columns
    basis: torch.Tensor
    local_factor: torch.Tensor
    mean_factor: torch.Tensor


@dataclass(frozen=True, kw_only=True)
class Message:
    """One step of some buckets. The all-reduce adds up ``factors`` and ``reports``, and leaves ``errors``.

    Attributes:
        grads: The flat gradients of each bucket.
        grams: The bases of all tiles of a kind, and the place of their Gram matrices.
        scratch_numel: The elements of the largest stack that has a basis.
        passes: The core's passes over these arrays; on a GPU they run in the stream that allocated them.
        held: The other arrays whose addresses the passes have.
    """

    grads: Sequence[torch.Tensor]
    factors: torch.Tensor
    local_factors: torch.Tensor
    errors: torch.Tensor
    reports: torch.Tensor
    verdicts: torch.Tensor  # by tile
    stacks: Sequence[Stack]
    grams: Sequence[tuple[torch.Tensor, torch.Tensor]]
    scratch_numel: int
    passes: _native.LowRankPasses
    held: Sequence[torch.Tensor]
