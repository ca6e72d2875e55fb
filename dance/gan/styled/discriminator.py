"""Small heads on a thumbnail, on fine detail, and on a frozen ResNet-18 (Sauer et al. 2021)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn
from torch.nn.utils.parametrizations import spectral_norm

from dance.gan.common.pretrained import FrozenResNet, resnet18
from dance.gan.styled.generator import encode_conditions

_VIEW_SIDE = 64
_MAX_SHIFT = 4
_THUMBNAIL_SIDE = 16
_THUMBNAIL_GAIN = 3.0
_DETAIL_GAIN = 8.0
_HEAD_WIDTH = 128


def _list_zooms(image_size: int) -> list[int]:
    """Returns the sizes from which views are cut: 64, and about each doubling up to the image's own."""
    count = math.ceil(math.log2(image_size / _VIEW_SIDE))
    return [_VIEW_SIDE, *(image_size >> halvings for halvings in reversed(range(count)))]


def _resize(images: Tensor, side: int) -> Tensor:
    if side == images.shape[2]:
        return images
    resized: Tensor = F.interpolate(
        images, (side, side), mode="area" if side < images.shape[2] else "bilinear"
    )
    return resized


def _cut_views(images: Tensor) -> Tensor:
    """Cuts a square at a random place, so that the generator cannot learn the grid of ResNet's strides."""
    padded = F.pad(images, [_MAX_SHIFT] * 4, "reflect")
    corners = torch.randint(padded.shape[2] - _VIEW_SIDE + 1, (len(images), 2), device="cpu").tolist()
    pairs = zip(padded, corners, strict=True)
    return torch.stack([image[:, y : y + _VIEW_SIDE, x : x + _VIEW_SIDE] for image, (y, x) in pairs])


class Features:
    """Maps square images in [-1, 1] to the inputs of a `Discriminator`. Gradients reach the images.

    ResNet sees the whole image at 64 pixels, and of larger images a random part for each doubling. It is
    downloaded once, at the first call, and is no part of any state.

    Example::

        maps = Features()(images)
    """

    @cached_property
    def _resnet(self) -> FrozenResNet:
        return resnet18()

    @cached_property
    def _scales(self) -> list[tuple[Tensor, Tensor]]:
        """The mean and the deviation of each channel for cloudy noise, which is equal at all sites."""
        rng = torch.Generator().manual_seed(0)
        octaves = [torch.randn(32, 3, 2**level, 2**level, generator=rng, device="cpu") for level in range(6)]
        clouds = torch.stack([_resize(octave, _VIEW_SIDE) for octave in octaves]).sum(0)
        return [
            (maps.mean((0, 2, 3), keepdim=True), maps.std((0, 2, 3), keepdim=True) + 0.1 * maps.std())
            for maps in self._resnet.extract_early_maps((0.3 * clouds).tanh())
        ]

    def __call__(self, images: Tensor) -> list[Tensor]:
        self._scales = [(mean.to(images.device), std.to(images.device)) for mean, std in self._scales]
        outputs = [_THUMBNAIL_GAIN * _resize(images, _THUMBNAIL_SIDE)]
        views = torch.cat([_cut_views(_resize(images, side)) for side in _list_zooms(images.shape[2])])
        for maps, (mean, std) in zip(self._resnet.extract_early_maps(views), self._scales, strict=True):
            outputs += torch.split((maps - mean) / std, len(images))
        # ResNet hardly sees the grain of an image.
        detail = views - _resize(F.avg_pool2d(views, 4), _VIEW_SIDE)
        patches = F.pixel_unshuffle(detail[:, :, 1:, 1:], 3)  # a side of 3 fits no grid of the generator
        return [
            *outputs,
            *torch.split(_DETAIL_GAIN * patches.contiguous(memory_format=torch.channels_last), len(images)),
        ]


def _build_layer(in_width: int, out_width: int, kernel: int, stride: int = 1, padding: int = 0) -> nn.Module:
    return nn.Sequential(
        spectral_norm(nn.Conv2d(in_width, out_width, kernel, stride, padding)), nn.LeakyReLU(0.2)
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
                _build_layer(width, _HEAD_WIDTH, kernel, kernel) for _ in _list_zooms(image_size)
            )
        for _ in _list_zooms(image_size):
            layers = (_build_layer(9 * channels, 32, 2), _build_layer(32, _HEAD_WIDTH, 3, 2))
            self.heads.append(nn.Sequential(*layers))
        self.common = nn.Parameter(torch.randn(len(self.heads), 1, _HEAD_WIDTH) / math.sqrt(_HEAD_WIDTH))
        self.conditional = nn.Parameter(torch.zeros(len(self.heads), num_sites + num_classes, _HEAD_WIDTH))

    def forward(self, maps: Sequence[Tensor], sites: Tensor, labels: Tensor | None = None) -> list[Tensor]:
        """Returns the logits of each head, (n, positions)."""
        conditions = encode_conditions(sites, labels, self.num_sites, self.num_classes)
        weights = self.common + conditions.to(self.common.dtype) @ self.conditional
        return [
            (head(inputs).flatten(2).mT @ weight[:, :, None]).squeeze(2)
            for head, inputs, weight in zip(self.heads, maps, weights, strict=True)
        ]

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
