"""Converts one image from a file, a Dataset or an array to resized pixels, as a viewer would show it.

Files are decoded no larger than needed and up to `MOST_PIXELS`; TIFFs are decoded page by page.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache
from importlib import import_module
from threading import RLock
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dance.data.reading import required
from dance.data.value_range import BYTES, Values, bytes_in, check_inside, scaled

if TYPE_CHECKING:
    from PIL import Image

NOT_IMAGES = "for tables, signals and volumes use dance.gan.attach (docs/own_gan.md)"
NOT_FINITE = "values that are not finite; replace NaN and infinity by numbers"
# Signatures of HEIC files (phone photos), after their first four bytes.
HEIC = (b"ftypheic", b"ftypheix", b"ftyphevc", b"ftypmif1", b"ftypmsf1")
_GREY = ("1", "L", "LA", "La", "F")  # and I, I;16, I;16B ...
_TO_GREY = np.array([0.299, 0.587, 0.114], np.float32)  # ITU-R 601, as pillow's convert("L")
# Tags of Exif and TIFF. Orientation 1: upright; subfile type, bit 0: a thumbnail, bit 2: a mask; photometric
# interpretation 0: zero is white.
_ORIENTATION, _SUBFILE_TYPE, _PHOTOMETRIC, _BANDS = 274, 254, 262, 277
_MORE_BANDS = "bands after the third"
_OPACITY = "the last channel, taken for opacity over white (remove it first if it is a band such as infrared)"
# Photos of 200 megapixels are read; a larger one takes more than a GB before it is resized.
MOST_PIXELS = 250_000_000
# A JPEG is decoded at 1/2, 1/4 or 1/8 where that leaves at least this many times the size asked for, and then
# resized. For noise and for waves of any length the result is on average within one level (of 255) of that
# from the whole image.
_MARGIN = 4

_loading = RLock()


@dataclass(frozen=True, kw_only=True)
class Fit:
    """How images are converted while they are read.

    Args:
        size: Resize and centre-crop to size x size; None keeps the size.
        channels: 1 for grayscale, 3 for colour; None: grayscale if all images are.
        value_range: The (black, white) values of high-bit-depth images, arrays and masks, such as (0, 4095);
            values outside are clipped. None infers it from the whole dataset.
        exact: Values outside ``value_range`` are an error, and 8-bit images are left unchanged.
        pad: Pad with the mean colour of the border instead of cropping.

    Example:
        >>> fit = dance.data.Fit(size=32, channels=1)
    """

    size: int | None = None
    channels: int | None = None
    value_range: tuple[float, float] | None = None
    exact: bool = False
    pad: bool = False

    @property
    def range_of_bytes(self) -> tuple[float, float] | None:
        """The value_range if it applies to images of 8 bits too; any other leaves them as they are."""
        span = self.value_range
        applies = span is not None and span != BYTES and span[0] >= 0 and span[1] <= 255 and not self.exact
        return span if applies else None


@dataclass(frozen=True, kw_only=True)
class Fitted:
    """An image of the right size, (height, width, 1 or 3), or a block of them, (n, height, width, 1 or 3).

    pixels: uint8, or float32 for more than 8 bits: in [-1, 1], or unscaled while the value range is unknown.
    values: statistics before resizing, for `range_of`; None if the range is known.
    negative: the lowest value is white. dropped: what the image had besides its pixels, in words.
    """

    pixels: NDArray[Any]
    values: Values | None
    negative: bool = False
    dropped: str = ""


def fitted(picture: Any, fit: Fit) -> Fitted:
    """Returns a PIL image, array or tensor as pixels: upright, opaque on white, grey or colour, resized.

    Arrays are (h, w), (h, w, c) or (c, h, w) with c from 1 to 4 (the last of 2 or 4 is opacity), tensors
    (h, w) or (c, h, w). Raises ValueError saying what is wrong with the image.
    """
    if not hasattr(picture, "getexif"):
        return fitted_array(_channels_last(picture), fit)
    from PIL import ImageOps

    # Pillow has no mode for 16 bits per channel of colour, and gives the upper 8.
    is_cut = not picture.mode.startswith(("I", "F")) and any(
        ";16" in str(tile[3]) for tile in getattr(picture, "tile", ())
    )
    if is_cut and fit.value_range not in (None, (0, 65535)):
        raise ValueError("16 bits a colour, of which 8 are read; save it with 8, or as an array of NumPy")
    turned = picture.getexif().get(_ORIENTATION, 1) != 1
    image = ImageOps.exif_transpose(picture) if turned else picture
    image.load()
    if image.mode.startswith(("I", "F")):
        return fitted_array(np.asarray(image)[..., None], fit)
    found = _fitted_image(image, fit)
    bands = getattr(picture, "tag_v2", {}).get(_BANDS, 0)
    return (
        replace(found, dropped=_MORE_BANDS)
        if image.mode == "RGBX" or bands > len(image.getbands())
        else found
    )


def as_array(value: Any) -> NDArray[Any]:
    """Returns a tensor of any device and dtype, or anything that NumPy takes, as an array."""
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        value = value.float() if value.is_floating_point() else value  # NumPy has no bfloat16
    return np.asarray(value)


def _fitted_image(image: Image.Image, fit: Fit) -> Fitted:
    values = None
    if image.mode in ("L", "RGB"):  # the value range does not apply to palettes
        if fit.value_range is None:
            extrema: Any = image.getextrema()  # of each band, if there are several
            low, high = extrema if image.mode == "L" else (min(map(min, extrema)), max(map(max, extrema)))
            values = Values(low=low, high=high, count=image.width * image.height, varied=low != high)
        elif span := fit.range_of_bytes:
            image = image.point(bytes_in(span).tolist() * len(image.getbands()))
    image, was_transparent = _opaque(image)
    grey = image.mode in _GREY if fit.channels is None else fit.channels == 1
    if image.mode == "LAB":
        from PIL import ImageCms

        profiles = ImageCms.createProfile("LAB"), ImageCms.createProfile("sRGB")
        image = ImageCms.buildTransform(*profiles, "LAB", "RGB").apply(image)
    if image.mode != ("L" if grey else "RGB"):
        image = image.convert("L" if grey else "RGB")
    pixels = np.asarray(image) if fit.size is None else _resized(image, fit.size, pad=fit.pad)
    pixels = pixels[..., None] if pixels.ndim == 2 else pixels
    return Fitted(pixels=pixels, values=values, dropped=_OPACITY if was_transparent else "")


def fitted_array(array: NDArray[Any], fit: Fit) -> Fitted:
    """Returns an image with values of any dtype, (height, width, 1 to 4), of the right size.

    It also accepts a block of images, (n, height, width, 1 or 3), whose size and channels need no change.
    """
    if not array.size:
        raise ValueError(f"an empty image of shape {array.shape}")
    channels = array.shape[-1]
    if array.dtype == np.bool_:
        array, fit = array * np.uint8(255), replace(fit, value_range=BYTES, exact=False)
    if array.dtype == np.uint8 and array.ndim == 3:
        array = np.ascontiguousarray(array[..., 0] if channels == 1 else array)
        return _fitted_image(pillow().fromarray(array, ("L", "LA", "RGB", "RGBA")[channels - 1]), fit)
    if array.dtype.kind not in "iuf":
        raise ValueError(f"values of dtype {array.dtype}; expected integers or floats")
    lows, highs = array.min((-3, -2, -1)), array.max((-3, -2, -1))
    if not (np.isfinite(lows) & np.isfinite(highs)).all():
        raise ValueError(NOT_FINITE)
    values = Values.between(lows, highs, array.size, whole=array.dtype.kind != "f")
    if array.dtype == np.uint8:
        levels = bytes_in(fit.range_of_bytes)[array] if fit.range_of_bytes else array
        return Fitted(pixels=levels, values=values if fit.value_range is None else None)
    if fit.exact and fit.value_range is not None:
        check_inside(values, fit.value_range)
    if channels in (2, 4):
        raise ValueError(
            f"{channels} channels of {array.dtype}; opacity is read from 8-bit images only, so keep 1 or 3"
        )
    levels = array.astype(np.float32)
    if fit.channels == 1 and channels == 3:
        levels = (levels @ _TO_GREY)[..., None]
    low, high = values.low, values.high
    if fit.value_range is not None:
        levels, low, high = scaled(levels, fit.value_range), -1.0, 1.0
    if fit.size is not None and levels.shape[-3:-1] != (fit.size, fit.size):
        planes = [pillow().fromarray(np.ascontiguousarray(plane)) for plane in np.moveaxis(levels, 2, 0)]
        levels = np.stack([_resized(plane, fit.size, pad=fit.pad) for plane in planes], -1).clip(low, high)
    return Fitted(pixels=levels, values=values if fit.value_range is None else None)


def _resized(image: Image.Image, size: int, *, pad: bool) -> NDArray[Any]:
    """Returns the image centre-cropped or padded to a square, as (size, size) or (size, size, 3)."""
    from PIL import Image, ImageOps

    if pad and image.width != image.height:
        return _padded(np.asarray(ImageOps.contain(image, (size, size), Image.Resampling.LANCZOS)), size)
    if image.size != (size, size):
        image = ImageOps.fit(image, (size, size), Image.Resampling.LANCZOS)
    return np.asarray(image)


def _padded(pixels: NDArray[Any], size: int) -> NDArray[Any]:
    """Returns pixels (height, width, ...) in the middle of a square, on the mean colour of their border."""
    height, width = pixels.shape[:2]
    border = np.concatenate([pixels[0], pixels[-1], pixels[:, 0], pixels[:, -1]]).mean(0, dtype=np.float64)
    square = np.empty((size, size, *pixels.shape[2:]), pixels.dtype)
    square[:] = np.rint(border) if pixels.dtype == np.uint8 else border
    top, left = (size - height) // 2, (size - width) // 2
    square[top : top + height, left : left + width] = pixels
    return square


def _channels_last(picture: Any) -> NDArray[Any]:
    array = as_array(picture)
    if array.ndim == 2:
        return array[..., None]
    if array.ndim == 3 and 1 <= array.shape[2] <= 4 and not hasattr(picture, "detach"):
        return array
    if array.ndim == 3 and 1 <= array.shape[0] <= 4:
        return np.moveaxis(array, 0, 2)
    raise ValueError(
        f"shape {array.shape}; expected (height, width) with 1, 3 or 4 channels or none; {NOT_IMAGES}"
    )


def _opaque(image: Image.Image) -> tuple[Image.Image, bool]:
    """Returns the image on white where it is transparent, and whether it is so anywhere."""
    if image.mode not in ("RGBA", "LA", "PA", "RGBa", "La") and "transparency" not in image.info:
        return image, False
    grey = image.mode in _GREY
    if image.mode in ("RGBa", "La"):
        image = image.convert("RGBA" if image.mode == "RGBa" else "LA")
    clear = image.convert("RGBA")
    if shows := clear.getchannel("A").getextrema() != (255, 255):
        clear = pillow().alpha_composite(pillow().new("RGBA", clear.size, "white"), clear)
    return clear.convert("L" if grey else "RGB"), shows


@cache
def pillow() -> Any:
    """Returns pillow's Image module, with all formats. Raises UnavailableError where it is not installed."""
    image = required("PIL.Image", "reading images")
    with suppress(ImportError):
        import_module("pillow_heif").register_heif_opener()
    image.init()
    return image


def pages(path: str) -> list[tuple[str, int]]:
    """Returns (path, number) of a TIFF's pages of the size of its first, without thumbnails and masks.

    Any other file is one page.
    """
    found = [(path, 0)]
    if not path.lower().endswith((".tif", ".tiff")):
        return found
    try:
        with pillow().open(path) as file:
            size = file.size
            for number in range(1, getattr(file, "n_frames", 1)):
                file.seek(number)
                if file.size == size and not file.tag_v2.get(_SUBFILE_TYPE, 0) & 5:
                    found.append((path, number))
    except Exception:  # `read_page` says what is wrong
        return found[:1]
    return found


def read_page(page: tuple[str, int], fit: Fit) -> tuple[Fitted, bool] | str:
    """Returns a page and whether it is the first frame of an animation, or what is wrong with its file."""
    path, number = page
    too_large = f"{path}: more than the {MOST_PIXELS:,} pixels that are read; make it smaller"
    try:
        with pillow().open(path) as file:
            if file.width * file.height > MOST_PIXELS:
                return too_large
            if number:
                file.seek(number)
            if fit.size is not None:
                file.draft(None, (_MARGIN * fit.size, _MARGIN * fit.size))
            moves = file.format not in ("TIFF", "MPO") and getattr(file, "n_frames", 1) > 1
            # Zero is white in many X-rays. Pillow itself inverts such a TIFF of 8 bits or less.
            negative = file.mode == "I;16" and getattr(file, "tag_v2", {}).get(_PHOTOMETRIC) == 0
            return replace(fitted(file, fit), negative=negative), moves
    except MemoryError:
        return f"{path}: too large for this machine's memory; make it smaller"
    except pillow().DecompressionBombError:
        return too_large
    except Exception as error:  # pillow's readers may raise any exception for a damaged file
        return f"{path}: not a readable image ({_reason(path, error)}); repair or remove it"


def _reason(path: str, error: Exception) -> str:
    try:
        with open(path, "rb") as file:
            start = file.read(12)
    except OSError as failed:
        return failed.strerror or str(failed)
    if not start:
        return "an empty file"
    if start[4:] in HEIC:
        return "HEIC by its content; pip install pillow-heif"
    return "unknown image format" if "cannot identify" in str(error) else str(error)


@contextmanager
def large_pictures() -> Iterator[None]:
    """Sets pillow's process-wide pixel limit to `MOST_PIXELS` within the block.

    By default pillow warns from 89 megapixels, and refuses photos of 200. Without any limit, an icon file
    could hold an image of any size.
    """
    image = pillow()
    with _loading:
        kept, image.MAX_IMAGE_PIXELS = image.MAX_IMAGE_PIXELS, MOST_PIXELS
        try:
            yield
        finally:
            image.MAX_IMAGE_PIXELS = kept
