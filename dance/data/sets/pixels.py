"""Collects all images of a dataset into one tensor, one by one or from arrays of any size.

*Deep* images have more than 8 bits, and arrive as float32.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import ImageData, format_count, suggest_image_size
from dance.data.common.labels import Classes, index_classes
from dance.data.common.picture import NOT_FINITE, NOT_IMAGES, Fit, FittedImage, as_array, fit_array
from dance.data.common.reading import check_memory
from dance.data.common.value_range import BYTES, PixelStats, infer_range, normalize
from dance.errors import DanceError, PictureError

# This many elements of an array are converted at once.
_BLOCK_NUMEL = 1 << 22
# Where a shape is ambiguous, only sides of at least this length are taken for those of an image.
MIN_SIDE = 8


@dataclass(frozen=True, kw_only=True)
class StoredArray:
    """An array of n images, or of n labels, that is read in blocks.

    Attributes:
        read_blocks: Takes a number of items, and yields the array in blocks of that length.
        left_out: Descriptions of what the reader of its file has skipped.
        is_doubtful: Whether these labels may be an index or a list of splits instead.
    """

    origin: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    read_blocks: Callable[[int], Iterator[NDArray[Any]]]
    left_out: tuple[str, ...] = ()
    is_doubtful: bool = False

    def read_all(self) -> NDArray[Any]:
        """Returns the whole array as one block."""
        blocks = self.read_blocks(max(self.shape[0], 1))
        return next(blocks, np.empty(self.shape, self.dtype))  # An empty array yields no block.


def wrap_array(origin: str, value: object) -> StoredArray:
    """Returns an array, a memory map or a tensor as a StoredArray."""
    array = as_array(value)

    def read_blocks(block_length: int) -> Iterator[NDArray[Any]]:
        for start in range(0, len(array), block_length):
            yield array[start : start + block_length]

    return StoredArray(origin=origin, shape=array.shape, dtype=array.dtype, read_blocks=read_blocks)


class ImageCollector:
    """Collects the images of a train split and then those of an optional test split in one buffer.

    All must have the same size. The buffer is in colour if any image is, and uint8 until a deep image comes.

        collector = ImageCollector("photos", Fit(), [1000, 200])
        for file, image in ...:  # 1,200 images
            collector.add(file, fit_image(image, Fit()))
        data = collector.build_dataset("photos", [train_labels, test_labels])
    """

    def __init__(self, origin: str, fit: Fit, split_sizes: Sequence[int]) -> None:
        self._origin = origin
        self._fit = fit
        self._split_sizes = list(split_sizes)
        self._first_origin = ""
        self._num_images = 0
        self._buffer: NDArray[Any] = np.empty((0, fit.channels or 1, 0, 0), np.uint8)  # (n, c, h, w)
        self._byte_stats = PixelStats()
        self._deep_stats = PixelStats()
        self._unscaled_spans: list[slice] = []  # deep images whose value range is not known yet
        self._inverted_spans: list[slice] = []  # images whose lowest value is white
        self._left_out: Counter[str] = Counter()  # numbers of images by the channels that they lost

    def add(self, origin: str, image: FittedImage) -> None:
        """Appends an image or a block of images. Raises PictureError if its size differs from the first."""
        pixels = image.pixels.reshape(-1, *image.pixels.shape[-3:])
        count, height, width, channels = pixels.shape
        if self._num_images == 0:
            self._first_origin = origin
            shape = (sum(self._split_sizes), max(channels, self._buffer.shape[1]), height, width)
            check_memory(shape, self._origin)
            self._buffer = np.zeros(shape, pixels.dtype)  # Memory pages are allocated as they are filled.
        self._check_size(origin, height, width)
        self._widen_buffer(channels, pixels.dtype)
        if pixels.dtype != self._buffer.dtype:  # an 8-bit image among deep ones
            pixels = normalize(pixels, BYTES)
        span = slice(self._num_images, self._num_images + count)
        self._buffer[span] = pixels.transpose(0, 3, 1, 2)  # Grey is broadcast to colour.
        self._num_images += count

        if image.left_out:
            self._left_out[image.left_out] += count
        if image.is_inverted:
            self._inverted_spans.append(span)
        if image.stats is not None:
            if image.pixels.dtype == np.float32:
                self._deep_stats.merge(image.stats)
                self._unscaled_spans.append(span)
            else:
                self._byte_stats.merge(image.stats)

    def _check_size(self, origin: str, height: int, width: int) -> None:
        first_height, first_width = self._buffer.shape[2:]
        if (height, width) == (first_height, first_width):
            return
        first_name = os.path.relpath(self._first_origin, os.path.dirname(origin))
        size = suggest_image_size((first_height, first_width, height, width))
        raise PictureError(
            f"{origin}: {width} x {height} pixels, but {first_name} has {first_width} x {first_height}; add "
            f"--image-size {size} to resize and centre-crop all images to one square size, or "
            "--image-fit pad with it to add strips in place of cropping"
        )

    def _widen_buffer(self, channels: int, dtype: np.dtype[Any]) -> None:
        """Converts the buffer to colour or to float32, if an image with these channels and dtype needs it."""
        old_buffer = self._buffer
        capacity, old_channels, height, width = old_buffer.shape
        channels = max(channels, old_channels)
        dtype = np.promote_types(dtype, old_buffer.dtype)
        if channels == old_channels and dtype == old_buffer.dtype:
            return
        self._buffer = np.zeros((capacity, channels, height, width), dtype)
        for index, image in enumerate(old_buffer[: self._num_images]):
            self._buffer[index] = image if image.dtype == dtype else normalize(image, BYTES)

    def build_dataset(
        self,
        name: str,
        labels: Sequence[object],
        *,
        class_names: Sequence[str] = (),
        left_out: Sequence[str] = (),
    ) -> ImageData:
        """Returns the dataset, with pixels in [-1, 1] and one numbering of classes for all splits.

        Args:
            labels: Per split, its labels or None. Labels that are not classes, such as boxes, are left out.
            class_names: The names of the labels 0, 1, ..., if they have any.
            left_out: Descriptions of the data that the caller has skipped.

        Raises:
            DanceError: The value range is ambiguous, or a split does not have one label per image.
        """
        import torch

        classes = index_classes(labels, class_names)
        self._check_split_sizes(classes)
        infer_range(self._byte_stats, self._origin)  # raises if the 8-bit images are nearly black
        if self._buffer.dtype == np.uint8:
            value_range = None
            pixels = torch.from_numpy(self._buffer).float().div_(127.5).sub_(1.0)
        else:
            value_range = self._normalize_deep_images()
            pixels = torch.from_numpy(self._buffer)
        images_by_split = torch.split(pixels, self._split_sizes)
        labels_by_split = [
            None if part is None else torch.from_numpy(part) for part in classes.labels_by_split
        ]

        notes = list(left_out)
        notes += [
            f"in {format_count(count, 'image')} {channels}" for channels, count in self._left_out.items()
        ]
        if classes.problem:
            notes.append(f"labels ({classes.problem})")
        return ImageData(
            name=name,
            images=images_by_split[0],
            labels=labels_by_split[0],
            test_images=images_by_split[-1],  # Without a test split, these are the same tensors.
            test_labels=labels_by_split[-1],
            num_classes=classes.count,
            class_names=classes.names,
            left_out=tuple(notes),
            value_range=value_range,
        )

    def _check_split_sizes(self, classes: Classes) -> None:
        """Raises DanceError if a split is empty, or has labels but not one per image."""
        for split, size, labels in zip(
            ("train", "test"), self._split_sizes, classes.labels_by_split, strict=False
        ):
            if size == 0 or self._num_images == 0:
                raise DanceError(f"{self._origin}: the {split} images are empty; get the files again")
            if labels is not None and size != len(labels):
                raise DanceError(
                    f"{self._origin}: {size} {split} images but {len(labels)} labels; "
                    "the files do not belong together"
                )

    def _normalize_deep_images(self) -> tuple[float, float]:
        """Brings the deep images to -1 (black) to 1 (white) in place, and returns their value range."""
        value_range = self._fit.value_range or infer_range(self._deep_stats, self._origin)
        for span in self._unscaled_spans:
            self._buffer[span] = normalize(self._buffer[span], value_range)
        for span in self._inverted_spans:
            np.negative(self._buffer[span], out=self._buffer[span])
        return value_range


def collect_images(arrays: Sequence[StoredArray], origin: str, fit: Fit) -> ImageCollector:
    """Returns the images in the arrays of a train split and perhaps a test split.

    An array is (n, height, width), (n, height, width, channels), (n, channels, height, width), or a square
    grey image per row, of any dtype. Raises PictureError naming the array at fault and the remedy.
    """
    arrays = [_move_channels_last(array) for array in arrays]
    channels = fit.channels
    if not channels:
        has_colour = any(array.shape[-1] >= 3 for array in arrays)
        channels = 3 if has_colour else 1
    fit = replace(fit, channels=channels)
    for array in arrays:  # All are checked before any is read.
        count, height, width, _ = array.shape
        size = (height, width) if fit.size is None else (fit.size, fit.size)
        check_memory((count, channels, *size), array.origin)
    collector = ImageCollector(origin, fit, [array.shape[0] for array in arrays])
    for array in arrays:
        _add_array(collector, array, fit)
    return collector


def _add_array(collector: ImageCollector, array: StoredArray, fit: Fit) -> None:
    """Adds the images of an array: block by block if they keep their shape, otherwise one by one."""
    _, height, width, channels = array.shape
    keeps_size = fit.size is None or height == width == fit.size
    keeps_channels = channels in (1, fit.channels)
    image_numel = max(1, height * width * channels)
    start = 0
    for block in array.read_blocks(max(1, _BLOCK_NUMEL // image_numel)):
        if block.size == 0:
            continue
        is_finite = np.isfinite(block).all((1, 2, 3))
        if not is_finite.all():
            index = start + int(is_finite.argmin())
            raise PictureError(f"{array.origin}, item {index}: {NOT_FINITE}")
        if keeps_size and keeps_channels:
            collector.add(array.origin, fit_array(block, fit))
        else:
            for image in block:
                collector.add(array.origin, fit_array(image, fit))
        start += len(block)


def _move_channels_last(array: StoredArray) -> StoredArray:
    """Returns the array as (n, height, width, channels). Raises PictureError if it holds no images."""
    shape = array.shape
    if array.dtype.kind not in "biuf":
        content = "Python objects (images of different sizes?)" if array.dtype.kind == "O" else array.dtype
        raise PictureError(
            f"{array.origin} holds {content}; save one array of numbers, (n, height, width[, channels])"
        )
    if len(shape) == 2:
        count, numel = shape
        side = math.isqrt(numel)
        if side * side == numel and side >= MIN_SIDE:
            return _map_blocks(array, (count, side, side, 1), lambda block: block.reshape(-1, side, side, 1))
    if len(shape) == 3:
        _check_grey_stack(array)
        return _map_blocks(array, (*shape, 1), lambda block: block[..., None])
    if len(shape) == 4:
        for channel_counts in ((1, 3), (2, 4)):  # Alpha channels are rarer, so they are tried second.
            if shape[-1] in channel_counts:
                return array
            if shape[1] in channel_counts:
                count, channels, height, width = shape
                new_shape = (count, height, width, channels)
                return _map_blocks(array, new_shape, lambda block: block.transpose(0, 2, 3, 1))
    raise PictureError(
        f"{array.origin} has shape {shape}; expected (n, height, width), (n, height, width, 1 or 3) or "
        f"(n, 1 or 3, height, width); convert it with numpy.reshape or numpy.moveaxis; {NOT_IMAGES}"
    )


def _check_grey_stack(array: StoredArray) -> None:
    """Raises PictureError if an array of three dimensions is probably not (n, height, width)."""
    count, height, width = array.shape
    if width in (3, 4) and min(count, height) >= MIN_SIDE:
        raise PictureError(f"{array.origin} has shape {array.shape}, a single image; a dataset needs many")
    if count == height and height != width and count >= MIN_SIDE:
        raise PictureError(
            f"{array.origin} has shape {array.shape}; for {width} images along the last axis use "
            f"numpy.moveaxis(array, -1, 0), for {count} along the first array[..., None]"
        )


def _map_blocks(
    array: StoredArray, shape: tuple[int, ...], transform: Callable[[NDArray[Any]], NDArray[Any]]
) -> StoredArray:
    """Returns an array of `shape` whose blocks are those of `array`, transformed as they are read."""
    return replace(array, shape=shape, read_blocks=lambda length: map(transform, array.read_blocks(length)))
