"""Generators of several nodes as one: each makes its share of the images."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from dance.gan.models.from_noise import Choice

_GOLDEN = (math.sqrt(5) - 1) / 2


class Mixture(nn.Module):
    """Noise (n, noise_size), float32, standard normal -> images (n, c, h, w) in [-1, 1].

    experts: generators of noise (n, latent), with the shares of all images that they stand for. The last
    column of noise chooses the expert of an image.
    """

    def __init__(self, experts: Sequence[nn.Module], shares: Sequence[float], latent: int) -> None:
        super().__init__()
        self.experts = nn.ModuleList(experts).requires_grad_(False).eval()
        self.choice = Choice(shares)
        self.latent = latent
        self.noise_size = latent + 1

    def forward(self, noise: Tensor) -> Tensor:
        return self.drawn(noise[:, : self.latent], self.choice(noise[:, self.latent]))

    def drawn(self, noise: Tensor, numbers: Tensor) -> Tensor:
        """Returns images of noise (n, latent), each by the expert with its number, (n,), int64."""
        if torch.compiler.is_compiling():  # shapes may not follow from values: all experts draw all images
            drawn = torch.stack([expert(noise) for expert in self.experts])
            return drawn[numbers, torch.arange(noise.shape[0], device=noise.device)]
        order = numbers.argsort(stable=True)
        counts = torch.bincount(numbers, minlength=len(self.experts)).tolist()
        parts = zip(self.experts, torch.split(noise[order], counts), strict=True)
        # Convolutions take no empty batch.
        images: Tensor = torch.cat([expert(part) for expert, part in parts if len(part) or not len(noise)])
        return images[order.argsort()]


def even_column(num_images: int) -> Tensor:
    """Returns a last column of noise, (n,), in which every prefix has nearly the experts' exact shares."""
    places = (torch.arange(num_images, dtype=torch.float64) + 0.5) * _GOLDEN % 1.0
    column: Tensor = torch.special.ndtri(places).float()
    return column
