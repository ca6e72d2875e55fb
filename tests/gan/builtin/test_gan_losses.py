"""The losses against closed forms and autograd; the penalties against discriminators with known gradients."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from tiny_gan import d_node_of, gradient_of, last_gradient
from torch import Tensor, nn

from dance.gan import Loss
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.models.losses import LOSSES, gradient_penalty, r1_penalty
from dance.gan.common.torch_defaults import rng

# Those of one discriminator; test_two_discriminators.py has the other.
ALONE = [name for name in LOSSES if name != "d2gan"]
REAL = torch.tensor([[-3.0], [0.0], [0.25], [2.0]])
FAKE = torch.tensor([[-2.0], [-0.5], [1.0], [4.0]])


def sigmoid(x: np.ndarray) -> np.ndarray:
    return 1 / (1 + np.exp(-x))


# What the papers write down, in NumPy: (real, fake, generator), G's as a sum over images.
PAPERS = {
    "non-saturating": (
        lambda r: -np.log(sigmoid(r)).mean(),
        lambda f: -np.log(1 - sigmoid(f)).mean(),
        lambda f: -np.log(sigmoid(f)).sum(),
    ),
    "minimax": (
        lambda r: -np.log(sigmoid(r)).mean(),
        lambda f: -np.log(1 - sigmoid(f)).mean(),
        lambda f: np.log(1 - sigmoid(f)).sum(),
    ),
    "lsgan": (
        lambda r: 0.5 * ((r - 1) ** 2).mean(),
        lambda f: 0.5 * (f**2).mean(),
        lambda f: 0.5 * ((f - 1) ** 2).sum(),
    ),
    "hinge": (
        lambda r: -np.minimum(0, -1 + r).mean(),
        lambda f: -np.minimum(0, -1 - f).mean(),
        lambda f: -f.sum(),
    ),
    "wgan-gp": (lambda r: -r.mean(), lambda f: f.mean(), lambda f: -f.sum()),
}
# Derivatives of a fake image's part of G's loss by its logit.
SLOPES = {
    "non-saturating": lambda f: -sigmoid(-f),
    "minimax": lambda f: -sigmoid(f),
    "lsgan": lambda f: f - 1,
    "hinge": lambda f: -np.ones_like(f),
    "wgan-gp": lambda f: -np.ones_like(f),
}


def test_every_loss_has_its_name_and_its_oracle() -> None:
    for name in LOSSES:
        validate(RunConfig(loss=name))  # type: ignore[arg-type]
    assert set(PAPERS) == set(SLOPES) == set(ALONE)
    with pytest.raises(ValueError, match=r"'wasserstein'.*wgan-gp"):
        validate(RunConfig(loss="wasserstein"))  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ALONE)
def test_values_are_those_of_the_paper(name: str) -> None:
    real, fake, generator = PAPERS[name]
    expected = real(REAL.double().numpy()) + fake(FAKE.double().numpy())
    assert LOSSES[name].discriminator(REAL, FAKE).item() == pytest.approx(expected, rel=1e-6)
    assert 4 * LOSSES[name].generator(FAKE).item() == pytest.approx(
        generator(FAKE.double().numpy()), rel=1e-6
    )


@pytest.mark.parametrize("name", ALONE)
def test_feedback_is_the_slope_of_the_mean_loss(name: str) -> None:
    """With D(x) = w.x the gradient at an image is its slope times w, divided by the number of images."""
    images = torch.randn(9, 1, 3, 5, generator=torch.Generator().manual_seed(0))
    d = d_node_of(RunConfig(batch_size=4, loss=name, d_widths=()), images)  # type: ignore[arg-type]
    (weight,) = (p for p in d.discriminator.parameters() if p.numel() == 15)
    logits = d.discriminator(images).detach().double().numpy()
    expected = torch.from_numpy(SLOPES[name](logits)).float() @ weight.detach() / 9
    torch.testing.assert_close(d.compute_feedback(images, ()).flatten(1), expected, rtol=1e-5, atol=1e-7)


def quadratic(images: Tensor) -> Tensor:
    """|x|^2 / 2, whose gradient is x."""
    return images.square().flatten(1).sum(1, keepdim=True) / 2


def test_r1_of_a_linear_and_of_a_quadratic_discriminator() -> None:
    images = torch.randn(12, 1, 3, 5, generator=torch.Generator().manual_seed(1))
    linear = nn.Sequential(nn.Flatten(), nn.Linear(15, 1))
    weight = linear[1].weight
    assert isinstance(weight, Tensor)
    torch.testing.assert_close(r1_penalty(linear, images), weight.square().sum() / 2)
    (by_weight,) = torch.autograd.grad(r1_penalty(linear, images), weight)
    torch.testing.assert_close(by_weight, weight.detach())
    torch.testing.assert_close(r1_penalty(quadratic, images), images.square().flatten(1).sum(1).mean() / 2)


def test_gradient_penalty_of_a_linear_and_of_a_quadratic_discriminator() -> None:
    random = torch.Generator().manual_seed(2)
    reals, fakes = torch.randn(2, 6, 1, 2, 2, generator=random)
    mix = torch.rand(6, 1, 1, 1, generator=random)
    linear = nn.Sequential(nn.Flatten(), nn.Linear(4, 1))
    weight = linear[1].weight
    assert isinstance(weight, Tensor)
    norm = weight.norm()
    torch.testing.assert_close(gradient_penalty(linear, reals, fakes, mix), (norm - 1).square())
    # d/dw (|w| - 1)^2 = 2 (|w| - 1) w / |w|
    (by_weight,) = torch.autograd.grad(gradient_penalty(linear, reals, fakes, mix), weight)
    torch.testing.assert_close(by_weight, (2 * (norm - 1) * weight / norm).detach())
    between = (mix * reals + (1 - mix) * fakes).flatten(1)
    torch.testing.assert_close(
        gradient_penalty(quadratic, reals, fakes, mix), (between.norm(dim=1) - 1).square().mean()
    )


def test_gradient_penalty_of_a_dead_discriminator_can_be_differentiated() -> None:
    linear = nn.Sequential(nn.Flatten(), nn.Linear(4, 1))
    weight = linear[1].weight
    assert isinstance(weight, Tensor)
    nn.init.zeros_(weight)
    images = torch.ones(3, 1, 2, 2)
    (by_weight,) = torch.autograd.grad(
        gradient_penalty(linear, images, -images, torch.zeros(3, 1, 1, 1)), weight
    )
    assert bool(torch.isfinite(by_weight).all())


RELATIVISTIC = Loss(lambda real, fake: (fake.mean() - real).exp().mean(), lambda fake: -fake.mean())


@pytest.mark.parametrize("name", [*LOSSES, "own"])
def test_a_step_follows_the_loss_and_its_penalty(name: str) -> None:
    """The gradient of a D step with twice as many generated images as real ones, against plain autograd."""
    loss = LOSSES.get(name, RELATIVISTIC)
    setting = loss if name == "own" else name
    config = RunConfig(batch_size=4, g_nodes=2, loss=setting, r1_every=1, r1=0.3, d_widths=(6,))  # type: ignore[arg-type]
    random = torch.Generator().manual_seed(3)
    images, fakes = torch.randn(12, 1, 3, 5, generator=random), torch.randn(8, 1, 3, 5, generator=random)
    d = d_node_of(config, images, node=2)
    net, reals = d.discriminator, d.batches.batch(7)
    total = loss.discriminator(net(reals), net(fakes))
    if name == "wgan-gp":
        mix = torch.rand(8, 1, 1, 1, generator=rng(config.seed, 7, 2, "mix", "data"))
        points = (mix * torch.cat([reals, reals]) + (1 - mix) * fakes).requires_grad_()
        (slope,) = torch.autograd.grad(net(points).sum(), points, create_graph=True)
        total = total + 10 * (slope.flatten(1).norm(dim=1) - 1).square().mean()
    else:
        total = total + 0.3 * r1_penalty(net, reals)
    expected = gradient_of(total, net)
    d.train(7, fakes, d.draw_inputs(7))
    torch.testing.assert_close(last_gradient(net), expected, rtol=1e-4, atol=1e-6)
    assert math.isfinite(d.d_loss)
