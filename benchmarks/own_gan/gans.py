"""The losses and the training step of each task, which all methods share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import l1_loss, softplus

from benchmarks.own_gan import networks
from benchmarks.own_gan.images import Images
from benchmarks.own_gan.tasks import Task
from dance.gan.builtin.nodes.augment import augment_images

_R1_GAMMA = 0.1
_R1_EVERY = 8  # steps
_L1_WEIGHT = 100.0  # as in pix2pix


class Gan:
    """Both networks with their optimizers. ``randn`` draws the noise, and conditions are ignored."""

    betas = (0.5, 0.99)

    def __init__(self, g: nn.Module, d: nn.Module, learning_rate: float) -> None:
        self.g = g
        self.d = d
        self.g_adam: torch.optim.Optimizer = torch.optim.Adam(
            g.parameters(), learning_rate, self.betas, fused=True
        )
        self.d_adam = torch.optim.Adam(d.parameters(), learning_rate, self.betas, fused=True)
        self.randn: Callable[..., Tensor] = torch.randn
        self.d_steps = 0

    def step(self, real: Images) -> None:
        fake = self.generate(real.conditions)
        self.step_discriminator(real, fake)
        self.step_generator(real, fake)

    def step_discriminator(self, real: Images, fake: Tensor) -> None:
        self.d_adam.zero_grad()
        torch.autograd.backward(self._compute_discriminator_loss(real, fake.detach()))
        self.d_adam.step()
        self.d_steps += 1

    def step_generator(self, real: Images, fake: Tensor) -> None:
        self.g_adam.zero_grad()
        self.d.requires_grad_(False)  # saves gradients that nothing uses
        loss = self._compute_generator_loss(real, fake)
        self.d.requires_grad_(True)
        torch.autograd.backward(loss)
        self.g_adam.step()

    def make_inputs(self, real: Images) -> tuple[Tensor, ...]:
        return self._make_inputs(real.conditions)

    def generate(self, conditions: Tensor) -> Tensor:
        pixels: Tensor = self.g(*self._make_inputs(conditions))
        return pixels

    def _make_inputs(self, conditions: Tensor) -> tuple[Tensor, ...]:
        return (self.randn(len(conditions), networks.NOISE_SIZE),)

    def _judge(self, pixels: Tensor, conditions: Tensor) -> Tensor:
        logits: Tensor = self.d(pixels)
        return logits

    def _compute_discriminator_loss(self, real: Images, fake: Tensor) -> Tensor:
        real_logits = self._judge(real.pixels, real.conditions)
        return (softplus(-real_logits) + softplus(self._judge(fake, real.conditions))).mean()

    def _compute_generator_loss(self, real: Images, fake: Tensor) -> Tensor:
        return softplus(-self._judge(fake, real.conditions)).mean()


class _RegularizedGan(Gan):
    """Adds DiffAugment (Zhao et al. 2020) and a lazy R1 penalty (Karras et al. 2020)."""

    betas = (0.0, 0.99)

    def _judge(self, pixels: Tensor, conditions: Tensor) -> Tensor:
        seed = int(torch.randint(2**31, ()))
        return super()._judge(augment_images(pixels, ("colour", "shift"), seed), conditions)

    def _compute_discriminator_loss(self, real: Images, fake: Tensor) -> Tensor:
        loss = super()._compute_discriminator_loss(real, fake)
        if self.d_steps % _R1_EVERY:
            return loss
        pixels = real.pixels.clone().requires_grad_()
        (slopes,) = torch.autograd.grad(self._judge(pixels, real.conditions).sum(), pixels, create_graph=True)
        return loss + _R1_EVERY * _R1_GAMMA / 2 * slopes.square().sum((1, 2, 3)).mean()


class _ConditionalGan(Gan):
    """Both networks also take the conditions."""

    def _make_inputs(self, conditions: Tensor) -> tuple[Tensor, ...]:
        return *super()._make_inputs(conditions), conditions

    def _judge(self, pixels: Tensor, conditions: Tensor) -> Tensor:
        logits: Tensor = self.d(pixels, conditions)
        return logits


class _Pix2pix(_ConditionalGan):
    """The generator takes no noise, and has a reconstruction loss (Isola et al. 2017)."""

    def _make_inputs(self, conditions: Tensor) -> tuple[Tensor, ...]:
        return (conditions,)

    def _compute_generator_loss(self, real: Images, fake: Tensor) -> Tensor:
        return super()._compute_generator_loss(real, fake) + _L1_WEIGHT * l1_loss(fake, real.pixels)


_RECIPES: dict[str, tuple[Callable[[], networks.Networks], type[Gan]]] = {
    "dcgan": (networks.make_dcgan, Gan),
    "residual": (networks.make_residual, _RegularizedGan),
    "pix2pix": (networks.make_pix2pix, _Pix2pix),
    "conditional": (networks.make_conditional, _ConditionalGan),
    "mlp": (networks.make_mlps, Gan),
    "mlp-bn": (partial(networks.make_mlps, batch_norm=True), Gan),
}


def make_gan(task: Task, seed: int) -> Gan:
    """Seeds torch, and returns new networks."""
    torch.manual_seed(seed)
    make_networks, _ = _RECIPES[task.network]
    g, d = make_networks()
    for network in (g, d):
        network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # faster on a CPU
    return join_networks(task, g, d)


def join_networks(task: Task, g: nn.Module, d: nn.Module) -> Gan:
    _, gan_class = _RECIPES[task.network]
    return gan_class(g, d, task.learning_rate)
