"""Measures the skew between workers' vectors by count sketches.

A count sketch sums the vector's elements, each with a random sign, into `SIZE` random buckets. It is linear
and preserves squared norms in expectation: E |sketch(x)|^2 = |x|^2, with a relative standard deviation of at
most sqrt(2 / SIZE), 4 % (Charikar, Chen, Farach-Colton 2002). The packets of a coarse codec cannot replace
it, as their rounding errors look like differences.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.nn import functional

SIZE = 1024


class Sketcher:
    """Sketches of vectors of `numel` elements on `device`, with buckets and signs that follow from `seed`."""

    def __init__(self, numel: int, seed: int, device: torch.device | str = "cpu") -> None:
        generator = torch.Generator().manual_seed(seed >> 1)
        order = torch.randperm(numel, generator=generator, device="cpu")
        signs = torch.randint(0, 2, (numel,), generator=generator, dtype=torch.int8, device="cpu")
        index_dtype = torch.int32 if numel <= torch.iinfo(torch.int32).max else torch.int64
        self._order = order.to(device, index_dtype)
        self._signs = signs.bool().to(device)

    def __call__(self, vector: Tensor) -> Tensor:
        """Returns the sketch, (SIZE,) float32, of a float32 vector (numel,)."""
        terms = torch.where(self._signs, vector, -vector).index_select(0, self._order)
        padding = -len(terms) % SIZE
        return functional.pad(terms, (0, padding)).view(-1, SIZE).sum(0)


def skew(old_sketches: Tensor, new_sketches: Tensor) -> float:
    """Returns the squared norm of workers' persistent differences, relative to that of their shared part.

    The arguments are the sketches (N, SIZE) of two exchanges, with equal seeds and the same order of workers.
    With x_i = shared + deviation_i, all orthogonal, the result is the mean of <old deviation_i, new
    deviation_i> divided by the geometric mean of both |shared|^2.

    Skewed data moves a worker the same way at every exchange; noise of minibatches differs each time and
    cancels out. So the result is about 0 for equal data and does not depend on the number of workers. It is
    infinite if nothing is shared.
    """
    num_workers = len(new_sketches)
    if num_workers < 2:
        return 0.0
    old_sketches = old_sketches.double()
    new_sketches = new_sketches.double()
    old_deviations = old_sketches - old_sketches.mean(0)
    new_deviations = new_sketches - new_sketches.mean(0)
    covariance = float((old_deviations * new_deviations).sum()) / (num_workers - 1)
    old_energy = _estimate_shared_energy(old_sketches, old_deviations)
    new_energy = _estimate_shared_energy(new_sketches, new_deviations)
    shared_energy = math.sqrt(old_energy * new_energy)
    if covariance == 0:
        return 0.0
    if shared_energy == 0:
        return math.copysign(math.inf, covariance)
    return covariance / shared_energy


def _estimate_shared_energy(sketches: Tensor, deviations: Tensor) -> float:
    """Returns the squared norm of the shared part: that of the mean, less the bias from the deviations."""
    num_workers = len(sketches)
    bias = deviations.square().sum() / (num_workers * (num_workers - 1))
    energy = sketches.mean(0).square().sum() - bias
    return max(0.0, float(energy))
