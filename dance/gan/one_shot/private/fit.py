"""From noisy sums to a Gaussian mixture, along the stages in stages.py.

The noise is known, so estimates shrink towards pooled ones by as much as it explains (James and Stein 1961):
a part's covariance towards that of its class, and this towards that of all images.

Shapes use n nodes, c classes, k parts per class, f DCT frequencies and d principal directions. ``noise`` is
the standard deviation of the noise in a sum, and ``error`` that in an estimate. Only the sums of the nodes
that hold a class are used for it; the others would only add noise. A *band* is a run of neighbouring
coordinates that shrink by one factor.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from dance.gan.builtin.models.gaussians import k_means
from dance.gan.builtin.models.normals import Fitted
from dance.gan.one_shot.private.stages import MOST_PARTS, Sizes
from dance.gan.one_shot.private.sums import Means, Spreads

# Images of a class, in units of their noise, that justify one more component.
_IMAGES_PER_PART = 400
_MAX_DIRECTIONS = 60
# A count below so many standard deviations of its noise is not significant.
_CLASS_SIGMAS = 3.0
_PART_SIGMAS = 5.0  # the same for a component
_DRAWS = 1500  # samples per class from which k-means finds the initial centres
# The clipping radius, in units of the images' root mean square distance.
_WIDE_RADIUS = 1.2
# Noise grows with the radius: where a class has fewer images than this, in units of their noise, less is lost
# by clipping more of them.
_FEW_IMAGES = 200.0
_NARROW_RADIUS = 0.8
# After a step the radius is this multiple of the root mean square distance, unless it would grow.
# The distance counts as at least this fraction of the old radius.
_STEP_RADIUS = 1.25
_MIN_DISTANCE = 0.05
# A node with a count above both of these, in images and in deviations of its noise, is always a holder.
_HOLDER_IMAGES = 30.0
_HOLDER_SIGMAS = 4
# Each direction is scaled by this power of its variance. Noise is equal in all, and grows with the square of
# the radius, so this one makes the sum of squared errors in a covariance least.
_SCALE_EXPONENT = -0.25
# Sizes of the bands that shrink together: frequencies, directions of a mean, and of a covariance.
_FREQUENCY_BAND = 14
_MEAN_BAND = 10
_SPREAD_BAND = 6


@dataclass(frozen=True, kw_only=True)
class ClassEstimates:
    """The estimates from the first sums."""

    counts: Tensor
    """(c,): the numbers of images."""
    means: Tensor
    """(c, f)."""
    radius: float
    radius_factor: float
    """The radius in units of the root mean square distance."""
    holders: Tensor
    """(n, c), bool: which nodes' sums of a class are used."""
    sizes: Sizes
    weak_classes: tuple[int, ...]
    """The classes whose counts are not significant."""


def select_holders(counts: Tensor, noise: float) -> Tensor:
    """Returns which nodes' sums of a class to add up, (n, c), for the best signal-to-noise ratio.

    counts: noisy numbers of images, (n, c). Counts that are significant on their own are always included.
    """
    sorted_counts, order = counts.sort(0, descending=True)
    num_nodes = torch.arange(1, len(counts) + 1, dtype=counts.dtype).unsqueeze(1)
    # The noise of a total grows with the root of the number of nodes in it.
    last_rank = (sorted_counts.cumsum(0) / num_nodes.sqrt()).argmax(0)
    ranks = order.argsort(0)
    is_significant = counts > max(_HOLDER_IMAGES, _HOLDER_SIGMAS * noise)
    return is_significant | (ranks <= last_rank)


def estimate_classes(
    nodes: Sequence[Means], noise: float, vector_noise: float, unit: float
) -> ClassEstimates:
    """Reads the first sums of all nodes.

    noise, vector_noise: its deviation in a count and in a coordinate of a sum of vectors. unit: that of one
    message with the whole budget.
    """
    node_counts = torch.stack([sums.counts for sums in nodes])
    node_squares = torch.stack([sums.squares for sums in nodes])
    node_vectors = torch.stack([sums.vectors for sums in nodes])
    holders = select_holders(node_counts, noise)
    is_significant = (node_counts * holders).sum(0) >= _CLASS_SIGMAS * noise * holders.sum(0).double().sqrt()
    holders &= is_significant
    num_holders = holders.sum(0).double()
    counts = (node_counts * holders).sum(0)
    squares = (node_squares * holders).sum(0)
    vectors = (node_vectors * holders[..., None]).sum(0)

    class_sizes = counts.clamp(min=1.0)
    class_shares = class_sizes / class_sizes.sum()
    means = vectors / class_sizes.unsqueeze(1)
    errors = vector_noise * num_holders.sqrt() / class_sizes
    frequencies = means.shape[1]
    # The last term makes up for the noise in the squared means.
    variances = squares / class_sizes - means.square().sum(1) + frequencies * errors.square()
    variances = variances.clamp(min=1e-3 * frequencies)

    # The signal-to-noise ratio of a typical class decides how much detail the mixture gets.
    class_snrs = (counts / (unit * num_holders.sqrt()))[is_significant]
    snr = float(class_snrs.median()) if len(class_snrs) else 0.0
    radius_factor = _NARROW_RADIUS if snr < _FEW_IMAGES else _WIDE_RADIUS
    parts = min(MOST_PARTS, max(1, round(snr / _IMAGES_PER_PART)))

    # Class means shrink towards the pooled mean, and that towards 0.
    pooled_mean = (means * class_shares.unsqueeze(1)).sum(0, keepdim=True)
    pooled_mean = _shrink_vectors(pooled_mean, (errors * class_shares).norm().view(1), _FREQUENCY_BAND)
    return ClassEstimates(
        counts=counts,
        means=pooled_mean + _shrink_vectors(means - pooled_mean, errors, _FREQUENCY_BAND),
        radius=radius_factor * math.sqrt(float((variances * class_shares).sum())),
        radius_factor=radius_factor,
        holders=holders,
        sizes=Sizes(parts, frequencies, directions=min(frequencies, _MAX_DIRECTIONS)),
        weak_classes=tuple((~is_significant).nonzero().flatten().tolist()),
    )


class Fit:
    """The hub's estimates after the first stage; `choose_directions`, `move_centres` and `finish` follow.

    `weights` are the factors by which nodes multiply their DCT coefficients. `seed` is that of the samples
    from which the initial centres are found.
    """

    def __init__(self, classes: ClassEstimates, weights: Tensor, seed: int) -> None:
        self.classes = classes
        self.sizes = classes.sizes
        self.weights = weights[: classes.sizes.frequencies]
        self.generator = torch.Generator().manual_seed(seed)
        self.class_sizes = classes.counts.clamp(min=1.0)
        self.class_shares = self.class_sizes / self.class_sizes.sum()
        self.means = classes.means[:, : classes.sizes.frequencies]
        self.part_holders = classes.holders.repeat_interleave(classes.sizes.parts, 1)  # (n, c * k)
        self.num_holders = self.part_holders.sum(0).double()
        self.radius = classes.radius
        # From DCT coefficients to scaled directions, and back.
        self.directions = torch.zeros(0, 0, dtype=torch.float64)
        self.inverse_directions = torch.zeros(0, 0, dtype=torch.float64)
        self.centres = torch.zeros(0, 0, dtype=torch.float64)

    def choose_directions(self, products: Tensor, noise: float) -> None:
        """Chooses the principal directions, and in their coordinates the radius and the first centres.

        Args:
            products: The sum of the outer products of images minus their class means, (f, f).
            noise: The deviation of the noise on its diagonal.
        """
        min_variance = 1e-2 * self.radius**2 / len(products)
        within_cov = self._estimate_within_covariance(products, noise, min_variance)
        offsets = self.means - (self.class_shares.unsqueeze(1) * self.means).sum(0)
        between_cov = (offsets * self.class_shares.unsqueeze(1)).T @ offsets
        # The principal directions are those of the unweighted coefficients.
        within_cov = within_cov / self.weights / self.weights.unsqueeze(1)
        between_cov = between_cov / self.weights / self.weights.unsqueeze(1)
        _, eigenvectors = torch.linalg.eigh(within_cov + between_cov)
        axes = eigenvectors[:, -self.sizes.directions :].flip(1)  # the largest eigenvalue first

        covariance = axes.T @ within_cov @ axes
        scale = covariance.diagonal().clamp(min=min_variance) ** _SCALE_EXPONENT
        self.directions = axes * scale / self.weights.unsqueeze(1)
        self.inverse_directions = axes / scale
        covariance *= scale * scale.unsqueeze(1)
        mean_square = max(float(covariance.trace()), float(min_variance * scale.square().sum()))
        self.radius = self.classes.radius_factor * math.sqrt(mean_square)
        self.centres = self._find_initial_centres(covariance)

    def _estimate_within_covariance(self, products: Tensor, noise: float, min_variance: float) -> Tensor:
        """Returns the covariance within classes, (f, f), shrunk towards a diagonal matrix."""
        num_images = self.class_sizes.sum()
        covariance = products / num_images
        error = noise / num_images
        # Frequencies in a band have similar variances, and none is close to 0.
        bands = torch.split(covariance.diagonal(), _FREQUENCY_BAND)
        variances = torch.cat([band.mean().expand(len(band)) for band in bands])
        target = torch.diag(variances.clamp(min=min_variance))
        correction = _shrink_matrices((covariance - target).unsqueeze(0), error.view(1), _FREQUENCY_BAND)[0]
        factor = covariance_root(target + correction)
        return factor @ factor.T

    def _find_initial_centres(self, covariance: Tensor) -> Tensor:
        """Returns centres (c, k, d), by k-means on samples from a Gaussian around each class mean."""
        class_means = self.means @ self.directions
        if self.sizes.parts == 1:
            return class_means.unsqueeze(1)
        factor = covariance_root(covariance)
        centres = []
        for mean in class_means:
            normals = torch.randn(
                _DRAWS, self.sizes.directions, generator=self.generator, dtype=torch.float64
            )
            samples = (mean + normals @ factor.T).float()
            centres.append(k_means(samples, self.sizes.parts, self.generator).double())
        return torch.stack(centres)

    def move_centres(self, sums: Means, count_noise: float, vector_noise: float) -> None:
        """Moves the centres to the means of their images, and shrinks the radius to match their distances.

        sums: of images minus the nearest centre of their class, by part. Noise: the deviation of a count and
        of a coordinate of a vector, of one node.
        """
        part_sizes, shifts = self._estimate_shifts(sums.counts, sums.vectors, vector_noise)
        is_significant = sums.counts > _PART_SIGMAS * count_noise * self.num_holders.sqrt()
        self.centres = self.centres + (shifts * is_significant.unsqueeze(1)).view_as(self.centres)
        if is_significant.any():
            mean_square = float((sums.squares * is_significant).sum() / (part_sizes * is_significant).sum())
            relative_distance = math.sqrt(max(mean_square, 0.0)) / self.radius
            self.radius *= min(1.0, _STEP_RADIUS * max(_MIN_DISTANCE, relative_distance))

    def _estimate_shifts(self, counts: Tensor, vectors: Tensor, noise: float) -> tuple[Tensor, Tensor]:
        """Returns each part's number of images, at least 1, and their mean offset from its centre."""
        part_sizes = counts.clamp(min=1.0)
        errors = noise / part_sizes * self.num_holders.sqrt()
        return part_sizes, _shrink_vectors(vectors / part_sizes.unsqueeze(1), errors, _MEAN_BAND)

    def finish(
        self, sums: Spreads, basis: Tensor, *, count_noise: float, vector_noise: float, product_noise: float
    ) -> Fitted:
        """Returns the mixture, from the last sums by part and the DCT basis, (numel, f).

        The noises are those of one node.
        """
        parts = self.sizes.parts
        dim = self.sizes.directions
        part_sizes, shifts = self._estimate_shifts(sums.counts, sums.vectors, vector_noise)
        shares = part_sizes.view(-1, parts)
        if parts > 1:
            is_significant = sums.counts > _PART_SIGMAS * count_noise * self.num_holders.sqrt()
            shares = shares * is_significant.view(-1, parts)
        # A class without any significant part uses all of them equally.
        shares = torch.where(shares.sum(1, keepdim=True) > 0, shares, torch.ones_like(shares))

        covariances = sums.products / part_sizes.view(-1, 1, 1) - shifts.unsqueeze(2) * shifts.unsqueeze(1)
        errors = product_noise * self.num_holders.sqrt() / part_sizes
        covariances = _shrink_covariances(covariances, errors, shares)
        factors = torch.stack([covariance_root(covariance) for covariance in covariances])

        used_basis = basis[:, : len(self.directions)]
        mean_images = self.classes.means / self.weights @ basis.T
        projected_means = self.means @ self.directions @ self.inverse_directions.T @ used_basis.T
        return Fitted(
            shares=shares,
            centres=self.centres + shifts.view_as(self.centres),
            factors=factors.view(-1, parts, dim, dim),
            directions=used_basis @ self.inverse_directions,
            rests=mean_images - projected_means,
        )


def _shrink_covariances(covariances: Tensor, errors: Tensor, shares: Tensor) -> Tensor:
    """Estimates the covariance of all images, then refines it for each class, then for each part.

    The noisy covariances are (c * k, d, d), their errors (c * k,), and the parts' shares (c, k).
    """
    num_classes = len(shares)
    num_parts, dim, _ = covariances.shape
    estimate = torch.zeros(0)
    for num_groups in sorted({1, num_classes, num_parts}):
        weights = shares.clamp(min=1e-9).view(num_groups, -1)
        weights = weights / weights.sum(1, keepdim=True)
        group_covs = (covariances.view(num_groups, -1, dim, dim) * weights[..., None, None]).sum(1)
        group_errors = (errors.view(num_groups, -1) * weights).square().sum(1).sqrt()
        if num_groups == 1:  # the first level shrinks towards its own diagonal
            estimate = torch.diag_embed(group_covs.diagonal(dim1=1, dim2=2).clamp(min=0))
        estimate = estimate.repeat_interleave(num_groups // len(estimate), 0)
        estimate = estimate + _shrink_matrices(group_covs - estimate, group_errors, _SPREAD_BAND)
    return estimate


def covariance_root(matrix: Tensor) -> Tensor:
    """Returns a factor f of the covariance f f^T that is nearest to a noisy one and has its trace.

    Noise makes some eigenvalues negative and inflates others; all are lowered equally and clamped at 0.
    """
    eigenvalues, eigenvectors = torch.linalg.eigh(matrix)
    top_values = eigenvalues.flip(0)
    trace = top_values.sum().clamp(min=0)
    # Lowered by shifts[i], the i + 1 largest eigenvalues add up to the trace. Keep as many as stay above 0.
    shifts = (top_values.cumsum(0) - trace) / torch.arange(1, len(eigenvalues) + 1)
    shift = shifts[top_values >= shifts][-1]
    factor: Tensor = eigenvectors * (eigenvalues - shift).clamp(min=0).sqrt()
    return factor


def _shrink_vectors(differences: Tensor, errors: Tensor, band: int) -> Tensor:
    """Shrinks differences (m, d) towards 0, band by band; errors: the deviation of their noise, (m,)."""
    membership = _band_membership(differences.shape[1], band)
    noise_energy = errors.square().unsqueeze(1) * membership.sum(0)
    factors = _shrinkage_factors(differences.square() @ membership, noise_energy)
    return differences * (factors @ membership.T)


def _shrink_matrices(differences: Tensor, errors: Tensor, band: int) -> Tensor:
    """Shrinks differences of symmetric matrices (m, d, d) towards 0, block by block.

    errors: the deviation of the noise on their diagonals, (m,); off the diagonal it is smaller by sqrt(2).
    """
    membership = _band_membership(differences.shape[1], band)
    element_variances = 0.5 + 0.5 * torch.eye(differences.shape[1], dtype=differences.dtype)
    block_variances = membership.T @ element_variances @ membership
    noise_energy = errors.square().view(-1, 1, 1) * block_variances
    factors = _shrinkage_factors(membership.T @ differences.square() @ membership, noise_energy)
    return differences * (membership @ factors @ membership.T)


def _band_membership(size: int, band: int) -> Tensor:
    """Returns which coordinate belongs to which band, (size, bands), as ones and zeros."""
    band_ids = torch.arange(size) // band
    return torch.nn.functional.one_hot(band_ids).double()


def _shrinkage_factors(energy: Tensor, noise_energy: Tensor) -> Tensor:
    """Returns the fraction of a sum of squares that the noise does not explain."""
    return (1 - noise_energy / energy.clamp(min=1e-30)).clamp(0, 1)
