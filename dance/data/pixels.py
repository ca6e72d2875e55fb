"""Collects all images of a dataset into one tensor, one by one or from arrays of any size."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.data.images import ImageData, classes_of, counted, size_to_try
from dance.data.picture import NOT_FINITE, NOT_IMAGES, Fit, Fitted, as_array, fitted_array
from dance.data.reading import check_memory
from dance.data.value_range import BYTES, Values, range_of, scaled
from dance.errors import DanceError, PictureError

# Numbers that are converted at once.
_BLOCK = 1 << 22
# Rows shorter than 8 x 8 values are not read as flattened images.
_LEAST_SIDE = 8


@dataclass(frozen=True, kw_only=True)
class StoredArray:
    """An array of n images, or of n labels, that is read in blocks.

    blocks: called with a number of items, it gives the array in pieces of that length. where: file and name,
    for messages.
    """

    where: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    blocks: Callable[[int], Iterator[NDArray[Any]]]

    def whole(self) -> NDArray[Any]:
        """Returns all of it in memory."""
        return next(self.blocks(max(self.shape[0], 1)), np.empty(self.shape, self.dtype))


def stored(where: str, value: Any) -> StoredArray:
    """Returns an array, a memory map or a tensor as a StoredArray."""
    array = as_array(value)
    return StoredArray(
        where=where,
        shape=array.shape,
        dtype=array.dtype,
        blocks=lambda count: (array[k : k + count] for k in range(0, len(array), count)),
    )


class PictureSet:
    """Collects the images of a train split and an optional test split: of one size, colour if any of them is.

    pictures = PictureSet("photos", Fit(), [1000, 200])
    for file, image in ...:  # 1,200 images
        pictures.put(file, fitted(image, Fit()))
    data = pictures.data("photos", [train_labels, test_labels])
    """

    def __init__(self, where: str, fit: Fit, counts: Sequence[int]) -> None:
        self._where = where  # the place that errors name
        self._fit = fit
        self._counts = list(counts)
        self._first = ""
        self._added = 0
        self._pixels: NDArray[Any] = np.empty((0, fit.channels or 1, 0, 0), np.uint8)
        self._bytes, self._deep = Values(), Values()  # of 8 bits, and of more
        self._unscaled: list[slice] = []  # images whose value range is not known yet
        self._negative: list[slice] = []
        self._dropped: Counter[str] = Counter()

    def put(self, where: str, picture: Fitted) -> None:
        """Takes the next image, or block of them. Raises PictureError for another size than the first."""
        pixels = picture.pixels.reshape(-1, *picture.pixels.shape[-3:])
        count, height, width, channels = pixels.shape
        if not self._added:
            self._first = where
            shape = (sum(self._counts), max(channels, self._pixels.shape[1]), height, width)
            check_memory(shape, self._where)
            self._pixels = np.zeros(shape, pixels.dtype)  # pages are allocated as they are filled
        h, w = self._pixels.shape[2:]
        if (h, w) != (height, width):
            first = os.path.relpath(self._first, os.path.dirname(where))
            size = size_to_try((h, w, height, width))
            raise PictureError(
                f"{where}: {width} x {height} pixels, but {first} has {w} x {h}; add --image-size {size} to "
                "resize and centre-crop all images to one square size, or --image-fit pad with it to add "
                "strips in place of cropping"
            )
        self._widen(channels, pixels.dtype)
        place = slice(self._added, self._added + count)
        pixels = pixels if pixels.dtype == self._pixels.dtype else scaled(pixels, BYTES)
        self._pixels[place] = pixels.transpose(0, 3, 1, 2)  # grey is repeated for colour
        is_deep = picture.pixels.dtype == np.float32
        if picture.dropped:
            self._dropped[picture.dropped] += count
        if picture.negative:
            self._negative.append(place)
        if picture.values is not None:
            (self._deep if is_deep else self._bytes).add(picture.values)
            if is_deep:
                self._unscaled.append(place)
        self._added += count

    def _widen(self, channels: int, dtype: np.dtype[Any]) -> None:
        """Converts the buffer to colour, or to more than 8 bits, if needed."""
        old = self._pixels
        channels, dtype = max(channels, old.shape[1]), np.promote_types(dtype, old.dtype)
        if (channels, dtype) != (old.shape[1], old.dtype):
            self._pixels = np.zeros((len(old), channels, *old.shape[2:]), dtype)
            for index in range(self._added):
                self._pixels[index] = old[index] if old.dtype == dtype else scaled(old[index], BYTES)

    def data(
        self,
        name: str,
        labels: Sequence[Any | None],
        *,
        class_names: Sequence[str] = (),
        left_out: Sequence[str] = (),
    ) -> ImageData:
        """Returns the dataset, with one numbering of classes for all splits.

        labels, class_names: as for `classes_of`; labels that are not classes are left out.
        Raises DanceError if the value range is ambiguous, or a split does not have one label per image.
        """
        import torch

        classes = classes_of(labels, class_names)
        for part, count, own in zip(("train", "test"), self._counts, classes.parts, strict=False):
            if not count or not self._added:
                raise DanceError(f"{self._where}: the {part} images are empty; get the files again")
            if own is not None and count != len(own):
                raise DanceError(
                    f"{self._where}: {count} {part} images but {len(own)} labels; "
                    "the files do not belong together"
                )
        range_of(self._bytes, self._where)
        pixels, span = torch.from_numpy(self._pixels), None
        if self._pixels.dtype == np.uint8:
            pixels = pixels.float().div_(127.5).sub_(1.0)
        else:
            span = self._fit.value_range or range_of(self._deep, self._where)
            for place in self._unscaled:
                self._pixels[place] = scaled(self._pixels[place], span)
            for place in self._negative:
                np.negative(self._pixels[place], out=self._pixels[place])
        images = torch.split(pixels, self._counts)
        numbers = [None if part is None else torch.from_numpy(part) for part in classes.parts]
        dropped = [f"in {counted(count, 'image')} {what}" for what, count in self._dropped.items()]
        return ImageData(
            name=name,
            images=images[0],
            labels=numbers[0],
            test_images=images[-1],  # without a test split the same tensors
            test_labels=numbers[-1],
            num_classes=classes.count,
            class_names=classes.names,
            left_out=(*left_out, *dropped, *([f"labels ({classes.why_not})"] if classes.why_not else ())),
            value_range=span,
        )


def pictures_in(arrays: Sequence[StoredArray], where: str, fit: Fit) -> PictureSet:
    """Returns the images in the arrays of a train split and perhaps a test split.

    An array is (n, height, width), (n, height, width, channels), (n, channels, height, width), or a square
    grey image per row, of any dtype. Raises PictureError naming the array at fault and the remedy.
    """
    arrays = [_channels_last(array) for array in arrays]
    fit = replace(fit, channels=fit.channels or (3 if any(array.shape[3] > 2 for array in arrays) else 1))
    sizes = [array.shape[1:3] if fit.size is None else (fit.size, fit.size) for array in arrays]
    for array, size in zip(arrays, sizes, strict=True):  # before any of it is read
        check_memory((array.shape[0], fit.channels or 1, *size), array.where)
    pictures = PictureSet(where, fit, [array.shape[0] for array in arrays])
    for array, size in zip(arrays, sizes, strict=True):
        unchanged = array.shape[3] in (1, fit.channels) and array.shape[1:3] == size
        start = 0
        for block in filter(np.size, array.blocks(max(1, _BLOCK // max(1, math.prod(array.shape[1:]))))):
            finite = np.isfinite(block).all((1, 2, 3))
            if not finite.all():
                item = start + int(finite.argmin())
                raise PictureError(f"{array.where}, item {item}: {NOT_FINITE}")
            for piece in [block] if unchanged else block:
                pictures.put(array.where, fitted_array(piece, fit))
            start += len(block)
    return pictures


def _channels_last(array: StoredArray) -> StoredArray:
    """Returns the array as (n, height, width, channels). Raises PictureError if it holds no images."""
    shape, where = array.shape, array.where

    def turned(axes: tuple[int, int, int], turn: Callable[[NDArray[Any]], NDArray[Any]]) -> StoredArray:
        return replace(array, shape=(shape[0], *axes), blocks=lambda count: map(turn, array.blocks(count)))

    if array.dtype.kind not in "biuf":
        what = "Python objects (images of different sizes?)" if array.dtype.kind == "O" else str(array.dtype)
        raise PictureError(f"{where} holds {what}; save one array of numbers, (n, height, width[, channels])")
    if len(shape) == 2:
        side = math.isqrt(shape[1])
        if side * side == shape[1] and side >= _LEAST_SIDE:
            return turned((side, side, 1), lambda block: block.reshape(-1, side, side, 1))
    if len(shape) == 3:
        if shape[2] in (3, 4) and min(shape[:2]) >= _LEAST_SIDE:
            raise PictureError(f"{where} has shape {shape}, a single image; a dataset needs many")
        if shape[0] == shape[1] != shape[2] and shape[0] >= _LEAST_SIDE:
            raise PictureError(
                f"{where} has shape {shape}; for {shape[2]} images along the last axis use "
                f"numpy.moveaxis(array, -1, 0), for {shape[0]} along the first array[..., None]"
            )
        return turned((shape[1], shape[2], 1), lambda block: block[..., None])
    if len(shape) == 4:
        for some in ((1, 3), (2, 4)):  # alpha channels are rarer
            if shape[3] in some:
                return array
            if shape[1] in some:
                return turned((shape[2], shape[3], shape[1]), lambda block: block.transpose(0, 2, 3, 1))
    raise PictureError(
        f"{where} has shape {shape}; expected (n, height, width), (n, height, width, 1 or 3) or "
        f"(n, 1 or 3, height, width); convert it with numpy.reshape or numpy.moveaxis; {NOT_IMAGES}"
    )
