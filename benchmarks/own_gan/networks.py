"""The networks, and the training step that all methods share."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn.functional import softplus

from benchmarks.own_gan.images import SIDE
from benchmarks.own_gan.tasks import Task

NOISE_SIZE = 32
_DCGAN_WIDTH = 8
_BETAS = (0.5, 0.99)


class Gan:
    """Both networks with their optimizers. ``randn`` draws the noise."""

    def __init__(
        self, g: nn.Module, d: nn.Module, learning_rate: float, noise_size: int = NOISE_SIZE
    ) -> None:
        self.g = g
        self.d = d
        self.g_adam = torch.optim.Adam(g.parameters(), learning_rate, _BETAS, fused=True)
        self.d_adam = torch.optim.Adam(d.parameters(), learning_rate, _BETAS, fused=True)
        self.randn: Callable[..., Tensor] = torch.randn
        self._noise_size = noise_size

    def generate(self, count: int) -> Tensor:
        images: Tensor = self.g(self.randn(count, self._noise_size))
        return images

    def step(self, real: Tensor) -> None:
        fake = self.generate(len(real))
        self.step_discriminator(real, fake)
        self.step_generator(self.compute_generator_loss(fake))

    def step_discriminator(self, real: Tensor, fake: Tensor) -> None:
        losses = softplus(-self.d(real)) + softplus(self.d(fake.detach()))
        self.d_adam.zero_grad()
        torch.autograd.backward(losses.mean())
        self.d_adam.step()

    def compute_generator_loss(self, fake: Tensor) -> Tensor:
        self.d.requires_grad_(False)  # saves gradients that nothing uses
        loss = softplus(-self.d(fake)).mean()
        self.d.requires_grad_(True)
        return loss

    def step_generator(self, loss: Tensor) -> None:
        self.g_adam.zero_grad()
        torch.autograd.backward(loss)
        self.g_adam.step()


def make_gan(task: Task, seed: int) -> Gan:
    """Seeds torch, and returns new networks."""
    torch.manual_seed(seed)
    g_layers, d_layers = _make_mlp_layers() if task.network == "mlp" else _make_dcgan_layers()
    g = _join_layers(g_layers, keeps_batch_norm=task.g_batch_norm)
    d = _join_layers(d_layers, keeps_batch_norm=task.d_batch_norm)
    return Gan(g, d, task.learning_rate)


def _join_layers(layers: list[nn.Module], *, keeps_batch_norm: bool) -> nn.Module:
    if not keeps_batch_norm:
        layers = [layer for layer in layers if not isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d)]
    return nn.Sequential(*layers)


def _make_mlp_layers() -> tuple[list[nn.Module], list[nn.Module]]:
    g = [*_make_dense_layers(NOISE_SIZE, 128, 256, SIDE**2), nn.Tanh(), nn.Unflatten(1, (1, SIDE, SIDE))]
    d = [nn.Flatten(), *_make_dense_layers(SIDE**2, 128, 64, 1)]
    return g, d


def _make_dense_layers(*widths: int) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for before, after in pairwise(widths[:-1]):
        layers += [nn.Linear(before, after), nn.BatchNorm1d(after), nn.LeakyReLU(0.2)]
    return [*layers, nn.Linear(widths[-2], widths[-1])]


def _make_dcgan_layers() -> tuple[list[nn.Module], list[nn.Module]]:
    """The feature maps have sides of 4, 7 and 14 pixels."""
    narrow = _DCGAN_WIDTH
    wide = 2 * _DCGAN_WIDTH
    g: list[nn.Module] = [nn.Linear(NOISE_SIZE, 16 * wide), nn.Unflatten(1, (wide, 4, 4))]
    g += [nn.BatchNorm2d(wide), nn.ReLU(), nn.ConvTranspose2d(wide, narrow, 3, 2, 1)]
    g += [nn.BatchNorm2d(narrow), nn.ReLU(), nn.ConvTranspose2d(narrow, 1, 4, 2, 1), nn.Tanh()]
    d: list[nn.Module] = [nn.Conv2d(1, narrow, 4, 2, 1), nn.LeakyReLU(0.2)]
    d += [nn.Conv2d(narrow, wide, 3, 2, 1), nn.BatchNorm2d(wide), nn.LeakyReLU(0.2)]
    d += [nn.Flatten(), nn.Linear(16 * wide, 1)]
    return g, d
