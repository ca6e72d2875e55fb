"""Measures how much the sites' data differ, and warns where the data parallel layout cannot cope with it."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from itertools import pairwise
from statistics import median

import torch
from torch import Tensor

from dance.batch_norm import find_layers_before_head
from dance.gan import skew
from dance.gan.attached.base.model_set import ModelSet

_MANY_SECTORS = 4  # from which MLPs stay above 1.25 times the distance of central training


class SkewMeter:
    """Measures the skew: how much each site keeps pulling the networks in a direction of its own.

    In some early rounds each site sends a sketch, a short random projection of the change of its weights.
    """

    MAX_SKEW = 0.3  # benchmarks.generators.skew finds up to 0.2 for equal data, from 0.8 for separate classes
    ROUNDS = range(5, 11)  # the first ones barely depend on the data

    def __init__(self) -> None:
        self.rounds = 0
        self.skew: float | None = None
        self._sketch_history: list[Tensor] = []
        self._sketcher: skew.Sketcher | None = None

    def stop(self) -> None:
        """Ends the measurement without a result, because the first rounds of the run are over."""
        self.rounds = self.ROUNDS.stop

    def make_sketches(self, change: Tensor) -> list[Tensor]:
        """Returns this site's sketch, if the round is measured."""
        if self.rounds not in self.ROUNDS:
            self._sketcher = None  # frees more memory than the weights take
            return []
        if self._sketcher is None:
            self._sketcher = skew.Sketcher(len(change), seed=0, device=change.device)
        return [self._sketcher(change).cpu()]

    def measure(self, new_sketches: Sequence[Tensor]) -> float | None:
        """Takes the sketches of a round. Returns the skew once, when the measurement is complete."""
        is_measured_round = self.rounds in self.ROUNDS
        self.rounds += 1
        if not is_measured_round or len(new_sketches) < 2:
            return None
        table = torch.stack(list(new_sketches))
        # Rounds with another number of sites cannot be compared with this one.
        self._sketch_history = [sketches for sketches in self._sketch_history if len(sketches) == len(table)]
        self._sketch_history.append(table.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0))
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
