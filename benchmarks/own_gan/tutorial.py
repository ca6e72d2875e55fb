"""The DCGAN of PyTorch's tutorial at 32 pixels and a width of 12, whose steps `link.py` counts."""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional

import dance.data
from benchmarks.own_gan.networks import Gan

_NOISE_SIZE = 100
_WIDTHS = (12, 24, 48)


def load_site_images(site: int, sites: int) -> Tensor:
    """Returns a part of Fashion-MNIST, which is sorted by class and padded to 32 pixels."""
    data = dance.data.load("fashion-mnist")
    assert data.labels is not None
    rows = data.labels.argsort(stable=True).tensor_split(sites)[site]
    return functional.pad(data.images[rows], [2] * 4, value=-1.0)


def make_tutorial_gan() -> Gan:
    """The two convolutions from and to one pixel are written as the linear layers that they equal."""
    torch.manual_seed(0)
    first, *_, last = _WIDTHS
    g: list[nn.Module] = [nn.Linear(_NOISE_SIZE, 16 * last, bias=False), nn.Unflatten(1, (last, 4, 4))]
    for before, after in pairwise([*reversed(_WIDTHS), 1]):
        g += [nn.BatchNorm2d(before), nn.ReLU(True), nn.ConvTranspose2d(before, after, 4, 2, 1, bias=False)]
    g.append(nn.Tanh())
    d: list[nn.Module] = [nn.Conv2d(1, first, 4, 2, 1, bias=False), nn.LeakyReLU(0.2, True)]
    for before, after in pairwise(_WIDTHS):
        d += [nn.Conv2d(before, after, 4, 2, 1, bias=False), nn.BatchNorm2d(after), nn.LeakyReLU(0.2, True)]
    d += [nn.Flatten(), nn.Linear(16 * last, 1, bias=False)]
    networks = nn.Sequential(*g), nn.Sequential(*d)
    for network in networks:
        for name, parameter in network.named_parameters():
            if name.endswith("weight"):
                nn.init.normal_(parameter, float(parameter.dim() == 1), 0.02)
        network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # a fifth faster
    return Gan(*networks, learning_rate=1e-3, noise_size=_NOISE_SIZE)
