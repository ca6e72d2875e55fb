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
_BURST = 0.7  # a negative intercept must reduce the errors by this factor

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

    def slower(self, factor: float) -> LinearTimeModel:
        """Returns the model of a rate lower by ``factor``, with the same latency and burst."""
        return LinearTimeModel(
            intercept_s=self.intercept_s * (factor if self.intercept_s < 0.0 else 1.0),
            slope_s=self.slope_s * factor,
            least_s=self.least_s * min(factor, 1.0),
        )


def fit(sizes: Sequence[int], times: Sequence[float], latency_s: float = 0.0) -> LinearTimeModel:
    """Fits deliveries of ``sizes`` bytes in ``times`` seconds, all above 0; ``latency_s`` is the prior."""
    ratios = [seconds / num_bytes for num_bytes, seconds in zip(sizes, times, strict=True)]
    least_s = min(ratios)
    latency_s = min(latency_s, 0.5 * min(times))
    if len(set(sizes)) == 1:
        slope = (median(times) - latency_s) / sizes[0]
        return LinearTimeModel(intercept_s=latency_s, slope_s=slope, least_s=least_s)
    x, t = np.array((0, *sizes), dtype=np.float64), np.array((latency_s, *times))
    slope = _slope(x, t)
    if slope <= 0.0:
        return LinearTimeModel(intercept_s=0.0, slope_s=median(ratios), least_s=least_s)
    weights = 1.0 / t[1:]
    residuals = t - slope * x
    intercept = _weighted_median(residuals, np.concatenate(((weights.max(),), weights)))
    line = LinearTimeModel(intercept_s=intercept, slope_s=slope, least_s=least_s)
    if intercept >= 0.0:
        return line
    # Assume a burst only if it explains much of the error of a line without it.
    plain = LinearTimeModel(intercept_s=0.0, slope_s=median(ratios), least_s=least_s)
    return line if _missed(sizes, times, line) < _BURST * _missed(sizes, times, plain) else plain


def _missed(sizes: Sequence[int], times: Sequence[float], line: LinearTimeModel) -> float:
    """Returns the errors |log(seconds / predicted)|, each up to 1, summed with the sizes as weights."""
    misses = _misses(sizes, times, line)
    return sum(min(miss, 1.0) * x for x, miss in zip(sizes, misses, strict=True))


def _misses(sizes: Sequence[int], times: Sequence[float], line: LinearTimeModel) -> list[float]:
    return [abs(math.log(t / line.seconds(x))) for x, t in zip(sizes, times, strict=True)]


def _slope(x: Floats, t: Floats) -> float:
    first, second = _pairs(x.size)
    across = x.take(second) - x.take(first)
    roots = np.sqrt(x)
    weights = np.abs(across) / np.maximum(roots.take(first), roots.take(second))
    across[across == 0.0] = 1.0  # their weight is 0
    return _weighted_median((t.take(second) - t.take(first)) / across, weights)


@cache
def _pairs(size: int) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.intp]]:
    return np.triu_indices(size, k=1)


def _weighted_median(values: Floats, weights: Floats) -> float:
    order = values.argsort()
    total = weights.take(order).cumsum()
    return float(values[order[total.searchsorted(0.5 * total[-1])]])


def deviations(
    sizes: Sequence[int], times: Sequence[float], line: LinearTimeModel
) -> tuple[float, float, float, float]:
    """Returns the uncertainty of a fitted ``line`` by the formulas of least squares, with robust noise.

    Standard deviations: of one delivery, relative to its predicted seconds, and of the line's slope. Then the
    size in bytes at which the line is most certain, and the standard deviation of its seconds there.
    """
    expected = [line.seconds(num_bytes) for num_bytes in sizes]
    misses = _misses(sizes, times, line)
    # The prior is a noise of 15 %, with the weight of four deliveries; the fit used up two.
    variance = (len(misses) * (1.4826 * median(misses)) ** 2 + 4 * 0.15**2) / (len(misses) + 2)
    # Include the delivery of 0 bytes, whose weight grows with the number of deliveries.
    weights = [1.0 / (p * p) for p in expected]
    total = sum(weights)
    root = math.sqrt(len(weights)) * max(weights)
    center = sum(w * x for w, x in zip(weights, sizes, strict=True)) / (total + root)
    across = sum(w * (x - center) ** 2 for w, x in zip(weights, sizes, strict=True)) + root * center * center
    of_medians = _EFFICIENCY * variance
    return math.sqrt(variance), math.sqrt(of_medians / across), center, math.sqrt(of_medians / (total + root))
