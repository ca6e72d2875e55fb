"""Gives each site's pixels the same mean and covariance, so that a class looks alike at all sites."""

from __future__ import annotations

import torch
from torch import Tensor, nn

_SPREAD = 0.4  # of each channel afterwards
_LEAST_SPREAD = 0.03  # a direction of colour with less is noise, and is not amplified further


class Colours(nn.Module):
    """An affine map of each pixel of (n, channels, height, width). A new one changes nothing."""

    mean: Tensor
    matrix: Tensor

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(channels))
        self.register_buffer("matrix", torch.eye(channels))

    @staticmethod
    def standardize(images: Tensor) -> Colours:
        """Returns the whitening that changes these images least, so red stays red."""
        pixels = images.transpose(0, 1).flatten(1).double()
        variances, axes = torch.linalg.eigh(pixels.cov().view(len(pixels), -1))
        colours = Colours(len(pixels))
        colours.mean.copy_(pixels.mean(1))
        colours.matrix.copy_(_SPREAD * axes * (variances + _LEAST_SPREAD**2).rsqrt() @ axes.T)
        return colours

    def forward(self, images: Tensor) -> Tensor:
        pixels = images.flatten(2) - self.mean[:, None]
        return torch.bmm(self.matrix.expand(pixels.shape[0], -1, -1), pixels).view(images.shape)
