"""Decodes image files, no larger than needed and up to `MAX_PIXELS`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from threading import RLock
from typing import NamedTuple

from dance.data.common.picture import Fit, FittedImage, fit_image, import_pillow

# Photos of 200 megapixels are read; a larger one takes more than a GB before it is resized.
MAX_PIXELS = 250_000_000
# A JPEG is decoded at 1/2, 1/4 or 1/8 where that leaves at least this many times the size asked for, and then
# resized. For noise and for waves of any length the result is on average within one level (of 255) of that
# from the whole image.
_JPEG_OVERSAMPLING = 4
_HEIC_SIGNATURES = (b"ftypheic", b"ftypheix", b"ftyphevc", b"ftypmif1", b"ftypmsf1")
_HEIC_SIGNATURE_BYTES = slice(4, 12)
# TIFF tags, each followed by the value that matters here.
_SUBFILE_TYPE_TAG = 254
_THUMBNAIL_OR_MASK_BITS = 0b101
_PHOTOMETRIC_TAG = 262
_ZERO_IS_WHITE = 0

_pixel_limit_lock = RLock()


class Page(NamedTuple):
    path: str
    number: int


class DecodedPage(NamedTuple):
    image: FittedImage
    is_animation: bool  # If so, `image` is its first frame.


class PageFailure(NamedTuple):
    message: str  # names the file, the problem and the remedy


def is_heic(header: bytes) -> bool:
    """Returns whether these first bytes are those of a HEIC file, the format of phone photos."""
    return header[_HEIC_SIGNATURE_BYTES] in _HEIC_SIGNATURES


def list_pages(path: str) -> list[Page]:
    """Returns the pages of a file that have the size of its first, without thumbnails and masks."""
    first_page = Page(path, 0)
    if not path.lower().endswith((".tif", ".tiff")):
        return [first_page]
    pages = [first_page]
    try:
        with import_pillow().open(path) as file:
            size = file.size
            for number in range(1, getattr(file, "n_frames", 1)):
                file.seek(number)
                if file.size == size and not file.tag_v2.get(_SUBFILE_TYPE_TAG, 0) & _THUMBNAIL_OR_MASK_BITS:
                    pages.append(Page(path, number))
    except Exception:  # `read_page` reports what is wrong.
        return [first_page]
    return pages


def read_page(page: Page, fit: Fit) -> DecodedPage | PageFailure:
    """Decodes a page, and converts it to the size and channels of `fit`. Errors are returned, not raised."""
    pillow = import_pillow()
    size_message = f"{page.path}: more than the {MAX_PIXELS:,} pixels that are read; make it smaller"
    try:
        with pillow.open(page.path) as file:
            if file.width * file.height > MAX_PIXELS:
                return PageFailure(size_message)
            if page.number > 0:
                file.seek(page.number)
            if fit.size is not None:
                min_side = _JPEG_OVERSAMPLING * fit.size
                file.draft(None, (min_side, min_side))
            is_animation = file.format not in ("TIFF", "MPO") and getattr(file, "n_frames", 1) > 1
            # Zero is white in many X-rays. Pillow itself inverts such a TIFF of 8 bits or less.
            tags = getattr(file, "tag_v2", {})
            is_inverted = file.mode == "I;16" and tags.get(_PHOTOMETRIC_TAG) == _ZERO_IS_WHITE
            image = replace(fit_image(file, fit), is_inverted=is_inverted)
            return DecodedPage(image, is_animation)
    except MemoryError:
        return PageFailure(f"{page.path}: too large for this machine's memory; make it smaller")
    except pillow.DecompressionBombError:
        return PageFailure(size_message)
    except Exception as error:  # pillow's readers may raise any exception for a damaged file
        reason = _explain_failure(page.path, error)
        return PageFailure(f"{page.path}: not a readable image ({reason}); repair or remove it")


def _explain_failure(path: str, error: Exception) -> str:
    """Returns why pillow could not read a file, more precisely than its `error` where possible."""
    try:
        with open(path, "rb") as file:
            header = file.read(_HEIC_SIGNATURE_BYTES.stop)
    except OSError as os_error:
        return os_error.strerror or str(os_error)
    if not header:
        return "an empty file"
    if is_heic(header):
        return "HEIC by its content; pip install pillow-heif"
    return "unknown image format" if "cannot identify" in str(error) else str(error)


@contextmanager
def allow_large_images() -> Iterator[None]:
    """Sets pillow's process-wide pixel limit to `MAX_PIXELS` within the block.

    By default pillow warns from 89 megapixels, and refuses photos of 200. Without any limit, an icon file
    could hold an image of any size.
    """
    pillow = import_pillow()
    with _pixel_limit_lock:
        previous_limit = pillow.MAX_IMAGE_PIXELS
        pillow.MAX_IMAGE_PIXELS = MAX_PIXELS
        try:
            yield
        finally:
            pillow.MAX_IMAGE_PIXELS = previous_limit
