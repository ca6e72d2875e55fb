"""The private generator: for each class a Gaussian mixture over DCT coefficients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn


class Fitted(NamedTuple):
    """The fitted mixture: c classes of k components (parts), in d directions of images of `numel` values.

    An image of a part is directions @ (centre + factor @ noise) + rest, with values in [-1/2, 1/2].
    """

    shares: Tensor
    """(c, k): the relative weight of each component of a class."""
    centres: Tensor
    """(c, k, d)."""
    factors: Tensor
    """(c, k, d, d): roots of the covariances."""
    directions: Tensor
    """(numel, d)."""
    rests: Tensor
    """(c, numel): the remainder of each class mean outside the span of the directions."""


class MixtureOfNormals(nn.Module):
    """Noise (n, latent) and labels (n,), int64 -> images (n, c, h, w) in [-1, 1]; latent is d + 1.

    The last column of noise chooses the part of a class.
    """

    bounds: Tensor
    centres: Tensor
    factors: Tensor
    directions: Tensor
    rests: Tensor

    def __init__(self, fitted: Fitted, image_shape: Sequence[int]) -> None:
        super().__init__()
        self.image_shape = tuple(image_shape)
        self.parts = fitted.centres.shape[1]
        self.latent = fitted.centres.shape[2] + 1
        cumulative_shares = fitted.shares.double().cumsum(1) / fitted.shares.double().sum(1, keepdim=True)
        # The bound between components k and k + 1 is the normal quantile of the sum of the shares up to k.
        self.register_buffer("bounds", torch.special.ndtri(cumulative_shares[:, :-1].clamp(max=1.0)).float())
        self.register_buffer("centres", fitted.centres.flatten(0, 1).float())
        self.register_buffer("factors", fitted.factors.flatten(0, 1).float())
        self.register_buffer("directions", fitted.directions.float())
        self.register_buffer("rests", fitted.rests.float())

    def forward(self, noise: Tensor, labels: Tensor) -> Tensor:
        # The number of bounds that the last column reaches is the index of the part within its class.
        part_ids = labels * self.parts + (noise[:, -1:] >= self.bounds[labels]).sum(1)
        offsets = torch.einsum("nij,nj->ni", self.factors[part_ids], noise[:, :-1])
        pixels = (self.centres[part_ids] + offsets) @ self.directions.T + self.rests[labels]
        return (2 * pixels).clamp(-1, 1).view(-1, *self.image_shape)
