"""What the discriminator sees: a thumbnail, fine detail, and the maps of a frozen ResNet-18."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.gan.common.pretrained import FrozenResNet, cut_into_squares, resnet18
from dance.gan.styled.trunk import Trunk

_VIEW_SIDE = 64
_MAX_SHIFT = 4
_THUMBNAIL_SIDE = 16
_THUMBNAIL_GAIN = 3.0
_DETAIL_GAIN = 8.0
_DETAIL_SIDE = 3  # of the patches; it fits no grid of the generator


def list_zooms(image_size: int) -> list[int]:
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
    side = images.shape[2]
    corners = torch.randint(side + 2 * _MAX_SHIFT - _VIEW_SIDE + 1, (len(images), 2), device="cpu")
    lines = corners[:, :, None] + torch.arange(-_MAX_SHIFT, _VIEW_SIDE - _MAX_SHIFT, device="cpu")
    lines = side - 1 - (side - 1 - lines.abs()).abs()  # reflected at the edges
    rows, columns = lines.to(images.device).unbind(1)
    pixels = columns[:, None, :].add(rows[:, :, None], alpha=side).view(len(images), 1, -1)
    views = images.flatten(2).gather(2, pixels.expand(-1, images.shape[1], -1))
    return torch.unflatten(views, 2, (_VIEW_SIDE, _VIEW_SIDE))


def _extract_detail(views: Tensor) -> Tensor:
    """ResNet hardly sees the grain of an image."""
    detail = views - _resize(F.avg_pool2d(views, 4), _VIEW_SIDE)
    patches = F.pixel_unshuffle(detail[:, :, 1:, 1:], _DETAIL_SIDE)
    return _DETAIL_GAIN * patches.contiguous(memory_format=torch.channels_last)


class Features:
    """Maps square images in [-1, 1] to the inputs of a `Discriminator`. Gradients reach the images.

    ResNet sees the whole image at 64 pixels, and of larger images a random part for each doubling. It is
    downloaded once, at the first call, and is no part of any state.

    Example::

        maps = Features()(images)
    """

    _trunk: Trunk | None = None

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
        views = torch.cat([_cut_views(_resize(images, side)) for side in list_zooms(images.shape[2])])
        for maps, (mean, std) in zip(self._resnet.extract_early_maps(views), self._scales, strict=True):
            outputs += torch.split((maps - mean) / std, len(images))
        return [*outputs, *torch.split(_extract_detail(views), len(images))]

    def extract_pair(self, real: Tensor, fake: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the detached maps of two equal batches, real ones first, and the maps of ``fake``."""
        if self._trunk is None:
            self._trunk = Trunk(self._resnet, self._scales, fake)
        images = torch.cat([real, fake])
        zooms = list_zooms(images.shape[2])
        views = torch.stack([_cut_views(_resize(images, side)) for side in zooms], 1).flatten(0, 1)
        stages, fake_stages = self._trunk(cut_into_squares(views))
        thumbnails = _THUMBNAIL_GAIN * _resize(images, _THUMBNAIL_SIDE)
        detail = _extract_detail(views)
        maps = [thumbnails.detach(), *_part_zooms([*stages, detail.detach()], len(zooms))]
        fake_maps = _part_zooms([*fake_stages, detail[len(detail) // 2 :]], len(zooms))
        return maps, [thumbnails[len(real) :], *fake_maps]


def _part_zooms(all_maps: Sequence[Tensor], count: int) -> list[Tensor]:
    """Each of ``all_maps`` has ``count`` views of one image after the other."""
    return [maps[zoom::count] if count > 1 else maps for maps in all_maps for zoom in range(count)]
