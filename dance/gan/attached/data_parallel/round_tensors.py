"""The tensors that the data parallel layout averages over all ranks in one round.

`LocalSGD` averages the parameters and buffers of a module. It gets `RoundTensors` in place of the networks.
Beside the weights, that module has a table with one `Row` per rank, in which the rank reports its progress.
So all that the ranks must agree on arrives with the round or not at all, and a returning rank gets it too.

A rank fills its own row and leaves the others zero, so the mean of the tables has all rows, each divided by
the number of ranks. Every row includes a marker of 1, whose mean tells that divisor.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from dance.batch_norm import AllSitesNorm
from dance.gan.attached.base import weights
from dance.gan.attached.data_parallel.frozen_spans import FrozenSpans
from dance.gan.attached.data_parallel.summary_table import SummaryTable
from dance.gan.attached.data_parallel.untrained import UntrainedParameters
from dance.gan.attached.data_parallel.weight_parts import WeightParts
from dance.gan.attached.diagnostics.skew_meter import SkewMeter

# A number is stored as two digits in this base, which are small enough to survive a mean in float32.
_BASE = 4096
_DIGITS = 2
# A row of the table is a header of two values, and then the digits of each field of `Row`.
_HEADER = 0
_FIRST_FIELD = 1
_FIELDS = 7  # the flags share one; stored states fix this number
_SITE_WEIGHT = 0  # in the header: the weight of the row's site, which every sender fills in
_MARKER = 1  # in the header: 1 in the sender's own row
_SAVED_TABLES = ("statistics", "rows", "sketches", "paces", "is_moving")


@dataclass(frozen=True, kw_only=True)
class Row:
    """The progress that a rank reports to the others in a round."""

    epoch: int
    step: int
    until_step: int  # the epoch lasts at least up to this step
    is_done: bool  # whether the rank needs no more batches in this epoch
    weight: float  # 0 at a rank without data
    seed: int = 0  # in an epoch's first round the result of `tell_seed`
    wait_ms: int = 0  # in its later rounds the rank's total wait
    is_halved: bool  # as in `Sectors`: whether the noise is divided into halves
    uses_sectors: bool  # so that a rank without data knows the method too


def list_sites(rows: Mapping[int, Row]) -> list[int]:
    """Returns the ranks that have data."""
    return [rank for rank, row in rows.items() if row.weight != 0]


class RoundTensors(nn.Module):
    """The module that `LocalSGD` averages. Weights and statistics stay on a GPU; the tables do not.

    Attributes:
        vector: The trained parameters of all networks. Its ``parts`` are the parameters of this module.
        statistics: Their floating-point buffers, such as the running means of BatchNorm, as one vector.
        rows: The table of each rank's `Row`.
        sketches: The table in which `SkewMeter` compares the directions of the sites' updates.
        summaries: The table for the layers of BatchNorm that see all sites.
        untrained: The parameters that no optimizer has.
        paces: The batches that each rank trains on per counted step, if ranks train on while a round waits.
    """

    statistics: Tensor
    rows: Tensor
    sketches: Tensor
    paces: Tensor

    def __init__(
        self,
        parameters: list[Tensor],
        statistics: list[Tensor],
        constants: list[Tensor],
        world_size: int,
        *,
        has_paces: bool,
        norm: AllSitesNorm,
        untrained: UntrainedParameters,
    ) -> None:
        super().__init__()
        self.vector = weights.flatten(parameters)
        sizes = [parameter.numel() for parameter in parameters]
        self.parts = WeightParts(self, self.vector, sizes)
        self.frozen = FrozenSpans(self, sizes)
        self.register_buffer("statistics", weights.flatten(statistics, self.vector.device))
        row_length = _FIRST_FIELD + _FIELDS
        self.register_buffer("rows", self.vector.new_zeros(world_size, row_length, _DIGITS, device="cpu"))
        self.register_buffer("sketches", self.vector.new_zeros(world_size, SkewMeter.WIDTH, device="cpu"))
        self.summaries = SummaryTable(norm)
        self.untrained = untrained
        for index, constant in enumerate(constants):  # `LocalSGD` copies these from rank 0, once
            self.register_buffer(f"constant_{index}", constant.detach().cpu(), persistent=False)
        if has_paces:
            self.register_buffer("paces", self.rows.new_zeros(world_size))

    def save(self) -> dict[str, Tensor]:
        """Returns the weights and this module's own tables."""
        tables = {name: table for name, table in self.named_buffers(recurse=False) if name in _SAVED_TABLES}
        return {"weights": self.vector, **tables}

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Loads a result of `save`, whose tables may differ with ``extra_steps`` and with the version."""
        self.vector.copy_(state["weights"])
        self.load_state_dict({name: state[name] for name in _SAVED_TABLES if name in state}, strict=False)

    def copy_constants_to(self, constants: list[Tensor]) -> None:
        """Gives the ``constants`` of the constructor, such as integer buffers, the values of rank 0."""
        for index, constant in enumerate(constants):
            constant.data.copy_(self.get_buffer(f"constant_{index}"))

    def write_row(self, rank: int, row: Row, site_weights: Mapping[int, float]) -> None:
        """Enters the ``row`` of this ``rank``, and the weights of all sites it knows, into a zeroed table."""
        digits = [divmod(number, _BASE) for number in _list_numbers(row)]
        self.rows[rank, _FIRST_FIELD:] = torch.tensor(digits, dtype=self.rows.dtype, device="cpu")
        self.rows[rank, _HEADER, _MARKER] = 1.0
        for site, weight in site_weights.items():
            self.rows[site, _HEADER, _SITE_WEIGHT] = weight

    def read_rows(self) -> dict[int, Row]:
        """Returns the rows of all ranks that sent one in the last round."""
        rows = {}
        for rank, mean_row in enumerate(self.rows.double()):
            marker = mean_row[_HEADER, _MARKER]
            if marker != 0:
                rows[rank] = _decode_row(mean_row[_FIRST_FIELD:] / marker)
        return rows

    def read_sender_fraction(self) -> Tensor:
        """Returns the fraction of the ranks that sent a row in the last round, as a scalar.

        Each sender's marker is 1 / ranks after the mean. A rank that is just joining sends only zeros.
        """
        return self.rows[:, _HEADER, _MARKER].sum()

    def read_site_weights(self) -> dict[int, float]:
        """Returns the weights that the senders of the last round knew, including those of lost sites."""
        # The mean includes the zeros of ranks that sent no row; the division takes them out again.
        site_weights = self.rows[:, _HEADER, _SITE_WEIGHT] / self.read_sender_fraction()
        return dict(enumerate(site_weights.tolist()))


def _list_numbers(row: Row) -> list[float]:
    flags = 4 * row.uses_sectors + 2 * row.is_halved + row.is_done
    progress = [row.epoch, row.step, row.until_step, flags]
    return [*progress, row.seed, row.weight, row.wait_ms]


def _decode_row(digits: Tensor) -> Row:
    """Returns the row whose fields have these pairs of digits. Rounding removes the error of the mean."""
    numbers = [round(high_digit) * _BASE + low_digit for high_digit, low_digit in digits.tolist()]
    epoch, step, until_step, flags, seed, weight, wait_ms = numbers
    uses_sectors, other_flags = divmod(round(flags), 4)
    is_halved, is_done = divmod(other_flags, 2)
    return Row(
        epoch=round(epoch),
        step=round(step),
        until_step=round(until_step),
        is_done=bool(is_done),
        is_halved=bool(is_halved),
        uses_sectors=bool(uses_sectors),
        seed=round(seed),
        weight=weight,
        wait_ms=round(wait_ms),
    )
