"""What the discriminator sees: a thumbnail, fine detail, and the maps of a frozen ResNet-18."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache, cached_property

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.distributed.devices.streams import upload
from dance.gan.common.pretrained import FrozenResNet, normalize_for_imagenet, resnet18
from dance.gan.styled.trunk import Trunk

_VIEW_SIDE = 64
_MAX_SHIFT = 4
_THUMBNAIL_SIDE = 16
_THUMBNAIL_GAIN = 3.0
_DETAIL_GAIN = 8.0
_BLUR_SIDE = 4  # of the squares whose means the detail lacks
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
    height, width = images.shape[2:]
    corners = torch.randint(height + 2 * _MAX_SHIFT - _VIEW_SIDE + 1, (len(images), 2), device="cpu")
    lines = corners[:, :, None] + torch.arange(-_MAX_SHIFT, _VIEW_SIDE - _MAX_SHIFT, device="cpu")
    last = torch.tensor([[height - 1], [width - 1]], device="cpu")
    lines = last - (last - lines.abs()).abs()  # reflected at the edges
    rows, columns = upload(lines, images.device).unbind(1)
    pixels = columns[:, None, :].add(rows[:, :, None], alpha=width).view(len(images), 1, -1)
    views = images.flatten(2).gather(2, pixels.expand(-1, images.shape[1], -1))
    return torch.unflatten(views, 2, (_VIEW_SIDE, _VIEW_SIDE))


def _extract_detail(views: Tensor) -> Tensor:
    """ResNet hardly sees the grain of an image."""
    detail = views - _resize(F.avg_pool2d(views, _BLUR_SIDE), _VIEW_SIDE)
    patches = F.pixel_unshuffle(detail[:, :, 1:, 1:], _DETAIL_SIDE)
    return _DETAIL_GAIN * patches.contiguous(memory_format=torch.channels_last)


@cache
@torch.inference_mode(False)
def _build_matrices(side: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Returns what the thumbnail and the blur of `_extract_detail` do to the columns of an image."""
    shrinking = F.adaptive_avg_pool1d(torch.eye(side, dtype=torch.float32, device="cpu"), _THUMBNAIL_SIDE)
    means = F.avg_pool1d(torch.eye(_VIEW_SIDE, dtype=torch.float32, device="cpu")[None], _BLUR_SIDE)
    blurring = F.interpolate(means, _VIEW_SIDE, mode="linear")[0, :, 1:]
    return shrinking.to(device), blurring.contiguous().to(device)


def _filter(images: Tensor, matrix: Tensor) -> Tensor:
    """Two matrix products are much faster than torch's pooling and interpolation of small images."""
    return ((images @ matrix).mT @ matrix).mT


def _extract_detail_by(views: Tensor, blurring: Tensor) -> Tensor:
    detail = _DETAIL_GAIN * (views[:, :, 1:, 1:] - _filter(views, blurring))
    count, channels, side, _ = detail.shape
    patches = detail.reshape(count, channels, side // _DETAIL_SIDE, _DETAIL_SIDE, -1, _DETAIL_SIDE)
    return patches.permute(0, 2, 4, 1, 3, 5).flatten(3).permute(0, 3, 1, 2)


class Features:
    """Maps square images in [-1, 1] to the inputs of a `Discriminator`. Gradients reach the images.

    ResNet sees the whole image at 64 pixels, and of larger images a random part for each doubling. It is
    downloaded once, at the first call, and is no part of any state.

    Example::

        maps = Features()(images)
    """

    _trunk: Trunk | None = None

    def __getstate__(self) -> dict[str, object]:
        return vars(self) | {"_trunk": None}  # the core's filters cannot be copied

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
        zooms = list_zooms(fake.shape[2])
        pairs = [[_cut_views(_resize(images, side)) for images in (real, fake)] for side in zooms]
        real_views, fake_views = (torch.stack(views, 1).flatten(0, 1) for views in zip(*pairs, strict=True))
        if self._trunk is None:
            self._trunk = Trunk(self._resnet, self._scales, fake_views)
        stages, fake_stages = self._trunk(*map(normalize_for_imagenet, (real_views, fake_views)))
        shrinking, blurring = _build_matrices(fake.shape[2], fake.device)
        thumbnails = [_THUMBNAIL_GAIN * _filter(images, shrinking) for images in (real, fake)]
        details = [_extract_detail_by(views, blurring) for views in (real_views, fake_views)]
        maps = _part_zooms([*stages, torch.cat(details).detach()], len(zooms))
        fake_maps = _part_zooms([*fake_stages, details[1]], len(zooms))
        return [torch.cat(thumbnails).detach(), *maps], [thumbnails[1], *fake_maps]


def _part_zooms(all_maps: Sequence[Tensor], count: int) -> list[Tensor]:
    """Each of ``all_maps`` has ``count`` views of one image after the other."""
    return [maps[zoom::count] if count > 1 else maps for maps in all_maps for zoom in range(count)]
