"""Persistent differences between workers' vectors, measured by short sketches.

A sketch sums the vector's elements, each with a random sign, into `SIZE` random buckets. It is linear and
preserves squared norms in expectation: E |sketch(x)|^2 = |x|^2, with a relative standard deviation of at most
sqrt(2 / SIZE), 4 % (Charikar, Chen, Farach-Colton 2002). The packets of a coarse codec cannot replace it, as
their rounding errors look like differences.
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
        self._order = order.to(device, torch.int32 if numel < 1 << 31 else torch.int64)
        self._signs = signs.bool().to(device)

    def __call__(self, vector: Tensor) -> Tensor:
        """Returns the sketch, (SIZE,) float32, of a float32 vector (numel,)."""
        signed = torch.where(self._signs, vector, -vector).index_select(0, self._order)
        return functional.pad(signed, (0, -len(signed) % SIZE)).view(-1, SIZE).sum(0)


def skew(before: Tensor, now: Tensor) -> float:
    """Returns the squared norm of workers' persistent differences, relative to that of their shared part.

    before, now: sketches (N, SIZE) with equal seeds, in the same order of workers. With x_i = shared + own_i,
    all orthogonal, it is the mean of <own_i before, own_i now> over the geometric mean of both |shared|^2.
    Skewed data moves a worker the same way at every exchange; noise of minibatches differs each time and
    cancels out. So the result is about 0 for equal data and does not depend on the number of workers. It is
    infinite if nothing is shared.
    """
    count = len(now)
    if count < 2:  # one worker alone always agrees with itself
        return 0.0
    before, now = before.double(), now.double()
    own_before, own_now = before - before.mean(0), now - now.mean(0)
    lasting = float((own_before * own_now).sum()) / (count - 1)
    shared = math.sqrt(_shared(before, own_before) * _shared(now, own_now))
    if lasting == 0:
        return 0.0
    return lasting / shared if shared else math.copysign(math.inf, lasting)


def _shared(vectors: Tensor, own: Tensor) -> float:
    """Returns the squared norm of the shared part: that of the mean, less the bias from individual parts."""
    count = len(vectors)
    energy = vectors.mean(0).square().sum() - own.square().sum() / (count * (count - 1))
    return max(0.0, float(energy))
