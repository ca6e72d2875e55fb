"""Compares two sets of features, each with a row for an image.

FID: Heusel et al. 2017. Inception score: Salimans et al. 2016.
KID: Binkowski et al. 2018. Recall: Kynkaanniemi et al. 2019. Coverage: Naeem et al. 2020.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import TypedDict

import torch
from torch import Tensor

_KID_PARTS = 5  # KID's standard error is taken over this many parts of the images
MIN_IMAGES = 2 * _KID_PARTS  # per set
_KID_SUBSETS = 20
_KID_SUBSET_SIZE = 1000
_MAX_SCORE_SPLITS = 10
_MIN_SPLIT_SIZE = 100
_COLOUR_QUANTILES = 19
_MAX_COVERAGE_IMAGES = 100
_COVERAGE_NEIGHBOURS = 5
_RECALL_NEIGHBOURS = 3


class FeatureScores(TypedDict):
    """The fields of `Judgement` that compare two sets of features."""

    kid: float
    kid_error: float
    coverage: float
    recall: float


def compare_features(reals: Tensor, fakes: Tensor) -> FeatureScores:
    """Scores the features of generated images, (n, d), against those of real ones, (m, d)."""
    centre = reals.double().mean(0)
    scale = (reals - centre).std()
    if scale < 1e-5 * centre.abs().max():
        raise ValueError("the real images are all alike, so there is nothing to compare with; check the data")
    reals = (reals - centre) / scale
    fakes = (fakes - centre) / scale

    is_recalled = (torch.cdist(reals, fakes) <= _neighbour_radii(fakes, _RECALL_NEIGHBOURS)).any(1)
    kid, kid_error = measure_kid(reals, fakes)
    return FeatureScores(
        kid=kid,
        kid_error=kid_error,
        coverage=measure_coverage(reals, fakes),
        recall=float(is_recalled.double().mean()),
    )


def measure_kid(reals: Tensor, fakes: Tensor) -> tuple[float, float]:
    """Returns KID and its standard error, for rows in random order."""
    parts = zip(reals.tensor_split(_KID_PARTS), fakes.tensor_split(_KID_PARTS), strict=True)
    part_kids = torch.stack([_kid(real_part, fake_part) for real_part, fake_part in parts])
    return float(_kid(reals, fakes)), float(part_kids.std()) / math.sqrt(_KID_PARTS)


def estimate_kid(reals: Tensor, fakes: Tensor) -> float:
    """Returns the mean KID of subsets, which torch's global generator draws, for sets of any size."""
    size = min(_KID_SUBSET_SIZE, len(reals), len(fakes))
    kids = []
    for _ in range(_KID_SUBSETS):
        real_subset = reals[torch.randperm(len(reals))[:size]]
        fake_subset = fakes[torch.randperm(len(fakes))[:size]]
        kids.append(float(_kid(real_subset, fake_subset)))
    return fmean(kids)


def measure_fid(reals: Tensor, fakes: Tensor) -> float:
    """Returns the Frechet distance between normal distributions with the moments of the two sets."""
    real_covariance = reals.double().T.cov()
    fake_covariance = fakes.double().T.cov()
    shift = reals.double().mean(0) - fakes.double().mean(0)
    root_trace = torch.linalg.eigvals(real_covariance @ fake_covariance).sqrt().real.sum()
    distance = shift.square().sum() + real_covariance.trace() + fake_covariance.trace() - 2 * root_trace
    return max(0.0, float(distance))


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


def measure_coverage(reals: Tensor, fakes: Tensor) -> float:
    """Returns the share of real rows that have a generated one among their nearest real neighbours."""
    is_covered = torch.cdist(reals, fakes).amin(1) <= _neighbour_radii(reals, _COVERAGE_NEIGHBOURS)
    return float(is_covered.double().mean())


def measure_equal_coverage(reals: Tensor, fakes: Tensor) -> float:
    """Takes sets of equal size, since many samples would cover a few images, however poor they are."""
    size = min(len(reals), len(fakes), _MAX_COVERAGE_IMAGES)
    coverages = []
    for start in range(0, max(len(reals), len(fakes)), size):
        rows = torch.arange(start, start + size)
        coverages.append(measure_coverage(reals[rows % len(reals)], fakes[rows % len(fakes)]))
    return fmean(coverages)


def _neighbour_radii(points: Tensor, k: int) -> Tensor:
    """Returns each point's distance from the k-th nearest other point."""
    return torch.cdist(points, points).kthvalue(k + 1).values  # the nearest one is the point itself


def _kid(reals: Tensor, fakes: Tensor) -> Tensor:
    """Returns the unbiased squared MMD of a cubic kernel. That of torchmetrics needs sets of equal size."""
    return _mean_kernel_within(reals) + _mean_kernel_within(fakes) - 2 * _cubic_kernel(reals, fakes).mean()


def _cubic_kernel(x: Tensor, y: Tensor) -> Tensor:
    return (x @ y.T / x.shape[1] + 1) ** 3


def _mean_kernel_within(points: Tensor) -> Tensor:
    """Returns the mean of the kernel over all pairs of two different points."""
    kernel = _cubic_kernel(points, points).fill_diagonal_(0)
    num_pairs = len(points) * (len(points) - 1)
    return kernel.sum() / num_pairs
