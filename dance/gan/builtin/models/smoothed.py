"""The generator of `--algorithm gaussians`: a mixture of Gaussians whose samples are denoised."""

from __future__ import annotations

from itertools import product

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.gan.builtin.models.gaussians import BACKGROUND_OFFSET, Gaussians

# Differences of values in [-1, 1] that count as noise: from the background, and between neighbouring pixels.
_BACKGROUND_TOLERANCE = 0.2
_FILTER_STD = 0.12


class Smoothed(Gaussians):
    """Gaussians whose samples have a clean background, and pass a bilateral filter, which keeps edges."""

    def draw(self, noise: Tensor, clusters: Tensor) -> Tensor:
        images = super().draw(noise, clusters)
        height, width = self.shape[1:]
        if min(height, width) == 1:  # points in the plane
            return images
        for background in (-1.0, 1.0):
            # A black or white background was fitted beyond the range [-1, 1], so the mean reveals it.
            cluster_has_background = (background * self.means).amax(1) > 1 + BACKGROUND_OFFSET / 2
            has_background = cluster_has_background[clusters].view(-1, 1, 1, 1)
            is_near = background * images > 1 - _BACKGROUND_TOLERANCE
            images = torch.where(has_background & is_near, background, images)
        return _bilateral_filter(images, height, width)


def _bilateral_filter(images: Tensor, height: int, width: int) -> Tensor:
    """Averages each pixel over its 3 x 3 neighbourhood, weighted by the similarity of the colours."""
    padded_images = F.pad(images, (1, 1, 1, 1), mode="replicate")
    offsets = product(range(3), range(3))
    neighbours = torch.stack([padded_images[..., y : y + height, x : x + width] for y, x in offsets])
    squared_distances = (neighbours - images).square().mean(2, keepdim=True)
    weights = (squared_distances / (-2 * _FILTER_STD**2)).exp()
    return ((weights * neighbours).sum(0) / weights.sum(0)).clamp(-1, 1)
