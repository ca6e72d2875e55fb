"""Networks for digits with BatchNorm, spectral norm, dropout, noise and frozen layers."""

from __future__ import annotations

import random

import numpy as np
import torch
from torch import Tensor, nn

LATENT = 6


class Generator(nn.Module):
    """Takes noise as maps of one pixel, as in PyTorch's tutorial, and uses all global random generators."""

    def __init__(self, classes: int = 0) -> None:
        super().__init__()
        self.labels = nn.Embedding(classes, LATENT) if classes else None
        self.frozen = nn.Linear(LATENT, LATENT).requires_grad_(False)
        self.mapping = nn.utils.spectral_norm(nn.Linear(LATENT, LATENT))
        self.first = nn.utils.parametrizations.spectral_norm(nn.ConvTranspose2d(LATENT, 4, 4))
        self.norm = nn.BatchNorm2d(4)
        self.last = nn.Sequential(nn.ReLU(), nn.Dropout(0.1), nn.ConvTranspose2d(4, 1, 4, 2, 1), nn.Tanh())
        self.register_buffer("limit", torch.tensor(torch.inf))

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        code = self.mapping(self.frozen(noise[:, :, 0, 0]))
        code = code if self.labels is None else code + self.labels(labels)
        maps = self.norm(self.first(code[:, :, None, None])).minimum(self.limit)
        if self.training:
            maps = maps * (1 + 0.01 * random.random() + 0.01 * np.random.rand())  # noqa: NPY002
        return self.last(maps + 0.01 * torch.randn_like(maps))


class Discriminator(nn.Module):
    """Gives probabilities, (n,)."""

    def __init__(self, classes: int = 0) -> None:
        super().__init__()
        self.frozen = nn.Conv2d(1, 2, 3, padding=1).requires_grad_(False)
        self.main = nn.Sequential(
            nn.utils.spectral_norm(nn.Conv2d(2, 4, 4, 2, 1)),
            nn.BatchNorm2d(4),
            nn.LeakyReLU(0.2, inplace=True),
            nn.Dropout2d(0.2),
            nn.Conv2d(4, 1, 4),
        )
        self.labels = nn.Embedding(classes, 1) if classes else None

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        logits = self.main(self.frozen(images)).view(-1, 1)
        return (logits if self.labels is None else logits + self.labels(labels)).sigmoid().squeeze(1)


def generator(shape: object) -> nn.Module:
    return Generator(shape.classes)  # type: ignore[attr-defined]


def discriminator(shape: object) -> nn.Module:
    return Discriminator(shape.classes)  # type: ignore[attr-defined]
