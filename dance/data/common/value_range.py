"""Infers the value range of a dataset over all of its images, not per file.

Images of 8 bits go from 0 to 255. Deeper ones (16-bit PNG, int32 or float TIFF, arrays) do not state
their range; an ambiguous range is an error. With a range for each file, dark and bright scans would look
alike.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.errors import PictureError

BYTES = (0.0, 255.0)
# Usual numbers of bits per pixel; an error suggests the range of the first that is enough.
_BIT_DEPTHS = (10, 12, 14, 16)
# 8-bit images of which none has a value above this are labels (a mask), or 5 bits in 8, and look black.
_MAX_DARK_LEVEL = 31
# Fewer values than this are too few to judge by.
_MIN_VALUES_TO_JUDGE = 1024


class UnclearRangeError(PictureError):
    """Values from which black and white cannot be inferred."""


@dataclass
class PixelStats:
    """Statistics of the pixel values of some images.

    Attributes:
        low, high, count: The minimum, the maximum and the number of the values.
        has_contrast: Whether any image has more than one value.
        is_integer: Whether all images have an integer dtype.
    """

    low: float = math.inf
    high: float = -math.inf
    count: int = 0
    has_contrast: bool = False
    is_integer: bool = True

    def merge(self, other: PixelStats) -> None:
        """Includes the statistics of further images in these."""
        self.low = min(self.low, other.low)
        self.high = max(self.high, other.high)
        self.count += other.count
        self.has_contrast |= other.has_contrast
        self.is_integer &= other.is_integer


def check_range(flag: str, value_range: tuple[float, float] | None) -> None:
    black, white = value_range or (0, 1)
    if not -math.inf < black < white < math.inf:
        raise ValueError(f"{flag}: expected finite values, black below white, got {black} {white}")


def normalize(values: NDArray[Any], value_range: tuple[float, float]) -> NDArray[np.float32]:
    """Maps `value_range` linearly to float32 from -1 (black) to 1 (white), and clips values outside."""
    low, high = value_range
    pixels: NDArray[np.float32] = values.astype(np.float32)
    pixels -= np.float32((low + high) / 2)  # Centring first keeps every bit if the range is -1 to 1.
    pixels *= np.float32(2 / (high - low))
    return pixels.clip(-1, 1, out=pixels)


def make_byte_lookup(value_range: tuple[float, float]) -> NDArray[np.uint8]:
    """Returns a lookup table for the 256 byte values that stretches `value_range` to 0 to 255."""
    levels = normalize(np.arange(256), value_range)
    lookup: NDArray[np.uint8] = np.rint((levels + 1) * 127.5).astype(np.uint8)
    return lookup


def check_inside(stats: PixelStats, value_range: tuple[float, float]) -> None:
    """Raises PictureError if values are outside the declared range."""
    low, high = value_range
    is_inside = low <= stats.low and stats.high <= high
    if stats.count and not is_inside:
        raise PictureError(
            f"values from {stats.low:g} to {stats.high:g}, expected {low:g} to {high:g}; name their "
            "range with value_range=(low, high), or clip them with fit=Fit(value_range=(low, high))"
        )


def infer_range(stats: PixelStats, name: str) -> tuple[float, float]:
    """Returns the values of black and white. Raises UnclearRangeError with the range found and the flag.

    Integers up to 255 are 8-bit, and those that need 15 or 16 bits are 16-bit. Floats range from 0 to 1, or
    from -1 to 1 or 0 to 255 if they use at least half of that range. Nearly black data is ambiguous.
    """
    if not stats.count:
        return BYTES
    if stats.low < 0:
        if not stats.is_integer and -1 <= stats.low <= -0.5 and 0.5 <= stats.high <= 1:
            return (-1.0, 1.0)
    elif stats.is_integer:
        if stats.high <= 255 and not _looks_black(stats):
            return BYTES
        if 2**14 <= stats.high < 2**16:
            return (0.0, 65535.0)
    else:
        if stats.high <= 1 and not _looks_black(stats):
            return (0.0, 1.0)
        if 127.5 < stats.high <= 255:
            return BYTES
    low, high, reason = _suggest_range(stats)
    raise UnclearRangeError(
        f"{name}: values range from {stats.low:g} to {stats.high:g}, so black and white are ambiguous; "
        f"add --image-range LOW HIGH, such as --image-range {low:.9g} {high:.9g} ({reason}); in "
        "Python Fit(value_range=(low, high))"
    )


def _looks_black(stats: PixelStats) -> bool:
    """Returns whether the images have content, but would be nearly black in the usual range, as masks are."""
    max_dark_value = _MAX_DARK_LEVEL if stats.is_integer else _MAX_DARK_LEVEL / 255
    return stats.count >= _MIN_VALUES_TO_JUDGE and stats.has_contrast and stats.high <= max_dark_value


def _suggest_range(stats: PixelStats) -> tuple[float, float, str]:
    """Returns plausible values of black and white for an error message, and the reason for them."""
    if stats.is_integer and stats.low >= 0:
        if stats.high <= 255:
            return 0, stats.high, "labels"
        for bits in _BIT_DEPTHS:
            if stats.high < 2**bits:
                return 0, 2**bits - 1, f"{bits} bits"
    if stats.high > stats.low:
        return stats.low, stats.high, "as found"
    return min(stats.low, 0.0), max(stats.high, 1.0), "as found"
