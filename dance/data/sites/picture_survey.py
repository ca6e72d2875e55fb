"""Decodes the pictures of a site once, and finds what must be known of all before any can be converted."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.progress import track_progress
from dance.data.common.pages import DecodedPage, Page, PageFailure, list_pages, read_page
from dance.data.common.picture import Fit, FittedImage, fit_array, has_16_bit_colour, import_pillow
from dance.data.common.reading import map_in_threads
from dance.data.common.value_range import PixelStats, UnclearRangeError, infer_range
from dance.data.sites.notes import TABLE, Notes

_CHECK_SIDE = 16
_SIXTEEN_BITS = (0.0, 65535.0)
_FOURTEEN_BITS = 2**14
_NARROW_SPAN = 2**13  # an eighth of the range, in which images look flat
_BULK = (0.02, 0.98)
_CHANNELS = re.compile(r'(^channels=|\bSizeC=")([2-9]|\d\d)', re.MULTILINE)  # of ImageJ, and of OME
_DESCRIPTION_TAG = 270


def read_picture(page: Page, fit: Fit) -> DecodedPage | PageFailure:
    """Like `read_page`, but colours of 16 bits take the value range too."""
    result = read_page(page, fit)
    if isinstance(result, DecodedPage) or fit.value_range is None:
        return result
    result = read_page(page, replace(fit, value_range=None))
    if isinstance(result, PageFailure):
        return result
    colours = _read_deep_colours(page)
    # Such an image has all 16 bits, and the range is meant for the grey ones beside it.
    if colours is None or (fit.value_range[1] < _FOURTEEN_BITS and np.median(colours) >= _FOURTEEN_BITS):
        return result
    return DecodedPage(fit_array(colours, fit), is_animation=False)


def _read_deep_colours(page: Page) -> NDArray[np.uint16] | None:
    """Pillow decodes only the upper bytes, but gives the lower ones if it is told the other byte order."""
    planes = []
    for swaps in (False, True):
        with import_pillow().open(page.path) as file:
            file.seek(page.number)
            if not has_16_bit_colour(file) or file.mode != "RGB":
                return None
            if swaps:
                file.tile = list(map(_swap_tile, file.tile))
            planes.append(np.asarray(file).astype(np.uint16))
    return np.asarray(planes[0] << 8 | planes[1], np.uint16)


def _swap_tile(tile: Any) -> Any:
    """Older versions of pillow have plain tuples."""
    arguments = _swap_byte_order(tile[3])
    return (*tile[:3], arguments) if type(tile) is tuple else tile._replace(args=arguments)


def _swap_byte_order(arguments: str | tuple[str, ...]) -> str | tuple[str, ...]:
    if isinstance(arguments, tuple):
        return (str(_swap_byte_order(arguments[0])), *arguments[1:])
    return arguments[:-1] + ("L" if arguments.endswith("B") else "B")


class PictureSurvey:
    def __init__(self, value_range: tuple[float, float] | None, notes: Notes) -> None:
        self.channels = 1
        self.pages: dict[str, list[Page]] = {}  # the readable ones, by file
        self._tried: set[str] = set()
        self._notes = notes
        self._fit = Fit(size=_CHECK_SIDE, value_range=value_range)
        self._has_deep_images = False
        self._byte_stats = PixelStats()
        self._deep_stats = PixelStats()
        self._upper_bytes = np.zeros(256, np.int64)  # a histogram of the deep images

    def read(self, paths: Collection[str]) -> None:
        """Decodes those of the files that it has not tried yet."""
        pages = [page for path in paths if path not in self._tried for page in list_pages(path)]
        if not pages:
            return
        self._tried.update(paths)
        results = map_in_threads(partial(read_picture, fit=self._fit), pages)
        for page, result in track_progress(zip(pages, results, strict=True), len(pages), "checking images"):
            if isinstance(result, PageFailure):
                self._notes.reject(page.path, result.message)
            else:
                self._add(result.image)
                self.pages.setdefault(page.path, []).append(page)
        stacks = [path for path, pages in self.pages.items() if len(pages) > 1 and _has_channels(path)]
        if stacks:
            text = (
                "its channels are read as separate grey images; to join them, save them as RGB, and to "
                f"choose one, edit the slices in {TABLE}"
            )
            self._notes.warnings.append(f"{self._notes.name_files(stacks)}: {text}")

    def _add(self, image: FittedImage) -> None:
        if (image.pixels != image.pixels[..., :1]).any():  # grey scans are often saved as RGB
            self.channels = 3
        is_deep = image.pixels.dtype != np.uint8
        self._has_deep_images |= is_deep
        if image.stats is not None:
            stats = self._deep_stats if is_deep else self._byte_stats
            stats.merge(image.stats)
        if image.stats is not None and is_deep:
            self._upper_bytes += np.histogram(image.pixels, 256, (0, 2**16))[0]

    def find_range(self) -> tuple[float, float] | None:
        """Returns the values of black and white. Raises UnclearRangeError if they are ambiguous."""
        self._check_deep_colours()
        infer_range(self._byte_stats, self._notes.root)  # raises if the 8-bit images are nearly black
        if not self._has_deep_images:
            return self._fit.range_of_bytes
        if self._fit.value_range is not None:
            return self._fit.value_range
        value_range = infer_range(self._deep_stats, self._notes.root)
        if value_range == _SIXTEEN_BITS:
            self._check_contrast()
        return value_range

    def has_little_contrast(self) -> bool:
        """Returns whether nearly all values of the deep images lie in a narrow part of 16 bits."""
        low, high = self._find_bulk()
        return bool(self._upper_bytes.any()) and high - low <= _NARROW_SPAN

    def _find_bulk(self) -> tuple[int, int]:
        low, high = np.searchsorted(self._upper_bytes.cumsum(), np.multiply(_BULK, self._upper_bytes.sum()))
        return 256 * int(low), 256 * int(high) + 255

    def _check_contrast(self) -> None:
        stats = self._deep_stats
        if stats.has_contrast and stats.high - stats.low < _NARROW_SPAN:
            raise UnclearRangeError(
                f"{self._notes.root}: values range only from {stats.low:g} to {stats.high:g} of 65535, "
                "so the images would be flat grey; add --image-range LOW HIGH, such as --image-range "
                f"{stats.low:g} {stats.high:g}; CT with an offset of 32768 has air and bone at 31768 33768"
            )
        if stats.has_contrast and self.has_little_contrast():
            low, high = self._find_bulk()
            self._notes.warnings.append(
                f"white is at 65535, but nearly all values lie from {low} to {high}; if the images look "
                "flat, add --image-range LOW HIGH"
            )

    def _check_deep_colours(self) -> None:
        """Their upper bytes alone would be dark, and suggest a wrong range."""
        high = 256 * (self._byte_stats.high + 1)
        if not self._byte_stats.has_contrast or high > _FOURTEEN_BITS:
            return
        for path in self.pages:
            with import_pillow().open(path) as file:
                if has_16_bit_colour(file):
                    bits = next(bits for bits in (10, 12, 14) if high <= 2**bits)
                    raise UnclearRangeError(
                        f"{self._notes.root}: the colours use at most {bits} of their 16 bits, so white is "
                        f"ambiguous; add --image-range LOW HIGH, such as --image-range 0 {2**bits - 1}"
                    )


def _has_channels(path: str) -> bool:
    with suppress(OSError), import_pillow().open(path) as file:
        return file.mode != "RGB" and bool(_CHANNELS.search(str(file.tag_v2.get(_DESCRIPTION_TAG, ""))))
    return False
