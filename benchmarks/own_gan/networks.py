"""The step of PyTorch's DCGAN tutorial, with its networks at 32 pixels and a width of 12, or with MLPs."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.own_gan.tasks import Examples, Task

CLASSES = 10
_RATE = 1e-3
_DCGAN_NOISE = 100
_DCGAN_WIDTHS = (12, 24, 48)
_MARGIN = 2  # pads images of 28 pixels to 32
_MLP_NOISE = 16
_MLP_WIDTH = 128
_MLP_SIDE = 8


class Network(nn.Module):
    """Layers whose input is joined with one-hot labels, if it gets any."""

    def __init__(self, layers: list[nn.Module]) -> None:
        super().__init__()
        self.layers = nn.Sequential(*layers)

    def forward(self, inputs: Tensor, labels: Tensor | None) -> Tensor:
        if labels is not None:
            inputs = torch.cat([inputs.flatten(1), functional.one_hot(labels, CLASSES)], 1)
        outputs: Tensor = self.layers(inputs)
        return outputs


class Gan:
    """Both networks with their optimizers. ``randn`` draws the noise.

    Each batch of the generator also holds ``extra_rows`` of plain noise, which only its BatchNorm sees.
    """

    def __init__(self, task: Task, seed: int) -> None:
        torch.manual_seed(seed)
        self.randn: Callable[..., Tensor] = torch.randn
        self.extra_rows = 0
        self._is_conditional = task.is_conditional
        if task.network == "dcgan":
            self.g, self.d = _make_dcgan()
            self._noise_size = _DCGAN_NOISE
            self._margin = _MARGIN
        else:
            self.g, self.d = _make_mlps(task)
            self._noise_size = _MLP_NOISE
            self._margin = 0
        self.g_adam = torch.optim.Adam(self.g.parameters(), _RATE, (0.5, 0.999), fused=True)
        self.d_adam = torch.optim.Adam(self.d.parameters(), _RATE, (0.5, 0.999), fused=True)

    def generate(self, labels: Tensor) -> Examples:
        """Returns a padded image for each label. Only a conditional generator sees the labels."""
        noise = self.randn(len(labels), self._noise_size)
        if self.extra_rows:
            noise = torch.cat([noise, torch.randn(self.extra_rows, self._noise_size)])
        images = self.g(noise, labels if self._is_conditional else None)
        return Examples(images[: len(labels)], labels)

    @torch.no_grad()
    def sample(self, labels: Tensor) -> Tensor:
        """Returns images of the size of the real ones."""
        return functional.pad(self.generate(labels).images, [-self._margin] * 4)

    def step(self, real: Examples) -> None:
        fake = self.generate(real.labels)
        self.step_discriminator(real, fake)
        self.g_adam.zero_grad()
        torch.autograd.backward(self.compute_generator_loss(fake))
        self.g_adam.step()

    def step_discriminator(self, real: Examples, fake: Examples) -> None:
        padded = functional.pad(real.images, [self._margin] * 4, value=-1.0)
        real_loss = self._compute_loss(padded, real.labels, 1.0)
        fake_loss = self._compute_loss(fake.images.detach(), fake.labels, 0.0)
        self.d_adam.zero_grad()
        torch.autograd.backward(real_loss + fake_loss)
        self.d_adam.step()

    def compute_generator_loss(self, fake: Examples) -> Tensor:
        self.d.requires_grad_(False)  # saves gradients that nothing uses
        loss = self._compute_loss(fake.images, fake.labels, 1.0)
        self.d.requires_grad_(True)
        return loss

    def _compute_loss(self, images: Tensor, labels: Tensor, target: float) -> Tensor:
        logits = self.d(images, labels if self._is_conditional else None)
        return functional.binary_cross_entropy_with_logits(logits, torch.full_like(logits, target))


def _make_dcgan() -> tuple[Network, Network]:
    """The two convolutions from and to one pixel are written as the linear layers that they equal."""
    first, *_, last = _DCGAN_WIDTHS
    g: list[nn.Module] = [nn.Linear(_DCGAN_NOISE, 16 * last, bias=False), nn.Unflatten(1, (last, 4, 4))]
    for before, after in pairwise([*reversed(_DCGAN_WIDTHS), 1]):
        g += [nn.BatchNorm2d(before), nn.ReLU(True), nn.ConvTranspose2d(before, after, 4, 2, 1, bias=False)]
    g.append(nn.Tanh())
    d: list[nn.Module] = [nn.Conv2d(1, first, 4, 2, 1, bias=False), nn.LeakyReLU(0.2, True)]
    for before, after in pairwise(_DCGAN_WIDTHS):
        d += [nn.Conv2d(before, after, 4, 2, 1, bias=False), nn.BatchNorm2d(after), nn.LeakyReLU(0.2, True)]
    d += [nn.Flatten(), nn.Linear(16 * last, 1, bias=False)]
    networks = Network(g), Network(d)
    for network in networks:
        for name, parameter in network.named_parameters():
            if name.endswith("weight"):
                nn.init.normal_(parameter, float(parameter.dim() == 1), 0.02)
        network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # a fifth faster
    return networks


def _make_mlps(task: Task) -> tuple[Network, Network]:
    label_size = CLASSES if task.is_conditional else 0
    g: list[nn.Module] = []
    for before in (_MLP_NOISE + label_size, _MLP_WIDTH):
        g += [nn.Linear(before, _MLP_WIDTH), nn.BatchNorm1d(_MLP_WIDTH), nn.ReLU()]
    g += [nn.Linear(_MLP_WIDTH, _MLP_SIDE**2), nn.Tanh(), nn.Unflatten(1, (1, _MLP_SIDE, _MLP_SIDE))]
    d: list[nn.Module] = [nn.Flatten()]
    for before in (_MLP_SIDE**2 + label_size, _MLP_WIDTH):
        d += [nn.Linear(before, _MLP_WIDTH), nn.LeakyReLU(0.2)]
    d.append(nn.Linear(_MLP_WIDTH, 1))
    return Network(g), Network(d)
