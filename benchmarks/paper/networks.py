"""The DCGAN of the paper's experiment, for grey images of 28 pixels."""

from __future__ import annotations

from torch import nn

NOISE_SIZE = 64
CLASSES = 10
_SLOPE = 0.2


def make_dcgan(width: int = 16) -> tuple[nn.Module, nn.Module]:
    """Returns the generator and the discriminator, both with BatchNorm."""
    g = nn.Sequential(
        nn.Linear(NOISE_SIZE, 4 * width * 4 * 4, bias=False),
        nn.Unflatten(1, (4 * width, 4, 4)),
        nn.BatchNorm2d(4 * width),
        nn.ReLU(),
        _make_up(4 * width, 2 * width, 3),
        _make_up(2 * width, width),
        nn.ConvTranspose2d(width, 1, 4, 2, 1),
        nn.Tanh(),
    )
    d = nn.Sequential(
        nn.Conv2d(1, width, 4, 2, 1),
        nn.LeakyReLU(_SLOPE),
        _make_down(width, 2 * width),
        _make_down(2 * width, 4 * width, 3),
        nn.Flatten(),
        nn.Linear(4 * width * 4 * 4, 1),
    )
    return g, d


def _make_down(before: int, after: int, kernel: int = 4) -> nn.Module:
    convolution = nn.Conv2d(before, after, kernel, 2, 1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(after), nn.LeakyReLU(_SLOPE))


def _make_up(before: int, after: int, kernel: int = 4) -> nn.Module:
    convolution = nn.ConvTranspose2d(before, after, kernel, 2, 1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(after), nn.ReLU())
