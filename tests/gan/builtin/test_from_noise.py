"""The generator that is evaluated, as a function of standard normal noise alone."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from tiny_gan import BASE, SHAPE
from torch import nn

from dance.gan.builtin.models.from_noise import Choice
from dance.gan.builtin.models.mixture import Mixture
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.step import GNode

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]


def test_a_column_of_noise_chooses_the_class() -> None:
    config = replace(BASE, conditional=True, num_classes=3, label_shares=(1.0, 0.0, 3.0))
    module = FinishedGenerator(config, SHAPE, GNode(config, SHAPE).pack()).module()
    assert module.noise_size == config.latent + 1
    noise = torch.randn(50, module.noise_size, generator=torch.Generator().manual_seed(0))
    labels = torch.where(noise[:, -1] < torch.special.ndtri(torch.tensor(0.25)), 0, 2)
    assert torch.equal(module(noise), module(noise, labels))
    exported = torch.export.export(module, (noise,), dynamic_shapes=({0: torch.export.Dim("n")},))
    assert torch.equal(exported.module()(noise[:9]), module(noise[:9]))


def test_shares_of_choices_are_those_of_the_normal_distribution() -> None:
    shares = (0.5, 0.0, 0.2, 0.3, 0.0)
    # The middles of 10,000 equally likely pieces of the distribution: each share within one piece.
    column = torch.special.ndtri((torch.arange(10_000, dtype=torch.float64) + 0.5) / 10_000).float()
    counts = torch.bincount(Choice(shares)(column), minlength=5)
    assert counts.sum() == 10_000
    assert (counts - 10_000 * torch.tensor(shares)).abs().max() <= 1
    assert counts[1] == counts[4] == 0


@pytest.mark.parametrize("latent", [1, 8, 64])
@pytest.mark.parametrize("traced", [False, True])
def test_a_mixture_keeps_its_shares_under_truncation_and_tracing(traced: bool, latent: int) -> None:
    """Expert k returns k. A share of 4,000 draws is within 5 deviations, 0.04, of its probability."""
    shares, experts = [0.1, 0.0, 0.5, 0.4], [nn.Linear(latent, 1).requires_grad_(False) for _ in range(4)]
    for number, expert in enumerate(experts):
        expert.weight.zero_()
        expert.bias.fill_(number)
    mixture = Mixture(experts, shares, latent)
    mixture.choice.make_relative(latent)
    example, noise = torch.randn(2, 4000, latent + 1, generator=torch.Generator().manual_seed(0))
    module = torch.export.export(mixture, (example,)).module() if traced else mixture
    assert torch.equal(module(noise / 2), mixture(noise))
    assert (module(noise).long().flatten().bincount() / 4000).tolist() == pytest.approx(shares, abs=0.04)
    # An expert gets standard noise: of 400 draws or more the mean square is within 5 deviations of 1.
    for number in (0, 2, 3):
        own = noise[mixture(noise).flatten() == number, :latent]
        assert float(own.square().mean()) == pytest.approx(1, abs=0.35)


def test_truncated_noise_keeps_the_mean_of_each_expert() -> None:
    """Without biases the images of a ReLU network shrink with its noise."""
    experts = [
        nn.Sequential(nn.ReLU(), nn.Linear(64, 1, bias=False), nn.Unflatten(1, (1, 1, 1))) for _ in "ab"
    ]
    for sign, expert in zip((-1, 1), experts, strict=True):
        nn.init.constant_(expert[1].weight, sign / 64)
    mixture, noise = (
        Mixture(experts, [1, 1], 64),
        torch.randn(1000, 65, generator=torch.Generator().manual_seed(0)),
    )
    plain = mixture(noise)
    mixture.keep_means()
    assert torch.equal(mixture(noise), plain)
    assert float(mixture(noise / 2).abs().mean()) == pytest.approx(float(plain.abs().mean()), rel=0.05)
