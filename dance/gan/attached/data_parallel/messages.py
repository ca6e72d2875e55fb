"""The messages of a round. Each rank sends a `Report` to the first rank, and gets the `Outcome`."""

from __future__ import annotations

from dataclasses import dataclass, field

from torch import Tensor

from dance.base.records import Count, NonNegative, Positive
from dance.gan.attached.base.role import EpochAndStep


@dataclass(frozen=True, kw_only=True)
class Row:
    """The progress of a rank."""

    epoch: Count
    step: Count
    until_step: Count  # the epoch lasts at least up to this step
    is_opening: bool  # whether this is the first round of the epoch
    is_done: bool  # whether the rank needs no more batches in it
    has_weights: bool  # whether it sends its networks, unless the round is deferred
    is_due: bool  # whether they cannot wait for a later round
    weight: NonNegative  # 0 at a rank without data
    pace: Positive
    seed: int  # the result of `tell_seed`
    is_halved: bool  # as in `Sectors`: whether the noise is divided into halves
    uses_sectors: bool  # so that a rank without data knows the method too


@dataclass(frozen=True)
class Moves:
    """New values of some of the tensors of `Unstepped`."""

    movers: dict[int, Count]  # by the index of each tensor, the number of sites at which it has moved
    values: Tensor


@dataclass(frozen=True, kw_only=True)
class Report:
    """A rank that has just joined has no row."""

    row: Row | None = None
    moves: Moves | None = None
    summary: Tensor | None = None  # of BatchNorm


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The rows of a round by rank, from which all ranks draw the same conclusions, and the sites' means."""

    rows: dict[int, Row] = field(default_factory=dict)
    lacks_site: bool = False  # only ranks without data have rows, while another rank is just returning
    moves: Moves | None = None
    summary: Tensor | None = None

    @property
    def site_weights(self) -> dict[int, float]:
        return {rank: row.weight for rank, row in self.rows.items() if row.weight > 0}

    @property
    def is_deferred(self) -> bool:
        """Whether the sites keep their own networks for now, since those of none are due."""
        return {row.is_due for row in self.rows.values() if row.has_weights} == {False}

    @property
    def shares(self) -> dict[int, float]:
        """Of the sites that send their networks. A fast site's extra steps do not make it count more."""
        if self.is_deferred:
            return {}
        parts = {rank: row.weight / row.pace for rank, row in self.rows.items() if row.has_weights}
        total = sum(parts.values())
        return {rank: part / total for rank, part in parts.items()}

    @property
    def step(self) -> int:
        return max(row.step for row in self.rows.values())

    @property
    def is_epoch_over(self) -> bool:
        return all(row.is_done for row in self.rows.values()) and not self.lacks_site

    @property
    def is_epoch_open(self) -> bool:
        """Ranks without data repeat an opening round that lacks a site."""
        must_repeat = self.lacks_site and any(row.is_opening for row in self.rows.values())
        return not must_repeat and not self.is_epoch_over

    def find_unequal_starts(self) -> dict[int, EpochAndStep]:
        """Returns where each rank begins the epoch, if they have resumed from different states."""
        starts = {
            rank: EpochAndStep(row.epoch, row.step) for rank, row in self.rows.items() if row.is_opening
        }
        return starts if len(set(starts.values())) > 1 else {}


def check_vector(vector: Tensor, numel: int) -> None:
    """Raises ValueError unless a peer's ``vector`` has this length."""
    if vector.shape != (numel,) or not vector.is_floating_point():
        raise ValueError(f"expected {numel} numbers, got {vector.dtype} of shape {tuple(vector.shape)}")
