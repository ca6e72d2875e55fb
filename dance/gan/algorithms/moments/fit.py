"""From noisy sums to a Gaussian mixture, along the stages in stages.py; its components are called parts.

The noise is known, so estimates shrink towards pooled ones by as much as it explains (James and Stein 1961):
a part's covariance towards that of its class, and this towards that of all images.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from dance.gan.algorithms.moments.generator import Fitted
from dance.gan.algorithms.moments.stages import MOST_PARTS, Sizes
from dance.gan.algorithms.moments.sums import Means, Spreads
from dance.gan.models.gaussians import k_means

# Images of a class, in units of their noise, that justify one more component.
_IMAGES_OF_A_PART = 400
_MOST_DIRECTIONS = 60
# A count below so many standard deviations of its noise is not significant.
_CLEAR = 3.0
_DRAWS = 1500  # samples per class from which k-means finds the initial centres
_CLEAR_PART = 5.0  # as _CLEAR, for a component
# The clipping radius, in units of the images' root mean square distance.
_WIDE = 1.2
# Noise grows with the radius: where a class has fewer images than this, in units of their noise, less is lost
# by clipping more of them.
_FEW, _NARROW = 200.0, 0.8
# Each direction is scaled by this power of its variance. Noise is equal in all, and grows with the square of
# the radius, so this one makes the sum of squared errors in a covariance least.
_SCALE = -0.25
# Sizes of the bands that shrink together: frequencies, directions of a mean, and of a covariance.
_BAND, _MEAN_BAND, _SPREAD_BAND = 14, 10, 6


@dataclass(frozen=True, kw_only=True)
class Start:
    """Estimates from the first sums: image counts of the c classes, and their means, (c, frequencies).

    held: which nodes' sums of a class are used, (n, c). unclear: classes whose counts are not significant.
    """

    counts: Tensor
    means: Tensor
    radius: float
    wide: float
    """The radius in units of the root mean square distance."""
    held: Tensor
    sizes: Sizes
    unclear: tuple[int, ...]


def holders(counts: Tensor, noise: float) -> Tensor:
    """Returns which nodes' sums of a class to add up, (n, c), for the best signal-to-noise ratio.

    counts: noisy numbers of images, (n, c). Counts that are significant on their own are always included.
    """
    ordered, order = counts.sort(0, descending=True)
    sizes = torch.arange(1, len(counts) + 1, dtype=counts.dtype).unsqueeze(1)
    best = (ordered.cumsum(0) / sizes.sqrt()).argmax(0)
    held = counts > max(30.0, 4 * noise)
    return held | (order.argsort(0) <= best)


def counted(nodes: Sequence[Means], noise: float, vector_noise: float, unit: float) -> Start:
    """Reads the first sums of all nodes.

    noise, vector_noise: its deviation in a count and in a coordinate of a sum of vectors. unit: that of one
    message with the whole budget.
    """
    counts, squares, vectors = map(torch.stack, zip(*nodes, strict=True))
    held = holders(counts, noise)
    clear = (counts * held).sum(0) >= _CLEAR * noise * held.sum(0).double().sqrt()
    held &= clear
    counts, squares, vectors = (
        (counts * held).sum(0),
        (squares * held).sum(0),
        (vectors * held[..., None]).sum(0),
    )
    nodes_of = held.sum(0).double()
    number = counts.clamp(min=1.0)
    means, error = vectors / number.unsqueeze(1), vector_noise * nodes_of.sqrt() / number
    weight, frequencies = number / number.sum(), means.shape[1]
    spread = squares / number - means.square().sum(1) + frequencies * error.square()
    spread = spread.clamp(min=1e-3 * frequencies)
    stand_out = (counts / (unit * nodes_of.sqrt()))[clear]
    detail = float(stand_out.median()) if len(stand_out) else 0.0
    wide = _NARROW if detail < _FEW else _WIDE
    parts = min(MOST_PARTS, max(1, round(detail / _IMAGES_OF_A_PART)))
    # Class means shrink towards the pooled mean, and that towards 0.
    pooled = (means * weight.unsqueeze(1)).sum(0, keepdim=True)
    pooled = _shrunk_vectors(pooled, (error * weight).norm().view(1), _BAND)
    return Start(
        counts=counts,
        means=pooled + _shrunk_vectors(means - pooled, error, _BAND),
        radius=wide * math.sqrt(float((spread * weight).sum())),
        wide=wide,
        held=held,
        sizes=Sizes(parts, frequencies, directions=min(frequencies, _MOST_DIRECTIONS)),
        unclear=tuple((~clear).nonzero().flatten().tolist()),
    )


class Fit:
    """The hub between messages 2 and 5.

    start: the estimates from the first message. weights: of its frequencies. seed: of the samples from which
    the initial centres are found.
    """

    def __init__(self, start: Start, weights: Tensor, seed: int) -> None:
        self.start, self.sizes = start, start.sizes
        self.weights = weights[: start.sizes.frequencies]
        self.generator = torch.Generator().manual_seed(seed)
        self.number = start.counts.clamp(min=1.0)
        self.share = self.number / self.number.sum()
        self.means = start.means[:, : start.sizes.frequencies]
        self.held_parts = start.held.repeat_interleave(start.sizes.parts, 1)  # (n, c * k)
        self.per_part = self.held_parts.sum(0).double()
        self.radius = start.radius
        # From DCT coefficients to scaled directions, and back.
        self.directions = self.back = torch.zeros(0, 0, dtype=torch.float64)
        self.centres = torch.zeros(0, 0, dtype=torch.float64)

    def turn(self, spread: Tensor, noise: float) -> None:
        """Chooses directions and first centres.

        spread: sum of the outer products of images minus their class means, (f, f). noise: the deviation of
        each coordinate of `packed`.
        """
        total, sizes = self.number.sum(), self.sizes
        inside, error = spread / total, noise / total
        # Frequencies in a band have similar variances, and none is close to 0.
        least = 1e-2 * self.radius**2 / len(inside)
        variances = torch.cat(
            [band.mean().expand(len(band)) for band in torch.split(inside.diagonal(), _BAND)]
        )
        target = torch.diag(variances.clamp(min=least))
        factor = root(target + _shrunk_matrices((inside - target).unsqueeze(0), error.view(1), _BAND)[0])
        inside = factor @ factor.T
        away = self.means - (self.share.unsqueeze(1) * self.means).sum(0)
        between = (away * self.share.unsqueeze(1)).T @ away
        inside, between = (each / self.weights / self.weights.unsqueeze(1) for each in (inside, between))
        turned = torch.linalg.eigh(inside + between)[1][:, -sizes.directions :].flip(1)
        spread = turned.T @ inside @ turned
        scale = spread.diagonal().clamp(min=least) ** _SCALE
        self.directions, self.back = turned * scale / self.weights.unsqueeze(1), turned / scale
        spread *= scale * scale.unsqueeze(1)
        self.radius = self.start.wide * math.sqrt(
            max(float(spread.trace()), float(least * scale.square().sum()))
        )
        middles = self.means @ self.directions
        if sizes.parts == 1:
            self.centres = middles.unsqueeze(1)
            return
        factor = root(spread)
        found = []
        for middle in middles:
            drawn = torch.randn(_DRAWS, sizes.directions, generator=self.generator, dtype=torch.float64)
            rows = (middle + drawn @ factor.T).float()
            found.append(k_means(rows, sizes.parts, self.generator).double())
        self.centres = torch.stack(found)

    def move(self, sums: Means, count_noise: float, noise: float) -> None:
        """Moves the centres to the means of their images, and shrinks the radius to match their distances.

        sums: of images minus the nearest centre of their class, by part. Noise: the deviation of a count and
        of a coordinate of a vector, of one node.
        """
        count, step = self._step(sums.counts, sums.vectors, noise)
        clear = sums.counts > _CLEAR_PART * count_noise * self.per_part.sqrt()
        self.centres = self.centres + (step * clear.unsqueeze(1)).view_as(self.centres)
        if clear.any():
            mean_square = float((sums.squares * clear).sum() / (count * clear).sum())
            self.radius *= min(1.0, 1.25 * max(0.05, math.sqrt(max(mean_square, 0.0)) / self.radius))

    def _step(self, counts: Tensor, vectors: Tensor, noise: float) -> tuple[Tensor, Tensor]:
        count = counts.clamp(min=1.0)
        errors = noise / count * self.per_part.sqrt()
        return count, _shrunk_vectors(vectors / count.unsqueeze(1), errors, _MEAN_BAND)

    def finish(self, sums: Spreads, noise: tuple[float, float, float], basis: Tensor) -> Fitted:
        """Returns the mixture.

        noise: its deviations in counts, vectors and `packed` products of one node. basis: the DCT basis, as
        columns (numel, f).
        """
        parts, size = self.sizes.parts, self.sizes.directions
        count, step = self._step(sums.counts, sums.vectors, noise[1])
        clear = (sums.counts > _CLEAR_PART * noise[0] * self.per_part.sqrt()) | (parts == 1)
        held = (count * clear).view(-1, parts)
        held = torch.where(held.sum(1, keepdim=True) > 0, held, torch.ones_like(held))
        found = sums.products / count.view(-1, 1, 1) - step.unsqueeze(2) * step.unsqueeze(1)
        errors = noise[2] * self.per_part.sqrt() / count
        estimate = torch.zeros(0)
        # Estimate the pooled covariance first, then refine it for each class, then for each component.
        for groups in dict.fromkeys((1, len(self.means), len(found))):
            share = held.clamp(min=1e-9).view(groups, -1)
            share = share / share.sum(1, keepdim=True)
            pooled = (found.view(groups, -1, size, size) * share[..., None, None]).sum(1)
            error = (errors.view(groups, -1) * share).square().sum(1).sqrt()
            if groups == 1:
                estimate = torch.diag_embed(pooled.diagonal(dim1=1, dim2=2).clamp(min=0))
            estimate = estimate.repeat_interleave(groups // len(estimate), 0)
            estimate = estimate + _shrunk_matrices(pooled - estimate, error, _SPREAD_BAND)
        factors = torch.stack([root(each) for each in estimate])
        directions = basis[:, : len(self.directions)]
        means = self.start.means / self.weights @ basis.T
        return Fitted(
            shares=held,
            centres=self.centres + step.view_as(self.centres),
            factors=factors.view(-1, parts, size, size),
            directions=directions @ self.back,
            rests=means - self.means @ self.directions @ self.back.T @ directions.T,
        )


def root(matrix: Tensor) -> Tensor:
    """Returns a factor f of the covariance f f^T that is nearest to a noisy one and has its trace.

    Noise makes some eigenvalues negative and inflates others; all are lowered equally and clamped at 0.
    """
    values, vectors = torch.linalg.eigh(matrix)
    highest = values.flip(0)
    excess = (highest.cumsum(0) - highest.sum().clamp(min=0)) / torch.arange(1, len(values) + 1)
    factor: Tensor = vectors * (values - excess[highest >= excess][-1]).clamp(min=0).sqrt()
    return factor


def _shrunk_vectors(away: Tensor, errors: Tensor, band: int) -> Tensor:
    """Shrinks differences (m, d) towards 0, band by band; errors: the deviation of their noise, (m,)."""
    groups = _bands(away.shape[1], band)
    expected = errors.square().unsqueeze(1) * groups.sum(0)
    return away * (_kept(away.square() @ groups, expected) @ groups.T)


def _shrunk_matrices(away: Tensor, errors: Tensor, band: int) -> Tensor:
    """Shrinks differences of symmetric matrices (m, d, d) towards 0, block by block.

    errors: the deviation of the noise on their diagonals, (m,); off the diagonal it is smaller by sqrt(2).
    """
    groups = _bands(away.shape[1], band)
    noise = groups.T @ (0.5 + 0.5 * torch.eye(away.shape[1], dtype=away.dtype)) @ groups
    expected = errors.square().view(-1, 1, 1) * noise
    return away * (groups @ _kept(groups.T @ away.square() @ groups, expected) @ groups.T)


def _bands(size: int, band: int) -> Tensor:
    """Returns which coordinate belongs to which band, (size, bands), as ones and zeros."""
    number = torch.arange(size) // band
    return torch.nn.functional.one_hot(number).double()


def _kept(squares: Tensor, expected: Tensor) -> Tensor:
    return (1 - expected / squares.clamp(min=1e-30)).clamp(0, 1)
