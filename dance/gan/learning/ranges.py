"""Notices pictures that a run's range would make white or black, since a deep file does not state its own.

The *levels* of a picture are the value of its darkest tenth and its brightest value, where 0 is black and 1
is white.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import NamedTuple

import numpy as np

from dance.base.progress import track_progress
from dance.data import Fit, FolderIndex
from dance.data.common.pages import Page, PageFailure, allow_large_images
from dance.data.common.reading import map_in_threads, thin_out
from dance.data.common.value_range import BYTES
from dance.data.sites.picture_survey import read_picture

_SIDE = 16  # a hot pixel hardly shows in such a thumbnail
_DARK_SHARE = 0.1  # resampling overshoots at edges
_REACH = 1000  # the levels beyond which values are clipped
_OWN_PICTURES = 200
_MAX_FACTOR = 3.0  # two bits give 4
_MAX_EXCESS = 0.25


class Levels(NamedTuple):
    path: str
    low: float
    high: float
    takes_range: bool  # a picture of 8 bits usually has its own


def measure_levels(index: FolderIndex, *, count: int | None = _OWN_PICTURES) -> list[Levels]:
    """Leaves out flat pictures, and scans, which state their unit or are scaled by their own values."""
    pages = [image.page for image in (*index.train, *index.test) if isinstance(image.page, Page)]
    pages = thin_out(pages, count or len(pages))
    with allow_large_images():
        results = map_in_threads(partial(_measure, value_range=index.value_range or BYTES), pages)
        return [x for x in track_progress(results, len(pages), "checking values") if x and x.low < x.high]


def _measure(page: Page, value_range: tuple[float, float]) -> Levels | None:
    black, white = value_range
    reach = _REACH * (white - black)
    result = read_picture(page, Fit(size=_SIDE, value_range=(black - reach, black + reach)))
    if isinstance(result, PageFailure):
        return None
    pixels = result.image.pixels
    low, high = float(np.quantile(pixels, _DARK_SHARE)), float(pixels.max())
    if pixels.dtype != np.uint8:
        return Levels(page.path, _REACH * low, _REACH * high, True)
    byte_range = Fit(value_range=value_range).range_of_bytes
    black, white = byte_range or BYTES
    span = white - black
    return Levels(page.path, (low - black) / span, (high - black) / span, byte_range is not None)


def find_stray(new: Sequence[Levels], own: Sequence[Levels]) -> str | None:
    """Describes a new picture that is far brighter or darker than the site's own ones."""
    highs = [x.high for x in own if x.high > 0] or [1.0]
    max_high = min(_MAX_FACTOR * max(highs), max(1, *highs) + _MAX_EXCESS)
    min_high = min(highs) / _MAX_FACTOR
    if median(x.high for x in new) < (usual_min_high := median(highs) / _MAX_FACTOR):
        min_high = usual_min_high  # a site's few dark pictures do not excuse a whole dark folder
    min_low = min([0, *(x.low for x in own)]) - _MAX_EXCESS
    for levels in new:
        if levels.high > max_high:
            return f"{levels.path} is far brighter"
        if levels.high < min_high or levels.low < min_low:
            return f"{levels.path} is far darker"
    return None


def are_clipped(levels: Sequence[Levels]) -> bool:
    """Returns whether most pictures lie wholly beyond black or white."""
    return 2 * sum(x.low >= 1 or x.high <= 0 for x in levels) > len(levels)
