"""GAN losses of logits, the penalties R1 and WGAN-GP, and joint objectives of several discriminators.

``slopes`` are gradients at the logits.

Losses of discriminators are means over images. Losses of generators are SUMS over images, so that the
feedback of an image does not depend on its batch; a G-Node divides by the number of all images of a round.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid, relu, softplus

from dance.gan.builtin.config.settings import SCHEMES, check_choice

# A discriminator with its parameters: images (n, c, h, w) -> logits (n, 1), or a column for each of several.
Discriminate = Callable[[Tensor], Tensor]


@dataclass(frozen=True, kw_only=True)
class Loss:
    """A GAN objective; each function maps logits (n, discriminators) to a scalar."""

    real: Callable[[Tensor], Tensor]  # the loss of D at real images: a mean
    fake: Callable[[Tensor], Tensor]  # the loss of D at generated images: a mean
    generator: Callable[[Tensor], Tensor]  # the loss of G: a sum
    penalised: bool = False  # whether WGAN-GP's penalty replaces R1
    discriminators: int = 1

    def slopes_of_d(self, logits: Tensor, num_reals: int) -> tuple[float, Tensor]:
        """Returns the loss of D at logits (n, 1), those of real images first, and its gradient there."""
        logits = logits.detach().requires_grad_(True)
        real_logits, fake_logits = torch.split(logits, [num_reals, len(logits) - num_reals])
        loss = self.real(real_logits) + self.fake(fake_logits)
        (slopes,) = torch.autograd.grad(loss, logits)
        return loss.item(), slopes

    def slopes_of_g(self, logits: Tensor) -> tuple[float, Tensor]:
        """Returns the loss of G at logits (n, 1), and its gradient there."""
        logits = logits.detach().requires_grad_(True)
        loss = self.generator(logits)
        (slopes,) = torch.autograd.grad(loss, logits)
        return loss.item(), slopes


class _NonSaturating(Loss):
    """The loss of nearly all runs, whose gradients take a quarter of autograd's time when derived by hand."""

    def slopes_of_d(self, logits: Tensor, num_reals: int) -> tuple[float, Tensor]:
        # A real image costs softplus(-logit) and a fake one softplus(logit). The derivative is a sigmoid.
        signed_logits = logits.detach().clone()
        signed_logits[:num_reals].neg_()
        losses = softplus(signed_logits)
        slopes = torch.sigmoid(signed_logits)
        real_losses, fake_losses = torch.split(losses, [num_reals, len(losses) - num_reals])
        slopes[:num_reals].div_(-num_reals)
        slopes[num_reals:].div_(len(fake_losses))
        return float(real_losses.mean() + fake_losses.mean()), slopes

    def slopes_of_g(self, logits: Tensor) -> tuple[float, Tensor]:
        return float(softplus(-logits).sum()), -torch.sigmoid(-logits)


def _log_softplus(x: Tensor) -> Tensor:
    """Returns log(log(1 + exp(x))), which is x below -20, where the inner logarithm would vanish."""
    return torch.where(x < -20, x, softplus(x.clamp_min(-20)).log())


LOSSES: dict[str, Loss] = {
    # Goodfellow et al. 2014, section 3: -log D(G(z)) gives G a gradient where D is sure.
    "non-saturating": _NonSaturating(
        real=lambda logits: softplus(-logits).mean(),
        fake=lambda logits: softplus(logits).mean(),
        generator=lambda logits: softplus(-logits).sum(),
    ),
    # Goodfellow et al. 2014, eq. 1: both play for the same value, log(1 - D(G(z))).
    "minimax": Loss(
        real=lambda logits: softplus(-logits).mean(),
        fake=lambda logits: softplus(logits).mean(),
        generator=lambda logits: -softplus(logits).sum(),
    ),
    # Mao et al. 2017, eq. 9: least squares towards 1 for real and 0 for fake.
    "lsgan": Loss(
        real=lambda logits: (logits - 1).square().mean() / 2,
        fake=lambda logits: logits.square().mean() / 2,
        generator=lambda logits: (logits - 1).square().sum() / 2,
    ),
    # Miyato et al. 2018, eqs. 16 and 17.
    "hinge": Loss(
        real=lambda logits: relu(1 - logits).mean(),
        fake=lambda logits: relu(1 + logits).mean(),
        generator=lambda logits: -logits.sum(),
    ),
    # Gulrajani et al. 2017, eq. 3, without the penalty's term.
    "wgan-gp": Loss(
        real=lambda logits: -logits.mean(),
        fake=lambda logits: logits.mean(),
        generator=lambda logits: -logits.sum(),
        penalised=True,
    ),
    # Nguyen et al. 2017, eq. 1, with alpha = beta = 1 and D_i = softplus(logit i): D1 rewards real images, D2
    # generated ones, and G minimises KL(real || generated) + KL(generated || real).
    "d2gan": Loss(
        real=lambda logits: (softplus(logits[:, 1]) - _log_softplus(logits[:, 0])).mean(),
        fake=lambda logits: (softplus(logits[:, 0]) - _log_softplus(logits[:, 1])).mean(),
        generator=lambda logits: (_log_softplus(logits[:, 1]) - softplus(logits[:, 0])).sum(),
        discriminators=2,
    ),
}


def with_generator_classifier(loss: Loss, weight: float) -> Loss:
    """Extends a loss to several generators and a classifier of them (Hoang et al. 2018, eq. 2).

    The last column of logits is the log-probability of the correct generator. D maximises its mean; so do the
    generators, with this weight, and thereby learn to generate different images.
    """
    return replace(
        loss,
        real=lambda logits: loss.real(logits[:, :-1]),
        fake=lambda logits: loss.fake(logits[:, :-1]) - logits[:, -1].mean(),
        generator=lambda logits: loss.generator(logits[:, :-1]) - weight * logits[:, -1].sum(),
    )


def r1_penalty(discriminate: Discriminate, images: Tensor) -> Tensor:
    """Returns the mean of |gradient of D at a real image|^2 / 2 (Mescheder et al. 2018, eq. 9)."""
    return _gradient_at(discriminate, images).square().sum(1).mean() / 2


def gradient_penalty(discriminate: Discriminate, reals: Tensor, fakes: Tensor, mix: Tensor) -> Tensor:
    """Returns the mean of (|gradient of D| - 1)^2 between pairs of images (Gulrajani et al. 2017, eq. 3).

    `reals` and `fakes`, (n, c, h, w), are paired by index. `mix`, (n, 1, 1, 1) in [0, 1], is the weight of
    the real image in each pair.
    """
    points = reals + (1 - mix) * (fakes - reals)
    squared_norm = _gradient_at(discriminate, points).square().sum(1)
    norm = (squared_norm + 1e-12).sqrt()  # sqrt has no derivative at 0, where a dead D would be
    return (norm - 1).square().mean()


def _gradient_at(discriminate: Discriminate, images: Tensor) -> Tensor:
    """Returns each logit's gradient at its image, (n, c * h * w); those of several D are concatenated."""
    points = images.detach().requires_grad_(True)
    logit_sums = [logits.sum() for logits in discriminate(points).unbind(1)]
    gradients = []
    for logit_sum in logit_sums:
        (gradient,) = torch.autograd.grad(logit_sum, points, create_graph=True)
        gradients.append(gradient.flatten(1))
    return gradients[0] if len(gradients) == 1 else torch.cat(gradients, 1)


@dataclass(frozen=True, kw_only=True)
class Weighting:
    """The joint objective phi(l_1 ... l_N) of a G-Node and N discriminators, l_i being their logits.

    A D-Node sends the gradient of its logits and, beside it, the logits; the chain rule at the G-Node,
        d phi / dx = sum_i (d phi / d l_i) (d l_i / dx),
    gives the gradient of phi itself, up to what a codec loses of d l_i / dx. With L the generator's loss of
    one image (`loss` sums it over logits of any shape), `sharpness` lambda and `shares` pi_i, the schemes
    are:
        mean   mean_i L(l_i)
        f2u    L(max_i l_i): the most forgiving discriminator alone (Yonetani et al. 2019, F2U)
        f2a    L of D = sum_i softmax_i(lambda D_i) D_i with D_i = sigmoid(l_i) (Yonetani et al. 2019, F2A;
               there lambda is learnt, here it is given)
        gman   sum_i softmax_i(lambda V_i) V_i, V_i the batch's mean loss: harsher ones weigh more (Durugkar
               et al. 2017, GMAN)
        ua     L(logsumexp_i(log pi_i + l_i)): the odds of the mixture, pi_i the share of all images at i
               (Zhang et al. 2021, UA-GAN); without R1 it collapsed to one mode
    """

    scheme: str
    loss: Callable[[Tensor], Tensor]
    sharpness: float = 1.0
    shares: Sequence[float] = ()

    def objective(self, logits: Tensor) -> Tensor:
        """Returns phi, summed over images; `logits` (N, n) has one row per discriminator."""
        if self.scheme == "mean":
            return self.loss(logits) / len(logits)
        if self.scheme == "f2u":
            return self.loss(logits.max(0).values)
        if self.scheme == "f2a":
            log_weights = torch.log_softmax(self.sharpness * torch.sigmoid(logits), 0)
            log_real = torch.logsumexp(log_weights + logsigmoid(logits), 0)
            log_fake = torch.logsumexp(log_weights + logsigmoid(-logits), 0)
            return self.loss(log_real - log_fake)
        if self.scheme == "gman":
            batch_size = logits.shape[1]
            mean_losses = torch.stack([self.loss(row) for row in logits]) / batch_size
            weights = torch.softmax(self.sharpness * mean_losses, 0)
            return batch_size * (weights * mean_losses).sum()
        if self.scheme == "ua":
            log_prior = torch.tensor(self.shares, dtype=logits.dtype, device=logits.device).log()
            return self.loss(torch.logsumexp(log_prior[:, None] + logits, 0))
        raise ValueError(f"feedback weights: unknown {self.scheme!r}; choose from {', '.join(SCHEMES)}")

    def combine_feedback(self, gradients: Sequence[Tensor], logits: Sequence[Tensor]) -> Tensor:
        """Returns the gradient of phi at the images from each discriminator's gradients and logits."""
        rows = torch.stack(list(logits)).requires_grad_(True)
        (slopes,) = torch.autograd.grad(self.objective(rows), rows)
        total = torch.zeros_like(gradients[0])
        for slope, gradient in zip(slopes, gradients, strict=True):
            per_image_shape = (-1,) + (1,) * (gradient.dim() - 1)
            total += slope.view(per_image_shape) * gradient
        return total


def loss_named(name: str) -> Loss:
    """Returns the loss that `--loss` names. Raises ValueError for an unknown name."""
    check_choice("loss", name, tuple(LOSSES))
    return LOSSES[name]
