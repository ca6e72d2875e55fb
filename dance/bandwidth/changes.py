"""Changes in the level of a series: sudden ones (`ChangeDetector`) and slow ones (`drift`).

`ChangeDetector` is Bayesian online change-point detection (Adams and MacKay 2007, arXiv:0710.3742) with one
addition: an observation may be an outlier, which has no influence on any level. An outlier is twelve times as
likely as a new level, so that it takes two observations to declare a change.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

import numpy as np
import numpy.typing as npt

# One change in 250 observations, as in Oboe (Akhtar et al., SIGCOMM 2018).
_HAZARD = 1.0 / 250.0
_OUTLIERS = 0.05  # share of outliers among observations: stalls of the scheduler, losses
# Density of an outlier and of a new level: uniform over ten units, a factor of 150 either way in logarithms.
_UNIFORM_DENSITY = 0.1
# Prior of a level's noise: inverse gamma of shape 2 around a deviation of 0.15 (a Student t of 4 degrees).
_SHAPE = 2.0
_SCALE = _SHAPE * 0.15**2
_CHANGE_PROBABILITY = 0.9  # probability at which a change is declared
_MAX_RUNS = 40  # most hypotheses; beyond this the less likely half is dropped

# Rows of the table of runs. A weight counts observations without outliers; squares are those around the mean.
_ROWS = 5
_LENGTH, _PROBABILITY, _WEIGHT, _MEAN, _SQUARES = range(_ROWS)

Floats = npt.NDArray[np.float64]

_GAINS = (0.2, 0.5)  # of the exponential smoothing
_MIN_VALUES = 4  # least number of values for a drift
_MAX_ERROR_RATIO = 0.95  # of smoothing to no smoothing, so that noise is not mistaken for drift
_MAX_ERROR = 0.3  # errors are clipped to this, which limits the effect of outliers


class DetectorSnapshot(TypedDict):
    """The entries of `ChangeDetector.state_dict`."""

    runs: list[list[float]]
    length: int


class ChangeDetector:
    """Finds how many of the latest observations belong to the present level of a series.

    Each hypothesis is a run: the level began ``length`` observations ago. It carries the sufficient
    statistics of a normal level of unknown mean and deviation, so its next observation follows a Student t,
    mixed with 5 % of outliers. An observation is weighted by the probability that it is not an outlier.
    """

    def __init__(self) -> None:
        self._runs: npt.NDArray[np.float64] = np.zeros((_ROWS, 0))  # one column per run, longest first
        self.length = 0
        """Length of the present level, in observations."""

    def observe(self, value: float) -> int:
        """Adds the next value and returns the length of the present level, this observation included.

        If that is not one more than before, the level has changed, that many observations ago. Values should
        be logarithms, or have a noise of about 0.15 and changes of at most ten.
        """
        length, probability, weight, mean, squares = self._runs
        difference = value - mean
        density = _compute_student_density(difference, weight, squares)
        density *= 1.0 - _OUTLIERS
        likelihood = density + _OUTLIERS * _UNIFORM_DENSITY
        inlier_probability = density / likelihood

        # Each run grows by this observation, and a new one begins with it.
        runs = np.empty((_ROWS, length.size + 1))
        runs[_LENGTH, :-1] = length + 1.0
        runs[_PROBABILITY, :-1] = probability * likelihood * (1.0 - _HAZARD)
        runs[_WEIGHT, :-1] = weight + inlier_probability
        step = difference * inlier_probability / runs[_WEIGHT, :-1]  # Welford's update, with weights
        runs[_MEAN, :-1] = mean + step
        runs[_SQUARES, :-1] = squares + step * weight * difference
        new_probability = _HAZARD * _UNIFORM_DENSITY if length.size else 1.0
        runs[:, -1] = (1.0, new_probability, 1.0, value, 0.0)  # length, probability, weight, mean, squares
        runs[_PROBABILITY] /= runs[_PROBABILITY].sum()
        self._runs = runs
        self.length += 1
        self._prune_runs()
        return self.length

    def _prune_runs(self) -> None:
        """Declares a change if a newer run is almost surely the present level, or drops unlikely runs."""
        length = self._runs[_LENGTH]
        probability = self._runs[_PROBABILITY]
        if probability[0] < 1.0 - _CHANGE_PROBABILITY:  # the first and longest run is the present level
            likeliest_new_run = 1 + probability[1:].argmax()
            self.length = int(length[likeliest_new_run])
            self._keep_runs(length <= self.length)
        elif length.size > _MAX_RUNS:
            num_survivors = _MAX_RUNS // 2
            min_probability = np.partition(probability, -num_survivors)[-num_survivors]
            is_likely = probability >= min_probability
            is_likely[0] = True  # the present level always stays
            self._keep_runs(is_likely)

    def _keep_runs(self, mask: npt.NDArray[np.bool_]) -> None:
        self._runs = self._runs[:, mask]
        self._runs[_PROBABILITY] /= self._runs[_PROBABILITY].sum()

    def state_dict(self) -> DetectorSnapshot:
        return {"runs": self._runs.tolist(), "length": self.length}

    def load_state_dict(self, state: DetectorSnapshot) -> None:
        self._runs = np.array(state["runs"], dtype=np.float64).reshape(_ROWS, -1)
        self.length = int(state["length"])


def _compute_student_density(difference: Floats, weight: Floats, squares: Floats) -> Floats:
    """Returns for each run the density of a next value that is ``difference`` away from its mean."""
    shape = _SHAPE - 0.5 + 0.5 * weight  # half the degrees of freedom
    spread = (2.0 * _SCALE + squares) * (1.0 + 1.0 / weight)  # 2 * shape * (scale of the t)^2
    # Gamma(a + 1/2) / Gamma(a) is sqrt(a - 1/4 + 1/(32 a)), with an error below 2e-4 for a >= 2.
    density: Floats = np.sqrt((shape - 0.25 + 0.03125 / shape) / (np.pi * spread))
    density *= np.exp(-(shape + 0.5) * np.log1p(difference * difference / spread))
    return density


def drift(values: Sequence[float]) -> float:
    """Returns the present level of ``values``, whose mean is about 0; 0 if they do not drift.

    It is the last level of the exponential smoothing with the smallest sum of one-step prediction errors,
    each clipped to 0.3, provided that smoothing predicts better than the constant 0.
    """
    if len(values) < _MIN_VALUES:
        return 0.0
    constant_error, _ = _smooth(values, gain=0.0)
    best_error = _MAX_ERROR_RATIO * constant_error
    best_level = 0.0
    for gain in _GAINS:
        error, level = _smooth(values, gain)
        if error < best_error:
            best_error = error
            best_level = level
    return best_level


def _smooth(values: Sequence[float], gain: float) -> tuple[float, float]:
    """Returns the sum of the absolute errors of a smoothing, and its last level."""
    total_error = 0.0
    level = 0.0
    for value in values:
        error = value - level
        if error > _MAX_ERROR:  # comparisons are several times as fast as min and max
            error = _MAX_ERROR
        elif error < -_MAX_ERROR:
            error = -_MAX_ERROR
        total_error += error if error > 0.0 else -error
        level += gain * error
    return total_error, level
