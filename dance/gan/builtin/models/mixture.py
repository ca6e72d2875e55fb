"""A mixture of experts: several generators, of which the last column of noise chooses one."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan.builtin.models.from_noise import Choice, by_expert

_NUM_MEAN_SAMPLES = 128  # from which an expert's mean image is estimated
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


class Mixture(nn.Module):
    """Noise (n, noise_size), float32, standard normal -> images (n, c, h, w) in [-1, 1].

    experts: generators of noise (n, latent), with the shares of all images that they represent. The last
    column of noise chooses the expert of an image.
    """

    fading: Tensor | None

    def __init__(self, experts: Sequence[nn.Module], shares: Sequence[float], latent: int) -> None:
        super().__init__()
        self.experts = nn.ModuleList(experts).requires_grad_(False).eval()
        self.choice = Choice(shares)
        self.latent = latent
        self.noise_size = latent + 1
        self.register_buffer("fading", None, persistent=False)

    def __setstate__(self, state: dict[str, Any]) -> None:
        state["_buffers"].setdefault("fading", None)  # Early pickles of version 0.2 lack it.
        super().__setstate__(state)  # type: ignore[no-untyped-call]

    def keep_means(self) -> None:
        """Makes truncated noise give images near each expert's mean; an mlp's would fade to a common grey.

        `fading` records how much each expert's mean image loses when the noise is halved, and `forward` adds
        that back.
        """
        noise = torch.randn(_NUM_MEAN_SAMPLES, self.latent, generator=torch.Generator().manual_seed(0))
        self.fading = torch.stack([(expert(noise) - expert(noise / 2)).mean(0) for expert in self.experts])

    def forward(self, noise: Tensor) -> Tensor:
        latents = noise[:, : self.latent]
        expert_ids = self.choice(noise[:, self.latent], latents)
        images = self.generate(latents, expert_ids)
        if self.fading is None:
            return images
        # 1 for halved noise; 0 from 0.7 on, below which standard noise of 32 columns or more hardly falls.
        noise_rms = latents.square().mean(1).sqrt()
        weight = ((0.7 - noise_rms) / 0.2).clamp(0, 2).view(-1, 1, 1, 1)
        return (images + weight * self.fading[expert_ids]).clamp(-1, 1)

    def generate(self, noise: Tensor, expert_ids: Tensor) -> Tensor:
        """Returns images of noise (n, latent), each by the expert with its number, (n,), int64."""
        return by_expert(self.experts, expert_ids, noise)


def even_column(num_images: int) -> Tensor:
    """Returns a last column of noise, (n,), in which every prefix has nearly the experts' exact shares."""
    # Multiples of the golden ratio cover [0, 1) evenly; the inverse normal CDF turns them into noise.
    quantiles = (torch.arange(num_images, dtype=torch.float64) + 0.5) * _GOLDEN_RATIO % 1.0
    column: Tensor = torch.special.ndtri(quantiles).float()
    return column
