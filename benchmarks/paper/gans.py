"""The losses and the training step, which all methods share."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.functional import softplus

from benchmarks.paper import networks
from benchmarks.paper.images import Images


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
