"""Compares two sets of features.

KID: Binkowski et al. 2018. Recall: Kynkaanniemi et al. 2019. Coverage: Naeem et al. 2020.
"""

from __future__ import annotations

import math
from typing import TypedDict

import torch
from torch import Tensor

_KID_PARTS = 5  # KID's standard error is taken over this many parts of the images
MIN_IMAGES = 2 * _KID_PARTS  # per set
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


def measure_coverage(reals: Tensor, fakes: Tensor) -> float:
    """Returns the share of real rows that have a generated one among their nearest real neighbours."""
    is_covered = torch.cdist(reals, fakes).amin(1) <= _neighbour_radii(reals, _COVERAGE_NEIGHBOURS)
    return float(is_covered.double().mean())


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
