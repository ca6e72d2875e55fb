"""Robust linear regression of delivery times: seconds = intercept + bytes x slope.

Theil (1950) and Sen (1968) in the weighted form of Sievers (1978): the slope is the weighted median of the
slopes of all pairs, the intercept that of the residuals. It copes with:

- Scheduler stalls, which lengthen a few deliveries: medians ignore them.
- Noise that grows with the size: a pair has the weight |x - y| / sqrt(max(x, y)), between |x - y|, which
  suits constant noise, and |x - y| / max(x, y), which suits proportional noise; a residual has 1 / seconds.
- A token bucket, which sends the first bytes at line speed, so that small deliveries lie far below the line
  of large ones: these have more weight, the intercept may be negative, and no prediction is faster than the
  fastest delivery.
- Sizes that hardly differ: a delivery of 0 bytes with the latency known so far is added. With one size, or
  two or three deliveries, all other time is attributed to the rate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from statistics import median

import numpy as np
import numpy.typing as npt

_EFFICIENCY = 2.0  # variance of these medians, relative to that of least squares
_BURST_ERROR_RATIO = 0.7  # a negative intercept must reduce the errors by this factor
_MAX_LATENCY_SHARE = 0.5  # of the fastest delivery, for the latency known so far
_MEDIAN_TO_DEVIATION = 1.4826  # the standard deviation of normal errors, over their median magnitude
_PRIOR_NOISE = 0.15  # relative noise that is assumed before any delivery, ...
_PRIOR_COUNT = 4  # ... with the weight of this many
_NUM_FITTED = 2  # intercept and slope, each of which uses up one delivery

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class LinearTimeModel:
    """Seconds of a delivery as a line over its bytes, with ``slope_s`` seconds per byte.

    ``intercept_s`` is the latency; below 0 it is minus the time that the bytes of a burst would take.
    """

    intercept_s: float
    slope_s: float
    least_s: float
    """Seconds per byte of the fastest delivery."""

    def seconds(self, num_bytes: float) -> float:
        return max(self.intercept_s + num_bytes * self.slope_s, num_bytes * self.least_s)

    def slow_down(self, factor: float) -> LinearTimeModel:
        """Returns the model of a rate lower by ``factor``, with the same latency and burst."""
        has_burst = self.intercept_s < 0.0  # its bytes take longer at a lower rate; a latency does not
        return LinearTimeModel(
            intercept_s=self.intercept_s * factor if has_burst else self.intercept_s,
            slope_s=self.slope_s * factor,
            # The bound on speed only loosens: a higher rate may beat the fastest delivery so far.
            least_s=self.least_s * min(factor, 1.0),
        )


def fit(sizes: Sequence[int], times: Sequence[float], latency_s: float = 0.0) -> LinearTimeModel:
    """Fits deliveries of ``sizes`` bytes in ``times`` seconds, all above 0; ``latency_s`` is the prior."""
    times_per_byte = [seconds / num_bytes for num_bytes, seconds in zip(sizes, times, strict=True)]
    least_s = min(times_per_byte)
    latency_s = min(latency_s, _MAX_LATENCY_SHARE * min(times))
    if len(set(sizes)) == 1:
        slope = (median(times) - latency_s) / sizes[0]
        return LinearTimeModel(intercept_s=latency_s, slope_s=slope, least_s=least_s)
    # The prior is a delivery of 0 bytes.
    all_sizes = np.array((0, *sizes), dtype=np.float64)
    all_times = np.array((latency_s, *times))
    slope = _fit_slope(all_sizes, all_times)
    if slope <= 0.0:
        return LinearTimeModel(intercept_s=0.0, slope_s=median(times_per_byte), least_s=least_s)
    weights = 1.0 / all_times[1:]
    residuals = all_times - slope * all_sizes
    all_weights = np.concatenate(([weights.max()], weights))  # the prior counts like the fastest delivery
    intercept = _weighted_median(residuals, all_weights)
    line = LinearTimeModel(intercept_s=intercept, slope_s=slope, least_s=least_s)
    if intercept >= 0.0:
        return line
    # Assume a burst only if it explains much of the error of a line without it.
    line_without_burst = LinearTimeModel(intercept_s=0.0, slope_s=median(times_per_byte), least_s=least_s)
    if _sum_errors(sizes, times, line) < _BURST_ERROR_RATIO * _sum_errors(sizes, times, line_without_burst):
        return line
    return line_without_burst


def _sum_errors(sizes: Sequence[int], times: Sequence[float], line: LinearTimeModel) -> float:
    """Returns the errors |log(seconds / predicted)|, each up to 1, summed with the sizes as weights."""
    errors = _log_errors(sizes, times, line)
    return sum(min(error, 1.0) * size for size, error in zip(sizes, errors, strict=True))


def _log_errors(sizes: Sequence[int], times: Sequence[float], line: LinearTimeModel) -> list[float]:
    return [abs(math.log(seconds / line.seconds(size))) for size, seconds in zip(sizes, times, strict=True)]


def _fit_slope(sizes: Floats, times: Floats) -> float:
    """Returns the weighted median of the slopes between all pairs of deliveries."""
    first_indices, second_indices = _index_pairs(sizes.size)
    size_gaps = sizes.take(second_indices) - sizes.take(first_indices)
    roots = np.sqrt(sizes)
    weights = np.abs(size_gaps) / np.maximum(roots.take(first_indices), roots.take(second_indices))
    size_gaps[size_gaps == 0.0] = 1.0  # their weight is 0
    return _weighted_median((times.take(second_indices) - times.take(first_indices)) / size_gaps, weights)


@cache
def _index_pairs(size: int) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.intp]]:
    return np.triu_indices(size, k=1)


def _weighted_median(values: Floats, weights: Floats) -> float:
    order = values.argsort()
    cumulative_weights = weights.take(order).cumsum()
    middle = cumulative_weights.searchsorted(0.5 * cumulative_weights[-1])
    return float(values[order[middle]])


@dataclass(kw_only=True)
class Uncertainty:
    """Standard deviations of a fitted line."""

    delivery: float  # of one delivery, relative to its predicted seconds
    slope_s: float
    center_s: float  # of the line's seconds at ``center_bytes``, where it is most certain
    center_bytes: float


def estimate_uncertainty(sizes: Sequence[int], times: Sequence[float], line: LinearTimeModel) -> Uncertainty:
    """Returns the uncertainty of a fitted ``line`` by the formulas of least squares, with robust noise."""
    count = len(sizes)
    noise = _MEDIAN_TO_DEVIATION * median(_log_errors(sizes, times, line))
    variance = (count * noise**2 + _PRIOR_COUNT * _PRIOR_NOISE**2) / (count + _PRIOR_COUNT - _NUM_FITTED)

    predictions_s = [line.seconds(size) for size in sizes]
    weights = [1.0 / (seconds * seconds) for seconds in predictions_s]
    # Include the delivery of 0 bytes, whose weight grows with the number of deliveries.
    origin_weight = math.sqrt(count) * max(weights)
    total_weight = sum(weights) + origin_weight
    center = sum(weight * size for weight, size in zip(weights, sizes, strict=True)) / total_weight
    spread = sum(weight * (size - center) ** 2 for weight, size in zip(weights, sizes, strict=True))
    spread += origin_weight * center * center

    fit_variance = _EFFICIENCY * variance
    return Uncertainty(
        delivery=math.sqrt(variance),
        slope_s=math.sqrt(fit_variance / spread),
        center_s=math.sqrt(fit_variance / total_weight),
        center_bytes=center,
    )
