"""The losses of a GAN, as means over a batch of logits (n, 1), and the penalties R1 and WGAN-GP."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn.functional import relu, softplus

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import Loss

Discriminate = Callable[[Tensor], Tensor]  # from images to a column of logits for each discriminator


def _log_softplus(x: Tensor) -> Tensor:
    """Returns log(log(1 + exp(x))), which is x below -20, where the inner logarithm would vanish."""
    return torch.where(x < -20, x, softplus(x.clamp_min(-20)).log())


def _cross_entropy(real: Tensor, fake: Tensor) -> Tensor:
    return softplus(-real).mean() + softplus(fake).mean()


def _d2gan(logits: Tensor, rewarded: int) -> Tensor:
    return (softplus(logits[:, 1 - rewarded]) - _log_softplus(logits[:, rewarded])).mean()


LOSSES: Mapping[str, Loss] = {
    # Goodfellow et al. 2014, section 3 and eq. 1.
    "non-saturating": Loss(_cross_entropy, lambda fake: softplus(-fake).mean()),
    "minimax": Loss(_cross_entropy, lambda fake: -softplus(fake).mean()),
    # Mao et al. 2017, eq. 9.
    "lsgan": Loss(
        lambda real, fake: ((real - 1).square().mean() + fake.square().mean()) / 2,
        lambda fake: (fake - 1).square().mean() / 2,
    ),
    # Miyato et al. 2018, eqs. 16 and 17.
    "hinge": Loss(
        lambda real, fake: relu(1 - real).mean() + relu(1 + fake).mean(), lambda fake: -fake.mean()
    ),
    # Gulrajani et al. 2017, eq. 3, without the penalty.
    "wgan-gp": Loss(lambda real, fake: fake.mean() - real.mean(), lambda fake: -fake.mean()),
    # Nguyen et al. 2017, eq. 1, with alpha = beta = 1. The first column rewards real images.
    "d2gan": Loss(lambda real, fake: _d2gan(real, 0) + _d2gan(fake, 1), lambda fake: -_d2gan(fake, 1)),
}


def choose_loss(config: RunConfig) -> Loss:
    """Returns the run's loss.

    In a mixture (Hoang et al. 2018, eq. 2) the last column of the logits is the log-probability of the right
    generator. Both networks maximize it, and so the generators learn to differ.
    """
    loss = config.own_loss() or LOSSES[str(config.loss)]
    if config.mixture == 1:
        return loss
    return Loss(
        lambda real, fake: loss.discriminator(real[:, :-1], fake[:, :-1]) - fake[:, -1].mean(),
        lambda fake: loss.generator(fake[:, :-1]) - config.mixture_weight * fake[:, -1].mean(),
    )


def r1_penalty(discriminate: Discriminate, images: Tensor) -> Tensor:
    """Returns the mean of |gradient of D at a real image|^2 / 2 (Mescheder et al. 2018, eq. 9)."""
    points = images.detach().requires_grad_(True)
    return r1_of_logits(discriminate(points), points)


def r1_of_logits(logits: Tensor, images: Tensor) -> Tensor:
    """Returns `r1_penalty` from the graph of a pass that has already been made."""
    return _compute_squared_slopes(logits, images).mean() / 2


def gradient_penalty(discriminate: Discriminate, reals: Tensor, fakes: Tensor, mix: Tensor) -> Tensor:
    """Returns the mean of (|gradient of D| - 1)^2 between pairs of images (Gulrajani et al. 2017, eq. 3).

    ``mix``, (n, 1, 1, 1), is the weight of the real image in each pair.
    """
    points = torch.lerp(fakes, reals, mix).detach().requires_grad_(True)
    squared_slopes = _compute_squared_slopes(discriminate(points), points)
    slopes = (squared_slopes + 1e-12).sqrt()  # sqrt has no derivative at 0, where a dead D would be
    return (slopes - 1).square().mean()


def _compute_squared_slopes(logits: Tensor, points: Tensor) -> Tensor:
    columns = logits.unbind(1)
    gradients = [torch.autograd.grad(column.sum(), points, create_graph=True)[0] for column in columns]
    return torch.cat([gradient.flatten(1) for gradient in gradients], 1).square().sum(1)
