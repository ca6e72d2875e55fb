"""Converts one image from a file, a Dataset or an array to resized pixels, as a viewer would show it.

If the user gives no value range, images carry their `PixelStats`, from which it is inferred for the whole
dataset later.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dance.data.common.reading import import_optional
from dance.data.common.value_range import BYTES, PixelStats, check_inside, make_byte_lookup, normalize

if TYPE_CHECKING:
    from PIL import Image

NOT_IMAGES = "for tables, signals and volumes use dance.gan.attach (docs/ac_gan.md)"
NOT_FINITE = "values that are not finite; replace NaN and infinity by numbers"
# These are pillow's modes. Those of more than 8 bits are F, I, I;16, I;16B and so on.
_GREY_MODES = ("1", "L", "LA", "La", "F")
_ALPHA_MODES = ("RGBA", "LA", "PA", "RGBa", "La")
_DEEP_MODE_PREFIXES = ("I", "F")
_MODE_BY_CHANNELS = {1: "L", 2: "LA", 3: "RGB", 4: "RGBA"}
_GREY_WEIGHTS = np.array([0.299, 0.587, 0.114], np.float32)  # ITU-R 601, as pillow's convert("L")
_EXIF_ORIENTATION_TAG = 274
_UPRIGHT = 1
_TIFF_NUM_BANDS_TAG = 277
_IMAGE_AXES = (-3, -2, -1)
_EXTRA_BANDS_NOTE = "bands after the third"
_OPACITY_NOTE = (
    "the last channel, taken for opacity over white (remove it first if it is a band such as infrared)"
)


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
        if self.value_range is None or self.value_range == BYTES or self.exact:
            return None
        low, high = self.value_range
        return self.value_range if low >= 0 and high <= 255 else None


@dataclass(frozen=True, kw_only=True)
class FittedImage:
    """An image of the right size, (height, width, 1 or 3), or a block of them, (n, height, width, 1 or 3).

    Attributes:
        pixels: uint8, or float32 for more than 8 bits: in [-1, 1], or unscaled while the range is unknown.
        stats: The statistics before resizing; None if the value range is known.
        is_inverted: Whether the lowest value is white.
        left_out: A description of the channels that were dropped, if any.
    """

    pixels: NDArray[Any]
    stats: PixelStats | None
    is_inverted: bool = False
    left_out: str = ""


def fit_image(image: Any, fit: Fit) -> FittedImage:
    """Returns a PIL image, array or tensor as pixels: upright, opaque on white, grey or colour, resized.

    Arrays are (h, w), (h, w, c) or (c, h, w) with c from 1 to 4 (the last of 2 or 4 is opacity), tensors
    (h, w) or (c, h, w). Raises ValueError saying what is wrong with the image.
    """
    is_pil_image = hasattr(image, "getexif")
    if not is_pil_image:
        return fit_array(_move_channels_last(image), fit)
    from PIL import ImageOps

    if has_16_bit_colour(image) and fit.value_range not in (None, (0, 65535)):
        raise ValueError("16 bits per colour, of which 8 are read; save it with 8, or as an array of NumPy")
    upright_image = image
    if image.getexif().get(_EXIF_ORIENTATION_TAG, _UPRIGHT) != _UPRIGHT:
        upright_image = ImageOps.exif_transpose(image)
    upright_image.load()
    if upright_image.mode.startswith(_DEEP_MODE_PREFIXES):
        return fit_array(np.asarray(upright_image)[..., None], fit)
    result = _fit_8_bit_image(upright_image, fit)
    bands_in_file = getattr(image, "tag_v2", {}).get(_TIFF_NUM_BANDS_TAG, 0)
    if upright_image.mode == "RGBX" or bands_in_file > len(upright_image.getbands()):
        return replace(result, left_out=_EXTRA_BANDS_NOTE)
    return result


def has_16_bit_colour(image: Image.Image) -> bool:
    """Returns whether an image that is not loaded yet has 16 bits per colour. Pillow reads the upper 8."""
    if image.mode.startswith(_DEEP_MODE_PREFIXES):
        return False
    # The arguments of a tile's decoder have the mode in the file, such as "RGB;16B".
    return any(";16" in str(decoder_args) for _, _, _, decoder_args in getattr(image, "tile", ()))


def as_array(value: Any) -> NDArray[Any]:
    """Returns a tensor of any device and dtype, or anything that NumPy takes, as an array."""
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        if value.is_floating_point():
            value = value.float()  # NumPy has no bfloat16.
    return np.asarray(value)


def _fit_8_bit_image(image: Image.Image, fit: Fit) -> FittedImage:
    """Applies the value range, removes transparency, converts to grey or RGB, and resizes."""
    stats = None
    if image.mode in ("L", "RGB"):  # The value range does not apply to palettes.
        if fit.value_range is None:
            stats = _measure_image(image)
        elif fit.range_of_bytes:
            lookup = make_byte_lookup(fit.range_of_bytes).tolist()
            image = image.point(lookup * len(image.getbands()))
    image, was_transparent = _remove_transparency(image)
    is_grey = fit.channels == 1 or (fit.channels is None and image.mode in _GREY_MODES)
    if image.mode == "LAB":
        image = _convert_lab_to_rgb(image)
    mode = "L" if is_grey else "RGB"
    if image.mode != mode:
        image = image.convert(mode)
    pixels = np.asarray(image) if fit.size is None else _resize(image, fit.size, pad=fit.pad)
    if pixels.ndim == 2:
        pixels = pixels[..., None]
    return FittedImage(pixels=pixels, stats=stats, left_out=_OPACITY_NOTE if was_transparent else "")


def _measure_image(image: Image.Image) -> PixelStats:
    """Returns the statistics of an image of mode L or RGB."""
    extrema: Any = image.getextrema()  # (minimum, maximum), or such a pair per band
    if image.mode == "L":
        low, high = extrema
    else:
        low = min(band_low for band_low, _ in extrema)
        high = max(band_high for _, band_high in extrema)
    return PixelStats(low=low, high=high, count=image.width * image.height, has_contrast=low != high)


def _convert_lab_to_rgb(image: Image.Image) -> Image.Image:
    from PIL import ImageCms

    lab_profile = ImageCms.createProfile("LAB")
    rgb_profile = ImageCms.createProfile("sRGB")
    return ImageCms.buildTransform(lab_profile, rgb_profile, "LAB", "RGB").apply(image)


def fit_array(array: NDArray[Any], fit: Fit) -> FittedImage:
    """Converts an image of any dtype, (height, width, 1 to 4), as `fit` says.

    It also accepts a block of images, (n, height, width, 1 or 3), whose size and channels need no change.
    """
    if not array.size:
        raise ValueError(f"an empty image of shape {array.shape}")
    if array.dtype == np.bool_:
        array = array * np.uint8(255)
        fit = replace(fit, value_range=BYTES, exact=False)
    if array.dtype == np.uint8 and array.ndim == 3:
        channels = array.shape[-1]
        array = np.ascontiguousarray(array[..., 0] if channels == 1 else array)
        return _fit_8_bit_image(import_pillow().fromarray(array, _MODE_BY_CHANNELS[channels]), fit)
    stats = _measure_array(array)
    pixels: NDArray[Any]
    if array.dtype != np.uint8:
        pixels = _fit_deep_array(array, stats, fit)
    elif fit.range_of_bytes:
        pixels = make_byte_lookup(fit.range_of_bytes)[array]
    else:
        pixels = array
    return FittedImage(pixels=pixels, stats=stats if fit.value_range is None else None)


def _measure_array(array: NDArray[Any]) -> PixelStats:
    """Returns the statistics of an image or a block of images. Raises ValueError unless all are finite."""
    if array.dtype.kind not in "iuf":
        raise ValueError(f"values of dtype {array.dtype}; expected integers or floats")
    minima = array.min(_IMAGE_AXES)
    maxima = array.max(_IMAGE_AXES)
    if not (np.isfinite(minima) & np.isfinite(maxima)).all():
        raise ValueError(NOT_FINITE)
    return PixelStats(
        low=float(np.min(minima)),
        high=float(np.max(maxima)),
        count=array.size,
        has_contrast=bool(np.not_equal(minima, maxima).any()),
        is_integer=array.dtype.kind != "f",
    )


def _fit_deep_array(array: NDArray[Any], stats: PixelStats, fit: Fit) -> NDArray[np.float32]:
    """Converts pixels of another dtype than uint8 to float32, in [-1, 1] if the value range is known."""
    if fit.exact and fit.value_range is not None:
        check_inside(stats, fit.value_range)
    channels = array.shape[-1]
    if channels in (2, 4):
        raise ValueError(
            f"{channels} channels of {array.dtype}; opacity is read from 8-bit images only, so keep 1 or 3"
        )
    pixels = array.astype(np.float32)
    if fit.channels == 1 and channels == 3:
        pixels = (pixels @ _GREY_WEIGHTS)[..., None]
    bounds = (stats.low, stats.high)
    if fit.value_range is not None:
        pixels = normalize(pixels, fit.value_range)
        bounds = (-1.0, 1.0)
    if fit.size is not None and pixels.shape[-3:-1] != (fit.size, fit.size):
        planes = []
        for plane in np.moveaxis(pixels, 2, 0):  # Pillow's float images have only one channel.
            image = import_pillow().fromarray(np.ascontiguousarray(plane))
            planes.append(_resize(image, fit.size, pad=fit.pad))
        pixels = np.stack(planes, -1).clip(*bounds)  # Lanczos resampling overshoots at edges.
    return pixels


def _resize(image: Image.Image, size: int, *, pad: bool) -> NDArray[Any]:
    """Returns the image centre-cropped or padded to a square, as (size, size) or (size, size, 3)."""
    from PIL import Image, ImageOps

    if pad and image.width != image.height:
        image = image.resize(contain(image.size, size), Image.Resampling.LANCZOS)
        return _pad_to_square(np.asarray(image), size)
    if image.size != (size, size):
        image = ImageOps.fit(image, (size, size), Image.Resampling.LANCZOS)
    return np.asarray(image)


def contain(size: tuple[int, int], side: int) -> tuple[int, int]:
    """Returns the width and height with which an image fits into a square. Even a strip keeps a pixel."""
    width, height = (max(1, round(length / max(size) * side)) for length in size)
    return width, height


def _pad_to_square(pixels: NDArray[Any], size: int) -> NDArray[Any]:
    """Returns pixels (height, width, ...) in the middle of a square, on the mean colour of their border."""
    height, width = pixels.shape[:2]
    border = np.concatenate([pixels[0], pixels[-1], pixels[:, 0], pixels[:, -1]]).mean(0, dtype=np.float64)
    square = np.empty((size, size, *pixels.shape[2:]), pixels.dtype)
    square[:] = np.rint(border) if pixels.dtype == np.uint8 else border
    top = (size - height) // 2
    left = (size - width) // 2
    square[top : top + height, left : left + width] = pixels
    return square


def _move_channels_last(image: object) -> NDArray[Any]:
    """Returns an array or tensor as (height, width, channels). A tensor always has its channels first."""
    is_tensor = hasattr(image, "detach")
    array = as_array(image)
    if array.ndim == 2:
        return array[..., None]
    if array.ndim == 3 and 1 <= array.shape[2] <= 4 and not is_tensor:
        return array
    if array.ndim == 3 and 1 <= array.shape[0] <= 4:
        return np.moveaxis(array, 0, 2)
    raise ValueError(
        f"shape {array.shape}; expected (height, width) with 1, 3 or 4 channels or none; {NOT_IMAGES}"
    )


def _remove_transparency(image: Image.Image) -> tuple[Image.Image, bool]:
    """Returns the image on a white background, and whether any of its pixels was transparent."""
    if image.mode not in _ALPHA_MODES and "transparency" not in image.info:
        return image, False
    mode = "L" if image.mode in _GREY_MODES else "RGB"
    if image.mode == "La":  # Premultiplied grey cannot be converted to RGBA directly.
        image = image.convert("LA")
    image = image.convert("RGBA")
    was_transparent = image.getchannel("A").getextrema() != (255, 255)
    if was_transparent:
        pillow = import_pillow()
        image = pillow.alpha_composite(pillow.new("RGBA", image.size, "white"), image)
    return image.convert(mode), was_transparent


@cache
def import_pillow() -> Any:
    """Returns pillow's Image module, with all formats. Raises UnavailableError where it is not installed."""
    module = import_optional("PIL.Image", "reading images")
    with suppress(ImportError):
        import_module("pillow_heif").register_heif_opener()
    module.init()
    return module
