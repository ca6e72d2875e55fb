"""The distances of `dance train` against torchmetrics, with which earlier releases computed them."""

import pytest
import torch
from torch import nn

from dance.gan.scores.classifier import reproducible
from dance.gan.scores.distances import measure_fid, measure_inception_score, measure_kid

pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("ignore::UserWarning")]
SIZES = [(2, 3), (70, 251), (1100, 1001)]


class Features(nn.Identity):
    num_features = 8


def draw(sizes):
    """Like those after a ReLU, one feature is always 0."""
    rng = torch.Generator().manual_seed(0)
    reals, fakes = (torch.randn(size, 8, generator=rng).double() * torch.arange(8) for size in sizes)
    return reals, 0.7 * fakes + 1


def compute(metric, reals, fakes):
    metric.update(reals, real=True)
    metric.update(fakes, real=False)
    return metric.compute()


@pytest.mark.parametrize("sizes", SIZES)
def test_fid(sizes):
    from torchmetrics.image.fid import FrechetInceptionDistance

    expected = compute(FrechetInceptionDistance(Features()), *draw(sizes))
    # The root of an eigenvalue that should be 0 has half of float64's digits.
    assert measure_fid(*draw(sizes)) == pytest.approx(float(expected), rel=1e-6)


@pytest.mark.parametrize("size", [10, 129, 1001])
def test_kid(size):
    from torchmetrics.image.kid import KernelInceptionDistance

    expected, _ = compute(
        KernelInceptionDistance(Features(), subsets=2, subset_size=size), *draw((size, size))
    )
    assert measure_kid(*draw((size, size)))[0] == pytest.approx(float(expected), rel=1e-9)


@pytest.mark.parametrize(("size", "splits"), [(3, 1), (251, 2), (1101, 10)])
def test_the_inception_score_has_the_same_splits(size, splits):
    from torchmetrics.image.inception import InceptionScore

    logits, _ = draw((size, 1))
    with reproducible():
        metric = InceptionScore(Features(), splits=splits)
        metric.update(logits)
        expected, _ = metric.compute()
    with reproducible():
        assert measure_inception_score(logits) == pytest.approx(float(expected), rel=1e-9)


def test_a_class_that_no_sample_has_leaves_the_inception_score_finite():
    assert measure_inception_score(1e4 * torch.eye(3)[:2]) == pytest.approx(2)
