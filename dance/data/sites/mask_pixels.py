"""Reads masks, and gives them the crop and the turn of their images.

A *code* is the value that a file stores for a class: a number, an index of its palette, or a packed colour.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.data.common.folder_tree import is_dicom
from dance.data.common.pages import Page, list_pages
from dance.data.common.picture import Fit, contain, import_pillow
from dance.data.common.reading import thin_out
from dance.data.scans.formats import find_reader, is_volume
from dance.data.scans.slices import MAX_MASK_LEVELS, SERIES_MASK_REMEDY, Plane, Scan, View
from dance.data.sites.mask_classes import COLOUR

Codes = NDArray[np.int32]

_WHITE = 255
_MAX_LEVELS = 16  # an image with more is a mask only if it is flat in patches, or black and white
_MIN_FLAT_SHARE = 0.7
_DARK = 32
_MIN_DARK_BORDER = 0.25
_MIN_BLURRED_LEVELS = 4
_MAX_EDGE_FLATNESS = 0.2  # the share of an edge's pixels that equal their neighbours
_MIN_EXTREME_SHARE = 0.9
_MIN_BRIGHT_SHARE = 0.6  # of the pixels that are not dark
_SAMPLE_SIDE = 256
_SAMPLED_SLICES = 32
_SHAPE_TOLERANCE = 0.02
_EXIF_ORIENTATION_TAG = 274
_EXIF_VIEWS = {
    2: View(flips_columns=True),
    3: View(flips_rows=True, flips_columns=True),
    4: View(flips_rows=True),
    5: View(transposes=True),
    6: View(transposes=True, flips_rows=True),
    7: View(transposes=True, flips_rows=True, flips_columns=True),
    8: View(transposes=True, flips_columns=True),
}


def looks_like_mask(path: str, *, is_scan: bool) -> bool | None:
    """Judges a file by its pixels. Returns None for one that is blank, or cannot be read."""
    try:
        if is_scan:
            return judge_scan(find_reader(path).describe(path, None, None))
        with import_pillow().open(path) as file:
            file.draft(None, (_SAMPLE_SIDE, _SAMPLE_SIDE))
            return _judge_pixels(_read_codes(file))
    except Exception:  # the survey names the cause
        return None


def judge_scan(scan: Scan) -> bool | None:
    """Like `looks_like_mask`, but raises for a damaged file. Low counts have few values, but are noisy."""
    numbers = thin_out(scan.numbers, _SAMPLED_SLICES)
    planes = find_reader(scan.path).read_planes(scan.path, numbers, scan.channel)
    values = np.nan_to_num(np.concatenate([plane.values for plane in planes]))
    is_flat = bool(np.mean(values[1:] == values[:-1]) > _MIN_FLAT_SHARE)
    return is_flat and len(np.unique(values)) <= MAX_MASK_LEVELS and _judge_pixels(values)


def lies_over(path: str, image_path: str) -> bool:
    """Returns whether a picture has the size of another, and some black border, which paper has not."""
    with suppress(Exception), import_pillow().open(path) as file, import_pillow().open(image_path) as image:
        return file.size == image.size and bool(
            np.mean(cut_border(_read_codes(file)) < _DARK) > _MIN_DARK_BORDER
        )
    return False


def cut_border(codes: Codes) -> Codes:
    return np.concatenate([codes[0], codes[-1], codes[:, 0], codes[:, -1]])


def _judge_pixels(values: NDArray[Any]) -> bool | None:
    levels, counts = np.unique(values, return_counts=True)
    if len(levels) <= _MAX_LEVELS:
        return None if len(levels) == 1 else bool(values.size > _MAX_LEVELS * len(levels))
    is_inside = (values != levels[counts.argmax()])[1:, 1:]
    is_flat = (values[1:, 1:] == values[1:, :-1]) & (values[1:, 1:] == values[:-1, 1:])
    return bool((is_flat & is_inside).sum() > _MIN_FLAT_SHARE * is_inside.sum()) or _is_blurred_binary(values)


def read_masks(path: str, image_path: str, *, is_scan: bool) -> Iterator[tuple[int, Codes]]:
    """Yields each page or slice of an image by number, with its mask. Raises ValueError if they differ."""
    if is_volume(path) != is_volume(image_path):
        remedy = SERIES_MASK_REMEDY if is_scan and is_volume(path) else "convert the other too"
        raise ValueError(f"only one of the two is NIfTI; {remedy}")
    if is_volume(path):
        from dance.data.scans.nifti import read_mask_planes

        for number, plane in enumerate(read_mask_planes(path, image_path)):
            yield number, plane.view.show(np.rint(np.nan_to_num(plane.values)).astype(np.int32))
        return
    if is_scan:
        numbers = list(range(find_reader(image_path).describe(image_path, None, None).num_frames))
        plane = next(find_reader(image_path).read_planes(image_path, [0], 0))
        shape, view = plane.values.shape[:2], plane.view
    else:
        numbers = [page.number for page in list_pages(image_path)]
        shape, view = measure_picture(image_path)
    pages: Sequence[Page | Plane]
    if is_dicom(path):
        from dance.data.scans.dicom import read_mask_frames

        pages = read_mask_frames(path)
    else:
        pages = list_pages(path)
    if len(pages) != len(numbers):
        raise ValueError(f"it has {len(pages)} pages, and its image {len(numbers)}")
    masks = (page if isinstance(page, Plane) else _read_mask_page(page) for page in pages)
    for number, mask in zip(numbers, masks, strict=True):
        yield number, _turn_like_image(mask, shape, view)


def fit_mask(codes: Codes, fit: Fit, background: int = 0) -> Codes:
    """Crops or pads as `fit_image` does, and takes the code at the centre of each new pixel."""
    if fit.size is None:
        return codes
    from PIL import Image, ImageOps

    image = Image.fromarray(np.ascontiguousarray(codes))
    if not fit.pad:
        return np.asarray(ImageOps.fit(image, (fit.size, fit.size), Image.Resampling.NEAREST))
    inner = np.asarray(image.resize(contain(image.size, fit.size), Image.Resampling.NEAREST))
    margins = [((fit.size - side) // 2, (fit.size - side + 1) // 2) for side in inner.shape]
    return np.pad(inner, margins, constant_values=background)


def list_codes(codes: Codes) -> list[int]:
    """Sorts only the pixels at which a row changes, since a mask has few."""
    changes = codes[:, 1:][codes[:, 1:] != codes[:, :-1]]
    return [int(code) for code in np.union1d(codes[:, 0], changes)]


def has_palette(path: str) -> bool:
    with suppress(Exception), import_pillow().open(path) as file:  # a scan has none
        return bool(file.mode == "P")
    return False


def measure_picture(path: str) -> tuple[tuple[int, int], View]:
    """Returns the stored shape, and the turn that makes it upright."""
    with import_pillow().open(path) as file:
        return (file.height, file.width), _find_exif_view(file)


def _read_codes(file: Any) -> Codes:
    if file.mode in ("1", "LA"):
        file = file.convert("L")
    if file.mode in ("L", "P", "F") or file.mode.startswith("I"):
        return np.asarray(np.rint(np.asarray(file)), np.int32)
    rgba = np.asarray(file.convert("RGBA")).astype(np.int32)
    if (rgba[..., :3] == rgba[0, 0, :3]).all() and (rgba[..., 3] < _WHITE).any():  # the shape is its opacity
        return np.ascontiguousarray(rgba[..., 3])
    red, green, blue = np.moveaxis(rgba[..., :3] * (rgba[..., 3:] > 0), 2, 0)
    if file.format == "JPEG" or (np.array_equal(red, green) and np.array_equal(red, blue)):
        grey: Codes = np.maximum(np.maximum(red, green), blue)
        return grey
    packed: Codes = np.where((red == green) & (red == blue), red, COLOUR | red << 16 | green << 8 | blue)
    return packed


def _is_blurred_binary(values: NDArray[Any]) -> bool:
    """JPEG and resizing blur the edges of a mask of black and white."""
    num_dark = np.count_nonzero(values < _DARK)
    num_bright = np.count_nonzero(values > _WHITE - _DARK)
    return bool(
        values.min() >= 0
        and values.max() <= _WHITE
        and num_dark + num_bright > _MIN_EXTREME_SHARE * values.size
        and num_bright > _MIN_BRIGHT_SHARE * (values.size - num_dark)
    )


def _sharpen(codes: Codes) -> Codes:
    """Resizing gives a binary mask further grey levels, which lie only along its edges."""
    is_flat = (codes[1:, 1:] == codes[1:, :-1]) & (codes[1:, 1:] == codes[:-1, 1:])
    levels, counts = np.unique(codes[1:, 1:][is_flat & (codes[1:, 1:] > 0)], return_counts=True)
    main_level = int(levels[counts.argmax()]) if len(levels) else 0
    num_others = np.count_nonzero((codes != 0) & (codes != main_level))
    if not _DARK <= main_level <= _WHITE or len(list_codes(codes)) < _MIN_BLURRED_LEVELS:
        return codes
    is_blurred = counts.sum() - counts.max() < _MAX_EDGE_FLATNESS * num_others
    return (codes > main_level // 2) * np.int32(main_level) if is_blurred else codes


def _read_mask_page(page: Page) -> Plane:
    with import_pillow().open(page.path) as file:
        file.seek(page.number)
        view = _find_exif_view(file)
        codes = _read_codes(file)
        if file.format == "JPEG":
            codes = (codes > max(int(codes.max()) // 2, _MAX_LEVELS)) * np.int32(_WHITE)
        elif file.mode != "P":
            codes = _sharpen(codes)
        return Plane(codes, view)


def _find_exif_view(file: Any) -> View:
    """Pillow turns a TIFF itself."""
    return (
        View()
        if file.format == "TIFF"
        else _EXIF_VIEWS.get(file.getexif().get(_EXIF_ORIENTATION_TAG), View())
    )


def _turn_like_image(mask: Plane, shape: Sequence[int], view: View) -> Codes:
    """A mask lies over the stored pixels, unless it has a turn of its own, or only fits the upright ones."""
    height, width = mask.values.shape
    if _have_equal_aspects((height, width), shape):
        return (view if mask.view == View() else replace(mask.view, aspect=view.aspect)).show(mask.values)
    if view.transposes != mask.view.transposes and _have_equal_aspects((width, height), shape):
        return mask.view.show(mask.values)
    raise ValueError(f"it has {width} x {height} pixels, and its image {shape[1]} x {shape[0]}")


def _have_equal_aspects(first: Sequence[int], second: Sequence[int]) -> bool:
    return abs(first[0] * second[1] / (first[1] * second[0]) - 1) < _SHAPE_TOLERANCE
