"""Tells whether the sites' samples differ, from the means of a few random projections and their squares."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

_NUM_PROJECTIONS = 16
_NUM_FEATURES = 2 * _NUM_PROJECTIONS
_NUM_SOURCES = 5
_MIN_SAMPLES = 32
# The variance between the sites' means must exceed all of these:
_MIN_SQUARED_ERRORS = 12.0  # at two sites about five standard errors of their difference
_MIN_SHARE_OF_VARIANCE = 0.01  # within a site; random parts of one data set differ by less
_MIN_SHARE_OF_SQUARE = 1e-5  # of the mean, for the rounding of float32


class SampleMoments:
    """Keeps a few sources of samples apart, so that generated ones do not hide how real ones differ."""

    NUMEL = 5 * _NUM_SOURCES * _NUM_FEATURES

    def __init__(self) -> None:
        # The sums of the features to the powers of 0, 1 and 2.
        self._sums = torch.zeros(3, _NUM_SOURCES, _NUM_FEATURES, dtype=torch.float64, device="cpu")

    def add(self, source: int, samples: Tensor) -> None:
        rows = samples.reshape(len(samples), -1).float()
        factors = torch.randn(rows.shape[1], generator=torch.Generator("cpu").manual_seed(0), device="cpu")
        terms = functional.pad(rows * factors.to(rows), (0, -rows.shape[1] % _NUM_PROJECTIONS))
        projections = terms.view(len(rows), -1, _NUM_PROJECTIONS).sum(1).cpu().double().nan_to_num(0, 0, 0)
        features = torch.cat([projections, projections.square()], 1)
        for power in range(3):
            self._sums[power, source % _NUM_SOURCES] += features.pow(power).sum(0)

    def summarize(self) -> Tensor:
        """Returns the vector whose mean over the sites `do_sites_differ` takes."""
        counts = self._sums[0].clamp(min=1)
        means = self._sums[1] / counts
        variances = self._sums[2] / counts - means.square()
        is_scarce = (counts < _MIN_SAMPLES).double()
        return (
            torch.stack([is_scarce, means, means.square(), variances, variances / counts]).flatten().float()
        )


def do_sites_differ(mean_summary: Tensor) -> bool:
    is_scarce, means, squares, variances, squared_errors = mean_summary.double().view(5, -1)
    spread = squares - means.square()
    limits = [
        _MIN_SQUARED_ERRORS * squared_errors,
        _MIN_SHARE_OF_VARIANCE * variances,
        _MIN_SHARE_OF_SQUARE * squares,
    ]
    return bool(((spread > torch.stack(limits).amax(0)) & (is_scarce == 0)).any())
