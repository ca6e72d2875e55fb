"""The value range of a dataset: the values of black and white, inferred over all images, not per file.

Images of 8 bits go from 0 to 255. Deeper ones (16-bit PNG, int32 or float TIFF, arrays) do not state
their range; an ambiguous range is an error.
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
_DEPTHS = (8, 10, 12, 14, 16)
# 8-bit images of which none has a value above this are labels (a mask), or 5 bits in 8, and look black.
_DARK = 31
# Fewer values than this are too few to judge by.
_FEW = 1024


class UnclearRangeError(PictureError):
    """Values from which black and white cannot be inferred."""


@dataclass
class Values:
    """The minimum and maximum value of some images.

    varied: whether any image has more than one value. whole: whether all are integers by their dtype.
    """

    low: float = math.inf
    high: float = -math.inf
    count: int = 0
    varied: bool = False
    whole: bool = True

    @classmethod
    def between(cls, low: Any, high: Any, count: int, *, whole: bool = True) -> Values:
        """Returns the statistics of images whose minima and maxima are `low` and `high`."""
        varied = bool(np.not_equal(low, high).any())
        return cls(low=float(np.min(low)), high=float(np.max(high)), count=count, varied=varied, whole=whole)

    def add(self, other: Values) -> None:
        self.varied |= other.varied
        self.low, self.high = min(self.low, other.low), max(self.high, other.high)
        self.count += other.count
        self.whole &= other.whole


def scaled(values: NDArray[Any], span: tuple[float, float]) -> NDArray[np.float32]:
    """Returns the values as float32 from -1, black, at `span[0]` to 1, white, at `span[1]`."""
    low, high = span
    pixels: NDArray[np.float32] = values.astype(np.float32)
    pixels -= np.float32((low + high) / 2)  # first, so that -1 to 1 keeps every bit
    pixels *= np.float32(2 / (high - low))
    return pixels.clip(-1, 1, out=pixels)


def bytes_in(span: tuple[float, float]) -> NDArray[np.uint8]:
    """Returns a lookup table for the 256 byte values, where black is `span[0]` and white `span[1]`."""
    levels: NDArray[np.uint8] = np.rint((scaled(np.arange(256), span) + 1) * 127.5).astype(np.uint8)
    return levels


def check_inside(values: Values, span: tuple[float, float]) -> None:
    """Raises PictureError if values are outside the declared range."""
    if not (span[0] <= values.low and values.high <= span[1]) and values.count:
        raise PictureError(
            f"values from {values.low:g} to {values.high:g}, expected {span[0]:g} to {span[1]:g}; name their "
            "range with value_range=(low, high), or clip them with fit=Fit(value_range=(low, high))"
        )


def range_of(values: Values, name: str) -> tuple[float, float]:
    """Returns the values of black and white. Raises UnclearRangeError with the range found and the flag.

    Integers up to 255 are 8-bit, and those that need 15 or 16 bits are 16-bit. Floats range from 0 to 1, or
    from -1 to 1 or 0 to 255 if they use at least half of that range. Nearly black data is ambiguous.
    """
    low, high, whole = values.low, values.high, values.whole
    if not values.count:
        return BYTES
    # Labels, or too few bits: such images look black.
    dark = values.count >= _FEW and values.varied and high <= _DARK / (1 if whole else 255)
    if low < 0:
        candidates = {(-1.0, 1.0): not whole and -1 <= low <= -0.5 and 0.5 <= high <= 1}
    elif whole:
        candidates = {BYTES: high <= 255 and not dark, (0.0, 65535.0): 1 << 14 <= high < 1 << 16}
    else:
        candidates = {(0.0, 1.0): high <= 1 and not dark, BYTES: 127.5 < high <= 255}
    for span, clear in candidates.items():
        if clear:
            return span
    example: tuple[float, float]
    bits = next((bits for bits in _DEPTHS if whole and low >= 0 and high < 1 << bits), 0)
    if bits == 8:
        example, why = (0, high), "labels"
    elif bits:
        example, why = (0, (1 << bits) - 1), f"{bits} bits"
    else:
        example, why = (low, high) if high > low else (min(low, 0.0), max(high, 1.0)), "as found"
    raise UnclearRangeError(
        f"{name}: values range from {low:g} to {high:g}, so black and white are ambiguous; "
        f"add --image-range LOW HIGH, such as --image-range {example[0]:.9g} {example[1]:.9g} ({why}); in "
        "Python Fit(value_range=(low, high))"
    )
