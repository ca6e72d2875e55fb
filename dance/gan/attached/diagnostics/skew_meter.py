"""Measures how much the sites' data differ, and warns where the data parallel layout cannot cope with it."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from itertools import pairwise
from statistics import median

from torch import Tensor

from dance.batch_norm import find_layers_before_head
from dance.gan import skew
from dance.gan.attached.base.model_set import ModelSet

_MANY_SECTORS = 4  # from which MLPs stay above 1.25 times the distance of central training


class SkewMeter:
    """Measures the skew: how much each site keeps pulling the networks in a direction of its own.

    In some early rounds each rank writes a sketch, a short random projection of its change of ``weights``,
    into its row of ``table``. The caller averages the table over the ranks between `write_sketch` and
    `measure`. A row starts with a marker of 1, whose mean tells by how much the averaging has divided the
    row.
    """

    MAX_SKEW = 0.3  # benchmarks.generators.skew finds up to 0.2 for equal data, from 0.8 for separate classes
    WIDTH = 1 + skew.SIZE
    ROUNDS = range(5, 11)  # the first ones barely depend on the data

    def __init__(self, table: Tensor, rank: int, weights: Tensor) -> None:
        self.rounds = 0
        self.skew: float | None = None
        self._table = table
        self._rank = rank
        self._sketch_history: list[Tensor] = []
        self._sketcher: skew.Sketcher | None = skew.Sketcher(len(weights), seed=0, device=weights.device)

    def stop(self) -> None:
        """Ends the measurement without a result, because the first rounds of the run are over."""
        self.rounds = self.ROUNDS.stop

    def write_sketch(self, change: Tensor) -> None:
        """Fills this rank's row with the sketch of ``change`` and zeroes the others, in a measured round."""
        if self.rounds >= self.ROUNDS.stop:
            self._sketcher = None  # frees more memory than the weights take
        elif self.rounds in self.ROUNDS:
            if self._sketcher is None:  # an earlier checkpoint was loaded
                self._sketcher = skew.Sketcher(len(change), seed=0, device=change.device)
            self._table.zero_()
            self._table[self._rank, 0] = 1.0
            self._table[self._rank, 1:].copy_(self._sketcher(change))

    def measure(self, sites: Sequence[int]) -> float | None:
        """Reads the sketches of a round. Returns the skew once, when the measurement is complete."""
        is_measured_round = self.rounds in self.ROUNDS
        self.rounds += 1
        if not is_measured_round or len(sites) < 2:
            return None
        rows = self._table[list(sites)]
        markers = rows[:, :1]
        new_sketches = rows[:, 1:] / markers
        # Rounds with another number of sites cannot be compared with this one.
        self._sketch_history = [sketches for sketches in self._sketch_history if len(sketches) == len(sites)]
        self._sketch_history.append(new_sketches.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0))
        if self.rounds < self.ROUNDS.stop or len(self._sketch_history) < 2:
            return None
        # `skew.skew` measures how much of the sites' deviations from their mean recurs in the next round.
        self.skew = median(skew.skew(*round_pair) for round_pair in pairwise(self._sketch_history))
        return self.skew


def warn_about_skew(
    measured_skew: float,
    discriminators: ModelSet,
    *,
    num_sectors: int,
    has_plain_noise: bool,
    has_local_norm: bool,
) -> None:
    """Warns if the run will fall short of central training because its data differ."""
    reasons = []
    if has_plain_noise:
        reasons.append("each site pulls the generator its own way, unless its noise is from gan.randn")
    if num_sectors >= _MANY_SECTORS:
        reasons.append(f"the mean of {num_sectors} generators blurs their sectors")
    if has_local_norm:
        reasons.append("the generator's BatchNorm sees only one site's batch")
    elif any(
        layer.training for module in discriminators.modules for layer in find_layers_before_head(module)
    ):
        reasons.append("the BatchNorm1d before a head hides what sets a site's data apart")
    if reasons:
        warnings.warn(
            f"attach: the sites pull apart (skew {measured_skew:.2f}). If their data differ, expect worse "
            f"samples than from central training, because {', and '.join(reasons)}. Pass "
            'method="synchronous", which steps on the mean gradient of all sites, or layout="model-parallel"',
            stacklevel=5,
        )
