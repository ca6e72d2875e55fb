"""Changes in the level of a series: sudden ones (`ChangeDetector`) and slow ones (`drift`).

`ChangeDetector` is Bayesian online change-point detection (Adams and MacKay 2007, arXiv:0710.3742) with one
addition: an observation may be an outlier, which has no influence on any level. An outlier is twelve times as
likely as a new level, so that it takes two observations to declare a change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

# One change in 250 observations, as in Oboe (Akhtar et al., SIGCOMM 2018).
_HAZARD = 1.0 / 250.0
_OUTLIERS = 0.05  # share of outliers among observations: stalls of the scheduler, losses
# Density of an outlier and of a new level: uniform over ten units, a factor of 150 either way in logarithms.
_WIDE = 0.1
# Prior of a level's noise: inverse gamma of shape 2 around a deviation of 0.15 (a Student t of 4 degrees).
_SHAPE = 2.0
_SCALE = _SHAPE * 0.15**2
_SURE = 0.9  # probability at which a change is declared
_MOST = 40  # most hypotheses; beyond this the less likely half is dropped

_GAINS = (0.2, 0.5)  # of the exponential smoothing
_FEW = 4  # least number of values for a drift
_BETTER = 0.95  # smoothing must reduce the errors by this factor, so that noise is not mistaken for drift
_MOST_ERROR = 0.3  # errors are clipped to this, which limits the effect of outliers


class ChangeDetector:
    """Finds how many of the latest observations belong to the present level of a series.

    Each hypothesis is a run: the level began ``length`` observations ago. It carries the sufficient
    statistics of a normal level of unknown mean and deviation, so its next observation follows a Student t,
    mixed with 5 % of outliers. An observation is weighted by the probability that it is not an outlier.
    """

    def __init__(self) -> None:
        # Rows: length, probability, weight (number of observations without outliers), mean, squared
        # differences.
        self._runs: npt.NDArray[np.float64] = np.zeros((5, 0))
        self.length = 0
        """Length of the present level, in observations."""

    def observe(self, value: float) -> int:
        """Adds the next value and returns the length of the present level, this observation included.

        If that is not one more than before, the level has changed, that many observations ago. Values should
        be logarithms, or have a noise of about 0.15 and changes of at most ten.
        """
        length, probability, weight, mean, squares = self._runs
        shape = _SHAPE - 0.5 + 0.5 * weight
        spread = (2.0 * _SCALE + squares) * (1.0 + 1.0 / weight)  # 2 * shape * (scale of the t)^2
        difference = value - mean
        # Gamma(a + 1/2) / Gamma(a) is sqrt(a - 1/4 + 1/(32 a)), with an error below 2e-4 for a >= 2.
        density = np.sqrt((shape - 0.25 + 0.03125 / shape) / (np.pi * spread))
        density *= np.exp(-(shape + 0.5) * np.log1p(difference * difference / spread))
        density *= 1.0 - _OUTLIERS
        mixed = density + _OUTLIERS * _WIDE
        counts = density / mixed
        runs = np.empty((5, length.size + 1))
        runs[0, :-1] = length + 1.0
        runs[1, :-1] = probability * mixed * (1.0 - _HAZARD)
        runs[2, :-1] = weight + counts
        step = difference * counts / runs[2, :-1]
        runs[3, :-1] = mean + step
        runs[4, :-1] = squares + step * weight * difference
        runs[:, -1] = (1.0, _HAZARD * _WIDE if length.size else 1.0, 1.0, value, 0.0)
        runs[1] /= runs[1].sum()
        self._runs = runs
        self.length += 1
        self._decide()
        return self.length

    def _decide(self) -> None:
        """Declares a change if a newer run is almost certainly the present level."""
        length, probability = self._runs[0], self._runs[1]
        if probability[0] < 1.0 - _SURE:  # the first and longest run is the present level
            self.length = int(length[1 + probability[1:].argmax()])
            self._keep(length <= self.length)
        elif length.size > _MOST:
            likely = probability >= np.partition(probability, -_MOST // 2)[-_MOST // 2]
            likely[0] = True
            self._keep(likely)

    def _keep(self, which: npt.NDArray[np.bool_]) -> None:
        self._runs = self._runs[:, which]
        self._runs[1] /= self._runs[1].sum()

    def state_dict(self) -> dict[str, Any]:
        return {"runs": self._runs.tolist(), "length": self.length}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._runs = np.array(state["runs"], dtype=np.float64).reshape(5, -1)
        self.length = int(state["length"])


def drift(values: Sequence[float]) -> float:
    """Returns the present level of ``values``, whose mean is about 0; 0 if they do not drift.

    It is the last level of the exponential smoothing with the smallest sum of one-step prediction errors,
    each clipped to 0.3, provided that smoothing predicts better than the constant 0.
    """
    if len(values) < _FEW:
        return 0.0
    least, now = _BETTER * _errors(values, 0.0)[0], 0.0
    for gain in _GAINS:
        errors, level = _errors(values, gain)
        if errors < least:
            least, now = errors, level
    return now


def _errors(values: Sequence[float], gain: float) -> tuple[float, float]:
    """Returns the sum of the absolute errors of a smoothing, and its last level."""
    errors = level = 0.0
    for value in values:
        error = value - level
        if error > _MOST_ERROR:  # comparisons are several times as fast as min and max
            error = _MOST_ERROR
        elif error < -_MOST_ERROR:
            error = -_MOST_ERROR
        errors += error if error > 0.0 else -error
        level += gain * error
    return errors, level
