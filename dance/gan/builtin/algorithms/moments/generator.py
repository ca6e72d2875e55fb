"""The private generator: for each class a Gaussian mixture over DCT coefficients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models.from_noise import FromNoise
from dance.gan.builtin.nodes.labels import cycle_labels
from dance.gan.builtin.nodes.network import HUB
from dance.gan.common.torch_defaults import rng

_BATCH_SIZE = 1000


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


class PrivateGenerator:
    """The hub's result, in a run over a network or offline; `fitted` is None until the last stage."""

    has_raw = False

    def __init__(self, config: RunConfig, shape: Sequence[int], fitted: Fitted | None = None) -> None:
        self.config = config
        self.shape = shape
        self.fitted = fitted

    def module(self, *, raw: bool = False) -> FromNoise:
        if self.fitted is None:
            raise DanceError("moments: node 0 has no generator yet; it comes with the first round")
        net = MixtureOfNormals(self.fitted, self.shape)
        return FromNoise(net, net.latent, self.config.label_shares or [1.0] * self.config.num_classes)

    def sample(self, num_images: int, *, raw: bool = False) -> Tensor:
        """Returns images from the same noise each time, of classes 0, 1, ... in turn."""
        module = self.module()
        noise_rng = rng(self.config.seed, 0, HUB, "noise", "sample")
        images = []
        with torch.no_grad():
            for labels in torch.split(cycle_labels(num_images, self.config.num_classes), _BATCH_SIZE):
                noise = torch.randn(len(labels), module.noise_size, generator=noise_rng)
                images.append(module(noise, labels))
        return torch.cat(images)

    def state_dict(self) -> dict[str, Tensor]:
        return {} if self.fitted is None else self.fitted._asdict()

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self.fitted = Fitted(*(state[name] for name in Fitted._fields))
