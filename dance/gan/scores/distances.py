"""Compares two sets of features, each with a row for an image.

FID: Heusel et al. 2017. Inception score: Salimans et al. 2016.
KID: Binkowski et al. 2018. Recall: Kynkaanniemi et al. 2019. Coverage: Naeem et al. 2020.
"""

from __future__ import annotations

import math
from statistics import fmean

import torch
from torch import Tensor

_KID_PARTS = 5  # KID's standard error is taken over this many parts of the images
MIN_IMAGES = 2 * _KID_PARTS  # per set
_KERNEL_ROWS = 128  # so many rows of its kernel stay in the cache
_MAX_SCORE_SPLITS = 10
_MIN_SPLIT_SIZE = 100
_COLOUR_QUANTILES = 19
_MAX_OVERLAP_IMAGES = 100
_COVERAGE_NEIGHBOURS = 5
_RECALL_NEIGHBOURS = 3


def measure_kid(reals: Tensor, fakes: Tensor) -> tuple[float, float]:
    """Returns KID and its standard error, for rows in random order."""
    parts = zip(reals.tensor_split(_KID_PARTS), fakes.tensor_split(_KID_PARTS), strict=True)
    part_kids = torch.stack([_kid(real_part, fake_part) for real_part, fake_part in parts])
    return float(_kid(reals, fakes)), float(part_kids.std()) / math.sqrt(_KID_PARTS)


def measure_fid(reals: Tensor, fakes: Tensor) -> float:
    """Returns the Frechet distance between normal distributions with the moments of the two sets."""
    real_covariance = reals.double().T.cov()
    fake_covariance = fakes.double().T.cov()
    shift = reals.double().mean(0) - fakes.double().mean(0)
    root_trace = torch.linalg.eigvals(real_covariance @ fake_covariance).sqrt().real.sum()
    distance = shift.square().sum() + real_covariance.trace() + fake_covariance.trace() - 2 * root_trace
    return max(0.0, float(distance))


def measure_real_fid(reals: Tensor) -> float | None:
    """Returns the FID between two halves of the rows, the lowest to expect; None for fewer than 4."""
    half = len(reals) // 2
    order = torch.randperm(len(reals), generator=torch.Generator().manual_seed(0))
    return measure_fid(reals[order[:half]], reals[order[half:]]) if half >= 2 else None


def measure_inception_score(logits: Tensor) -> float:
    """Returns a mean over splits of the images, which torch's global generator shuffles."""
    num_splits = min(_MAX_SCORE_SPLITS, max(1, len(logits) // _MIN_SPLIT_SIZE))
    scores = []
    for shares in logits[torch.randperm(len(logits))].double().softmax(1).chunk(num_splits):
        information = torch.special.entr(shares.mean(0)).sum() - torch.special.entr(shares).sum(1).mean()
        scores.append(math.exp(information))
    return fmean(scores)


def measure_colour_gap(reals: Tensor, fakes: Tensor) -> float:
    """Returns the Wasserstein distance in the column that differs most, as a share of the range -1 to 1."""
    levels = torch.linspace(0.05, 0.95, _COLOUR_QUANTILES)
    gaps = reals.quantile(levels, dim=0) - fakes.quantile(levels, dim=0)
    return float(gaps.abs().mean(0).max()) / 2


def measure_overlap(reals: Tensor, fakes: Tensor) -> tuple[float, float]:
    """Returns coverage and recall, for rows in random order.

    They are means over sets of equal size, since many samples would cover a few images, even if all are poor.
    """
    size = min(len(reals), len(fakes), _MAX_OVERLAP_IMAGES)
    coverages = []
    recalls = []
    for start in range(0, max(len(reals), len(fakes)), size):
        rows = torch.arange(start, start + size)
        real_set = reals[rows % len(reals)]
        fake_set = fakes[rows % len(fakes)]
        distances = torch.cdist(real_set, fake_set)
        is_covered = distances.amin(1) <= _neighbour_radii(real_set, _COVERAGE_NEIGHBOURS)
        is_recalled = (distances <= _neighbour_radii(fake_set, _RECALL_NEIGHBOURS)).any(1)
        coverages.append(float(is_covered.double().mean()))
        recalls.append(float(is_recalled.double().mean()))
    return fmean(coverages), fmean(recalls)


def _neighbour_radii(points: Tensor, k: int) -> Tensor:
    """Returns each point's distance from the k-th nearest other point."""
    return torch.cdist(points, points).kthvalue(k + 1).values  # the nearest one is the point itself


def _kid(reals: Tensor, fakes: Tensor) -> Tensor:
    """Returns the unbiased squared MMD of a cubic kernel. That of torchmetrics needs sets of equal size."""
    return _mean_kernel_within(reals) + _mean_kernel_within(fakes) - 2 * _mean_kernel_between(reals, fakes)


def _mean_kernel_between(x: Tensor, y: Tensor) -> Tensor:
    sums = [_compute_kernel(block, y).sum() for block in torch.split(x, _KERNEL_ROWS)]
    return torch.stack(sums).sum() / (len(x) * len(y))


def _mean_kernel_within(points: Tensor) -> Tensor:
    """Returns the mean over all pairs of two different points. The kernel is symmetric, so half will do."""
    sums = []
    for start in range(0, len(points), _KERNEL_ROWS):
        kernel = _compute_kernel(points[start : start + _KERNEL_ROWS], points[start:])
        sums.append(kernel.triu_(1).sum())
    return torch.stack(sums).sum() / math.comb(len(points), 2)


def _compute_kernel(x: Tensor, y: Tensor) -> Tensor:
    return (x / x.shape[1] @ y.T).add_(1).pow_(3)
