"""Which tensors count as images, and the statistics of their channels."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from operator import add, sub

import torch
from torch import Tensor

from dance.distributed.devices.pcie import Downloads

type Floats = Sequence[float]  # one for each channel
type Shape = tuple[int, ...]  # of one image, without the batch

BLOCK_SIDE = 8
_MIN_MASK_DIMENSIONS = 3  # a map of classes has no channels
_HEIGHT = 3  # reducing this dimension first is fast in every memory format
_OTHER_DIMENSIONS = (0, 2, 3)  # beside the channels, after that reduction
_PIXEL_DIMENSIONS = (0, 2, 3, 4)
_BACKGROUND_SHARE = 0.01
_SIMILAR_RATIO = 2.0  # between the scales of colours


def has_image_shape(shape: Sequence[int]) -> bool:
    """Returns whether a batch has channels, and planes of at least one block."""
    if len(shape) not in (4, 5) or 0 in shape:
        return False
    plane = shape[-3:-1] if shape[-1] < BLOCK_SIDE else shape[-2:]
    return min(plane) >= BLOCK_SIDE


def is_source_image(tensor: Tensor) -> bool:
    """Returns whether an input of the generator is a batch of images, or of maps of classes."""
    if tensor.is_floating_point():
        return has_image_shape(tensor.shape)
    return tensor.dim() >= _MIN_MASK_DIMENSIONS


def count_channels(shape: Sequence[int]) -> int:
    return shape[1] if _has_channels_first(shape) else shape[-1]


def _has_channels_first(shape: Sequence[int]) -> bool:
    return shape[-1] >= BLOCK_SIDE or not has_image_shape(shape)


def view_as_volumes(images: Tensor) -> Tensor:
    """Returns a view of the shape (batch, channels, depth, height, width)."""
    if not _has_channels_first(images.shape):
        images = images.movedim(-1, 1)
    return images.unsqueeze(2) if images.dim() == 4 else images


@dataclass(frozen=True)
class Ranges:
    lows: Floats
    highs: Floats

    @property
    def widths(self) -> Floats:
        return [high - low for low, high in zip(self.lows, self.highs, strict=True)]

    @property
    def centers(self) -> Floats:
        return [(low + high) / 2 for low, high in zip(self.lows, self.highs, strict=True)]

    @property
    def is_finite(self) -> bool:
        return math.isfinite(sum(self.widths))

    def narrow(self, margins: Floats) -> Ranges:
        return Ranges([*map(add, self.lows, margins)], [*map(sub, self.highs, margins)])


def measure_ranges(images: Tensor) -> Ranges:
    volumes = view_as_volumes(images)
    lows = volumes.amin(_HEIGHT).amin(_OTHER_DIMENSIONS)
    highs = volumes.amax(_HEIGHT).amax(_OTHER_DIMENSIONS)
    return Ranges(*_download(torch.stack([lows, highs])).tolist())


def measure_rms(images: Tensor, unit: float) -> Floats:
    """Returns the root mean squares. Dividing by ``unit`` keeps the squares within the range of float32."""
    unit = max(unit, torch.finfo(torch.float32).tiny)
    squares = view_as_volumes(images).float().div(unit).square_()
    means = squares.mean(_HEIGHT).mean(_OTHER_DIMENSIONS)
    return [unit * math.sqrt(mean) for mean in _download(means).tolist()]


def measure_spreads(images: Tensor, unit: float) -> Floats:
    """Returns the standard deviations, as `measure_rms` does."""
    volumes = view_as_volumes(images).float()
    means = volumes.mean(_HEIGHT).mean(_OTHER_DIMENSIONS)
    return measure_rms(volumes - means.view(-1, 1, 1, 1), unit)


def _mark_extremes(images: Tensor) -> list[Tensor]:
    volumes = view_as_volumes(images)
    return [volumes == reduce(_PIXEL_DIMENSIONS, keepdim=True) for reduce in (volumes.amin, volumes.amax)]


def find_extremes(images: Tensor) -> Tensor:
    """Returns two masks on the CPU: the volumes' pixels with their channel's least and greatest value."""
    return _download(torch.stack(_mark_extremes(images)))


def has_background(images: Tensor) -> bool:
    """Returns whether many pixels have the least or the greatest value of a channel that is not constant."""
    is_least, is_greatest = _mark_extremes(images)
    count = int(_download((is_least ^ is_greatest).sum(_PIXEL_DIMENSIONS).amax()))
    return count - 2 > _BACKGROUND_SHARE * is_least[:, 0].numel()  # any image has two extremes


def unify_scales(scales: Floats) -> Floats:
    """Returns the least of similar scales for all, so that grey has no colour. Unlike units stay apart.

    A constant channel gets the least scale of the others.
    """
    least_scale = min((scale for scale in scales if scale > 0), default=0.0)
    return [scale if scale > _SIMILAR_RATIO * least_scale else least_scale for scale in scales]


def _download(tensor: Tensor) -> Tensor:
    return Downloads(tensors=[tensor]).get_tensor(tensor) if tensor.is_cuda else tensor
