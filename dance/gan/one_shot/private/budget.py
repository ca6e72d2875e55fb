"""Epsilon and delta of Gaussian noise, by a closed formula, and how several messages share them.

A sum to which one image adds a vector of norm 1 at most, sent with Gaussian noise of deviation s, is
(epsilon, delta)-differentially private exactly if

    Phi(1 / 2s - epsilon s) - e^epsilon Phi(-1 / 2s - epsilon s) <= delta    (Balle and Wang 2018, theorem 8)

Sums with s_1, s_2, ... are together as private as one with 1 / s^2 = 1 / s_1^2 + 1 / s_2^2 + ..., also where
later ones depend on what was sent (Dong, Roth and Su 2022; Smith and Thakurta 2022 for s_i that do).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

LEAST_EPSILON = 1e-3  # of a run; its noise stays far below _UPPER_BOUND
_BISECTION_STEPS = 200  # more than a float has bits
_UPPER_BOUND = 1e6  # above any epsilon and any deviation that a run takes


def delta_of(noise: float, epsilon: float) -> float:
    """Returns the least delta for which noise of this deviation gives this epsilon."""
    from scipy.special import log_ndtr, ndtr

    half_gap = 1 / (2 * noise)
    threshold = epsilon * noise
    return float(ndtr(half_gap - threshold) - math.exp(epsilon + log_ndtr(-half_gap - threshold)))


def noise_for(epsilon: float, delta: float) -> float:
    """Returns the least deviation of noise that gives (epsilon, delta)."""
    return _bisect(lambda noise: delta_of(noise, epsilon) <= delta, low=1e-3)


def epsilon_of(noise: float, delta: float) -> float:
    """Returns the least epsilon that noise of this deviation gives with this delta."""
    if delta_of(noise, 0.0) <= delta:
        return 0.0
    return _bisect(lambda epsilon: delta_of(noise, epsilon) <= delta, low=1e-9)


def compose(noises: Iterable[float]) -> float:
    """Returns the deviation of one message that is as private as several with these deviations."""
    return 1 / math.sqrt(sum(noise**-2 for noise in noises))


def _bisect(is_enough: Callable[[float], bool], low: float) -> float:
    """Returns the least value from `low` on for which a monotonic condition holds."""
    high = _UPPER_BOUND
    for _ in range(_BISECTION_STEPS):
        middle = math.sqrt(low * high)
        if is_enough(middle):
            high = middle
        else:
            low = middle
    return high
