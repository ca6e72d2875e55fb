"""The sectors of `gan.randn` are disjoint, and add up to the standard normal distribution."""

from __future__ import annotations

import math

import pytest
import torch

from dance.gan.noise.sectors import Sectors


def sectors_of(rank, weights):
    sectors = Sectors()
    sectors.rank = rank
    sectors.set_weights(dict(enumerate(weights)))
    return sectors


@pytest.mark.parametrize("dimensions", [1, 2, 3, 5, 12])
@pytest.mark.parametrize("weights", [(1, 1), (0, 1, 2, 7), (1,) * 10], ids=str)
def test_the_weighted_mixture_is_standard_normal(weights, dimensions):
    torch.manual_seed(0)
    counts = [20_000 * weight // sum(weights) for weight in weights]
    noise = torch.cat(
        [sectors_of(rank, weights).randn(count, dimensions) for rank, count in enumerate(counts)]
    )
    directions = torch.nn.functional.normalize(torch.randn(dimensions, 20), dim=0)
    quantiles = torch.distributions.Normal(0, 1).cdf((noise @ directions).sort(0).values)
    distance = (quantiles - torch.linspace(0, 1, len(noise))[:, None]).abs().max()
    assert distance < math.sqrt(math.log(2 / 1e-6) / (2 * len(noise)))  # Dvoretzky, Kiefer and Wolfowitz


def test_sectors_on_a_line_lie_between_the_quantiles_of_the_weights():
    for rank, (low, high) in enumerate([(0, 0.1), (0.1, 0.3), (0.3, 1)]):
        noise = sectors_of(rank, (1, 2, 7)).randn(1000, 1, dtype=torch.float64)
        quantiles = torch.distributions.Normal(0, 1).cdf(noise)
        assert low <= quantiles.min() < quantiles.max() <= high


def test_each_site_has_a_direction_that_stays_when_others_join():
    torch.manual_seed(0)
    centres = torch.stack([sectors_of(rank, (1,) * 16).randn(4000, 32).mean(0) for rank in range(16)])
    # The largest of 16 normal values is 1.766 on average, and each other one a 15th of that below zero.
    assert torch.pdist(centres).sub(math.sqrt(2) * 1.766 * 16 / 15).abs().max() < 0.1
    without_first = sectors_of(5, (0,) + (1,) * 12).randn(4000, 32).mean(0)
    assert (centres @ without_first).argmax() == 5


def test_more_sites_than_dimensions_have_disjoint_sectors():
    torch.manual_seed(0)
    noise = torch.cat([sectors_of(rank, (1,) * 7).randn(500, 2) for rank in range(7)])
    neighbours = torch.cdist(noise, noise).fill_diagonal_(math.inf).argmin(1)
    # If two sectors were one, a seventh of all samples would have a neighbour of the other site.
    assert (neighbours // 500 != torch.arange(3500) // 500).float().mean() < 1 / 14


@pytest.mark.filterwarnings("error")
def test_stacked_latents_are_samples_of_their_own():
    sectors = sectors_of(1, (1, 1, 1))
    for batch_size in (32, 2):
        sectors.shapes.batch_size = batch_size
        stacked = sectors.randn(2, batch_size, 8, generator=torch.Generator().manual_seed(0))
        plain = sectors.randn(2 * batch_size, 8, generator=torch.Generator().manual_seed(0))
        assert torch.equal(stacked.flatten(0, 1), plain)
        assert sectors.shapes.count_samples((batch_size, 32, 5)) == batch_size


@pytest.mark.parametrize("shape", [(24, 32, 8), (100, 32), (2, 16, 8)], ids=str)
def test_a_batch_that_may_not_come_first_is_named(shape):
    sectors = sectors_of(1, (1, 1))
    sectors.shapes.batch_size = 32
    with pytest.warns(UserWarning, match="first dimension"):
        sectors.randn(shape)


def test_a_lost_site_keeps_its_place():
    sectors = sectors_of(1, (1, 2, 3))
    torch.manual_seed(0)
    before = sectors.randn(4, 8)
    sectors.set_weights({0: 0.0, 1: 2.0})
    torch.manual_seed(0)
    assert torch.equal(sectors.randn(4, 8), before)


def test_sites_with_equal_seeds_draw_independent_noise():
    draws = [
        sectors_of(rank, (1, 1)).randn(10_000, generator=torch.Generator().manual_seed(0)) for rank in (0, 1)
    ]
    assert torch.stack(draws).corrcoef()[0, 1].abs() < 0.05  # five standard deviations


@pytest.mark.parametrize("weights", [(), (1,), (0, 1, 1)], ids=["unknown", "one site", "no data"])
def test_without_a_sector_it_is_torch_randn(weights):
    torch.manual_seed(0)
    expected = torch.randn(3, 4)
    torch.manual_seed(0)
    assert torch.equal(sectors_of(0, weights).randn(3, 4), expected)


@pytest.mark.parametrize("shape", [(), (0, 3), (7,), (2, 5, 1, 1)])
def test_it_takes_the_arguments_of_torch_randn(shape):
    sectors = sectors_of(0, (1, 1))
    noise = sectors.randn(shape, dtype=torch.bfloat16, requires_grad=True)
    assert (noise.shape, noise.dtype, noise.requires_grad) == (shape, torch.bfloat16, True)
    out = torch.empty(shape)
    assert sectors.randn(size=shape, out=out) is out


def test_complex_noise_is_refused():
    with pytest.raises(ValueError, match="view_as_complex"):
        sectors_of(0, (1, 1)).randn(2, 2, dtype=torch.complex64)
