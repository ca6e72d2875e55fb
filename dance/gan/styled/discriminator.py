"""Small heads on the maps of `Features` (Sauer et al. 2021)."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn
from torch.nn.utils.parametrizations import spectral_norm

from dance.base.moved import offer_moved_classes
from dance.gan.styled.features import list_zooms
from dance.gan.styled.generator import encode_conditions

SLOPE = 0.2  # of the activations, below zero
_HEAD_WIDTH = 128


def _build_layer(in_width: int, out_width: int, kernel: int, stride: int = 1, padding: int = 0) -> nn.Module:
    return nn.Sequential(
        spectral_norm(nn.Conv2d(in_width, out_width, kernel, stride, padding)), nn.LeakyReLU(SLOPE)
    )


class Discriminator(nn.Module):
    """A head for each map of `Features`. Its last layer is a sum of a common one, a site's and a class's.

    Args:
        channels, image_size, num_sites, num_classes: As for the `Generator`.

    Example::

        discriminator.compute_loss(features(real), features(fake), sites).backward()
    """

    def __init__(self, channels: int, image_size: int, num_sites: int, num_classes: int = 0) -> None:
        super().__init__()
        self.num_sites = num_sites
        self.num_classes = num_classes
        thumbnail_head = nn.Sequential(
            _build_layer(channels, 32, 4, 2, 1),
            _build_layer(32, 48, 4, 2, 1),
            _build_layer(48, _HEAD_WIDTH, 4),
        )
        self.heads = nn.ModuleList([thumbnail_head])
        for width, kernel in ((64, 2), (128, 1), (256, 1)):
            self.heads.extend(
                _build_layer(width, _HEAD_WIDTH, kernel, kernel) for _ in list_zooms(image_size)
            )
        for _ in list_zooms(image_size):
            layers = (_build_layer(9 * channels, 32, 2), _build_layer(32, _HEAD_WIDTH, 3, 2))
            self.heads.append(nn.Sequential(*layers))
        self.common = nn.Parameter(torch.randn(len(self.heads), 1, _HEAD_WIDTH) / math.sqrt(_HEAD_WIDTH))
        self.conditional = nn.Parameter(torch.zeros(len(self.heads), num_sites + num_classes, _HEAD_WIDTH))

    def forward(self, maps: Sequence[Tensor], sites: Tensor, labels: Tensor | None = None) -> list[Tensor]:
        """Returns the logits of each head, (n, positions)."""
        weights = self.compose_last_layers(sites, labels)
        return [
            (head(inputs).flatten(2).mT @ weight[:, :, None]).squeeze(2)
            for head, inputs, weight in zip(self.heads, maps, weights, strict=True)
        ]

    def compose_last_layers(self, sites: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns the weights of each head's last layer for each image, (heads, n, width)."""
        conditions = encode_conditions(sites, labels, self.num_sites, self.num_classes)
        return self.common + conditions.to(self.common.dtype) @ self.conditional

    def compute_loss(
        self,
        real_maps: Sequence[Tensor],
        fake_maps: Sequence[Tensor],
        sites: Tensor,
        labels: Tensor | None = None,
    ) -> Tensor:
        """Returns the hinge loss of two batches with the same sites and labels. It detaches the maps."""
        maps = [torch.cat(pair).detach() for pair in zip(real_maps, fake_maps, strict=True)]
        losses = []
        for logits in self(maps, sites.repeat(2), None if labels is None else labels.repeat(2)):
            real_logits, fake_logits = logits.chunk(2)
            losses.append((F.relu(1 - real_logits) + F.relu(1 + fake_logits)).mean())
        return torch.stack(losses).sum()

    def compute_generator_loss(
        self, fake_maps: Sequence[Tensor], sites: Tensor, labels: Tensor | None = None
    ) -> Tensor:
        """Returns the generator's loss, which gives the discriminator no gradients."""
        frozen = {name: parameter.detach() for name, parameter in self.named_parameters()}
        all_logits = torch.func.functional_call(self, frozen, (fake_maps, sites, labels))
        return -torch.stack([logits.mean() for logits in all_logits]).sum()


offer_moved_classes(__name__)
