"""Multilayer perceptrons for images of any size; the default, and fast on a CPU."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

from torch import Tensor, nn

from dance.gan.builtin.models.layers import Logit, NetShape, condition_noise, linear, noise_width, norm_layer


class Generator(nn.Module):
    """Maps noise (n, latent) and optional labels (n,) to images (n, c, h, w) in [-1, 1]."""

    def __init__(self, shape: NetShape, widths: Sequence[int]) -> None:
        super().__init__()
        self.shape = shape
        sizes = (noise_width(shape), *widths)
        layers: list[nn.Module] = []
        for in_features, out_features in pairwise(sizes):
            layers += [nn.Linear(in_features, out_features), nn.ReLU()]
        layers += [nn.Linear(sizes[-1], math.prod(shape.image)), nn.Tanh()]
        self.layers = nn.Sequential(*layers)

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        images: Tensor = self.layers(condition_noise(noise, labels, self.shape))
        return images.view(-1, *self.shape.image)


class Discriminator(nn.Module):
    """Maps images (n, c, h, w) and optional labels (n,) to one logit per image, (n, 1)."""

    def __init__(self, shape: NetShape, widths: Sequence[int], norm: str = "none") -> None:
        super().__init__()
        sizes = (math.prod(shape.image), *widths)
        layers: list[nn.Module] = [nn.Flatten()]
        for in_features, out_features in pairwise(sizes):
            layers += [
                linear(norm, in_features, out_features),
                norm_layer(norm, out_features),
                nn.LeakyReLU(0.2),
            ]
        self.layers = nn.Sequential(*layers)
        self.logit = Logit(norm, sizes[-1], shape)

    def forward(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        logits: Tensor = self.logit(self.layers(images), labels)
        return logits
