"""The generator and the discriminator of each task."""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import Tensor, nn

NOISE_SIZE = 64
CLASSES = 10
_SLOPE = 0.2
_DCGAN_WIDTH = 16
_RESIDUAL_WIDTH = 16
_PIX2PIX_WIDTH = 16

Networks = tuple[nn.Module, nn.Module]


def make_dcgan(*, channels: int = 1, side: int = 28, width: int = _DCGAN_WIDTH, classes: int = 0) -> Networks:
    """With BatchNorm in both networks. Each class adds an input to one, and an output to the other."""
    kernel = {28: 3, 32: 4}[side]
    g = nn.Sequential(
        nn.Linear(NOISE_SIZE + classes, 4 * width * 4 * 4, bias=False),
        nn.Unflatten(1, (4 * width, 4, 4)),
        nn.BatchNorm2d(4 * width),
        nn.ReLU(),
        _make_up(4 * width, 2 * width, kernel),
        _make_up(2 * width, width),
        nn.ConvTranspose2d(width, channels, 4, 2, 1),
        nn.Tanh(),
    )
    d = nn.Sequential(
        nn.Conv2d(channels, width, 4, 2, 1),
        nn.LeakyReLU(_SLOPE),
        _make_down(width, 2 * width),
        _make_down(2 * width, 4 * width, kernel),
        nn.Flatten(),
        nn.Linear(4 * width * 4 * 4, 1 + classes),
    )
    return g, d


def make_residual() -> Networks:
    """For 24 colour pixels, without normalization."""
    width = _RESIDUAL_WIDTH
    g = nn.Sequential(
        nn.Linear(NOISE_SIZE, 2 * width * 6 * 6),
        nn.Unflatten(1, (2 * width, 6, 6)),
        _Residual(2 * width),
        nn.ConvTranspose2d(2 * width, width, 4, 2, 1),
        _Residual(width),
        nn.LeakyReLU(_SLOPE),
        nn.ConvTranspose2d(width, 3, 4, 2, 1),
        nn.Tanh(),
    )
    d = nn.Sequential(
        nn.Conv2d(3, width, 4, 2, 1),
        nn.LeakyReLU(_SLOPE),
        nn.Conv2d(width, 2 * width, 4, 2, 1),
        _Residual(2 * width),
        nn.LeakyReLU(_SLOPE),
        nn.Conv2d(2 * width, 4 * width, 3, 2, 1),
        nn.LeakyReLU(_SLOPE),
        nn.Flatten(),
        nn.Linear(4 * width * 3 * 3, 1),
    )
    return g, d


def make_pix2pix() -> Networks:
    """For 28 grey pixels, with BatchNorm in both networks."""
    return _UNet(_PIX2PIX_WIDTH), _PatchDiscriminator(_PIX2PIX_WIDTH)


def make_conditional() -> Networks:
    """MLPs for 32 grey pixels and their classes, with BatchNorm in the generator."""
    return _ConditionalGenerator(32), _ProjectionDiscriminator(32)


def make_mlps(*, batch_norm: bool = False) -> Networks:
    """For 28 grey pixels."""
    g = [*_make_dense(NOISE_SIZE, 128, 256, batch_norm=batch_norm), *_make_picture(256, 28)]
    d = [nn.Flatten(), *_make_dense(28 * 28, 128, 64, batch_norm=batch_norm), nn.Linear(64, 1)]
    return nn.Sequential(*g), nn.Sequential(*d)


class _Residual(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.branch = nn.Sequential(
            nn.LeakyReLU(_SLOPE),
            nn.Conv2d(width, width, 3, 1, 1),
            nn.LeakyReLU(_SLOPE),
            nn.Conv2d(width, width, 3, 1, 1),
        )

    def forward(self, maps: Tensor) -> Tensor:
        change: Tensor = self.branch(maps)
        return maps + change


class _UNet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.to_14 = nn.Sequential(nn.Conv2d(1, width, 4, 2, 1), nn.LeakyReLU(_SLOPE))
        self.to_7 = _make_down(width, 2 * width)
        self.middle = nn.Sequential(
            _make_down(2 * width, 4 * width, kernel=3), _make_up(4 * width, 2 * width, kernel=3)
        )
        self.from_7 = _make_up(4 * width, width)
        self.from_14 = nn.ConvTranspose2d(2 * width, 1, 4, 2, 1)

    def forward(self, drawings: Tensor) -> Tensor:
        large = self.to_14(drawings)
        small = self.to_7(large)
        maps = self.from_7(torch.cat([self.middle(small), small], 1))
        return torch.tanh(self.from_14(torch.cat([maps, large], 1)))


class _PatchDiscriminator(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(2, width, 4, 2, 1),
            nn.LeakyReLU(_SLOPE),
            _make_down(width, 2 * width),
            nn.Conv2d(2 * width, 1, 3),
        )

    def forward(self, pixels: Tensor, drawings: Tensor) -> Tensor:
        logits: Tensor = self.layers(torch.cat([pixels, drawings], 1))
        return logits


class _ConditionalGenerator(nn.Module):
    def __init__(self, side: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(CLASSES, 32)
        dense = _make_dense(NOISE_SIZE + 32, 256, 256, batch_norm=True)
        self.layers = nn.Sequential(*dense, *_make_picture(256, side))

    def forward(self, noise: Tensor, labels: Tensor) -> Tensor:
        pixels: Tensor = self.layers(torch.cat([noise, self.embedding(labels)], 1))
        return pixels


class _ProjectionDiscriminator(nn.Module):
    """Miyato and Koyama 2018."""

    def __init__(self, side: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), *_make_dense(side**2, 256, 128, batch_norm=False))
        self.head = nn.Linear(128, 1 + CLASSES)

    def forward(self, pixels: Tensor, labels: Tensor) -> Tensor:
        logits: Tensor = self.head(self.layers(pixels))
        return logits[:, :1] + logits.gather(1, 1 + labels[:, None])


def _make_down(before: int, after: int, kernel: int = 4) -> nn.Module:
    convolution = nn.Conv2d(before, after, kernel, 2, 1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(after), nn.LeakyReLU(_SLOPE))


def _make_up(before: int, after: int, kernel: int = 4) -> nn.Module:
    convolution = nn.ConvTranspose2d(before, after, kernel, 2, 1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(after), nn.ReLU())


def _make_dense(*widths: int, batch_norm: bool) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for before, after in pairwise(widths):
        layers.append(nn.Linear(before, after))
        if batch_norm:
            layers.append(nn.BatchNorm1d(after))
        layers.append(nn.LeakyReLU(_SLOPE))
    return layers


def _make_picture(width: int, side: int) -> list[nn.Module]:
    return [nn.Linear(width, side**2), nn.Tanh(), nn.Unflatten(1, (1, side, side))]
