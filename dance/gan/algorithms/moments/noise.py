"""Noise that nobody can compute again, and the rounding of sums before they leave a node."""

from __future__ import annotations

import os
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

# Returns so many standard normal numbers, float64. Tests pass their own.
Draw = Callable[[int], Tensor]


def from_system(count: int) -> Tensor:
    """Draws standard normal numbers (count,), float64, from the operating system's randomness.

    Each takes 128 random bits, so tails reach 13 deviations. No seed is involved: with a guessed seed the
    noise could be subtracted, and torch's generator on the CPU has only 2^32 of them.
    """
    high, bits = np.frombuffer(os.urandom(16 * count), np.uint64).reshape(2, count)
    below_half = (high + ((bits >> np.uint64(1)) + 0.5) * 2.0**-63) * 2.0**-65
    sign = 1.0 - 2.0 * (bits & np.uint64(1)).astype(np.float64)
    found: Tensor = torch.special.ndtri(torch.from_numpy(below_half)) * torch.from_numpy(sign)
    return found


def released(sums: Tensor, noise: float, draw: Draw, steps: int = 1) -> Tensor:
    """Returns sums with noise of this deviation, in steps of it, as whole numbers, float32.

    sums: float64, to which one image adds a vector of norm 1 at most. Rounding takes away the last digits of
    floats, which can tell a sum in spite of its noise (Mironov 2012), and adds 4 % to the noise,
    or 1 % in two steps.
    """
    noisy = sums / noise + draw(sums.numel()).view(sums.shape)
    return (noisy * steps).round().float()
