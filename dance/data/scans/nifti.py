"""Reads NIfTI files, one volume at a time and in its stored type."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
from nibabel.arrayproxy import ArrayProxy
from nibabel.orientations import apply_orientation, io_orientation
from numpy.typing import NDArray

from dance.base.read_text import read_text
from dance.data.common.reading import thin_out
from dance.data.scans.grids import find_exact_map, place_on_grid
from dance.data.scans.slices import (
    CT,
    MAX_MASK_LEVELS,
    Plane,
    Scan,
    SkippedScanError,
    View,
    check_size,
    measure_window,
    sample_values,
)

_AXIAL = 2
_THICK_SLICES = 1.5  # slices that are this much thicker than their pixels are taken as they were acquired
_AIR = (-1100, -850)  # Hounsfield units
_MIN_AIR_SHARE = 0.01
_MAX_CT_WHITE = 3100
_FAT = -100
_PROBED_SLICES = 8
_AXES_TOLERANCE_MM = 1e-3


class _RoundedHeader(nibabel.Nifti1Header):
    """Some programs round the quaternion of the orientation more than nibabel allows."""

    quaternion_threshold = np.float32(1e-4)


class _RoundedImage(nibabel.Nifti1Image):
    header_class = _RoundedHeader


@dataclass(frozen=True)
class _Geometry:
    """The way from a file's axes to those of `_Volume`."""

    orientation: NDArray[np.float64]
    slice_axis: int
    view: View


@dataclass(frozen=True)
class _Volume:
    stored: NDArray[Any]  # (slices, rows, columns)
    slope: float
    intercept: float
    view: View

    def scale_slice(self, number: int) -> NDArray[np.float32]:
        values: NDArray[np.float32] = self.stored[number].astype(np.float32)
        if (self.slope, self.intercept) != (1, 0):
            values *= self.slope
            values += self.intercept
        return values


def describe(path: str, channel: int | None, modality: str | None) -> Scan:
    image = _open(path)
    num_channels = math.prod(image.shape[3:])
    own_channel = (channel or 0) if num_channels > 1 else 0
    if own_channel >= num_channels:
        raise SkippedScanError(f"without the channel {channel}; they count from 0")
    volume = _load(image, own_channel, _find_geometry(image))
    numbers = []
    samples = []
    for number in range(len(volume.stored)):
        values = volume.scale_slice(number)
        if np.fmin.reduce(values, None) < np.fmax.reduce(values, None):
            numbers.append(number)
            samples.append(sample_values(values))
    if not numbers:
        raise SkippedScanError("with a blank volume")
    black, white = measure_window(samples)
    warnings = []
    if modality is None:
        modality = CT if _is_declared_ct(path, channel or 0) or _has_air(samples, white) else ""
        if not modality and black < _FAT:
            warnings.append(
                "negative values, but no air, so it is scaled like MRI; for CT pass --modality CT"
            )
    elif modality == CT and black >= 0:
        warnings.append("no negative values, so it may be no CT; --skip-files leaves files out")
    if channel is None and num_channels > 1:
        warnings.append("only the first of several volumes is read; --channel chooses another")
    return Scan(
        path=path,
        numbers=numbers,
        modality=modality,
        num_pixels=volume.stored[0].size,
        num_frames=len(volume.stored),
        window=(black, white),
        channel=own_channel,
        may_be_mask=len(np.unique(np.concatenate(thin_out(samples, _PROBED_SLICES)))) <= MAX_MASK_LEVELS,
        warnings=tuple(warnings),
    )


def read_planes(path: str, numbers: Sequence[int], channel: int) -> Iterator[Plane]:
    image = _open(path)
    volume = _load(image, channel, _find_geometry(image))
    for number in numbers:
        yield Plane(volume.scale_slice(number), volume.view)


def read_mask_planes(path: str, image_path: str) -> Iterator[Plane]:
    """Yields all slices of a mask, cut as its image is. Raises ValueError unless they cover the same grid."""
    image, mask = _open(image_path), _open(path)
    if math.prod(mask.shape[3:]) > 1:
        raise ValueError("it has several volumes; join them into one with a number for each class")
    geometry = _find_geometry(image)
    stored = _read_stored(mask, 0)
    if not _shares_voxels(image, mask):
        stored = place_on_grid(stored, _map_mask(image, mask), _get_shape(image))
    elif stored.shape != _get_shape(image):
        raise ValueError(f"it has the shape {stored.shape}, and its image {_get_shape(image)}; resample it")
    volume = _arrange(mask, stored, geometry)
    for number in range(len(volume.stored)):
        yield Plane(volume.scale_slice(number), volume.view)


def _shares_voxels(image: nibabel.Nifti1Image, mask: nibabel.Nifti1Image) -> bool:
    """Scripts often save a mask without its affine, or without its origin and tilt; and an image likewise."""
    if not (_has_place(image) and _has_place(mask)):
        return True
    affines = (image.affine, mask.affine)
    if all(affine[:3, 3].any() for affine in affines) or _get_shape(mask) != _get_shape(image):
        return False
    spacings = [np.linalg.norm(affine[:3, :3], axis=0) for affine in affines]
    has_equal_spacing = np.allclose(spacings[0], spacings[1], atol=_AXES_TOLERANCE_MM)
    return has_equal_spacing and nibabel.aff2axcodes(image.affine) == nibabel.aff2axcodes(mask.affine)


def _map_mask(image: nibabel.Nifti1Image, mask: nibabel.Nifti1Image) -> NDArray[np.int64]:
    """A program may have copied only the second affine of an image whose two disagree."""
    if image.header["qform_code"] and _get_shape(mask) == _get_shape(image):
        second_affines = (image.get_qform(), mask.get_qform() if mask.header["qform_code"] else mask.affine)
        if not mask.header["sform_code"] and np.allclose(*second_affines, atol=_AXES_TOLERANCE_MM):
            return np.eye(3, 4, dtype=np.int64)
    if np.allclose(image.affine, mask.affine, atol=_AXES_TOLERANCE_MM, equal_nan=True):
        return np.eye(3, 4, dtype=np.int64)
    mapping = np.linalg.pinv(image.affine) @ mask.affine
    for axis in np.flatnonzero(np.equal(_get_shape(mask), 1)):  # the thickness of a single slice is free
        mapping[:3, axis] /= np.linalg.norm(mapping[:3, axis]) or 1.0
    if not (image.affine[:3, 3].any() or mask.affine[:3, 3].any()):  # without origins, only directions tell
        mapping[:3, 3] = (-mapping[:3, :3]).clip(0) @ np.subtract(_get_shape(mask), 1)
    exact_map = find_exact_map(mapping, _get_shape(mask))
    if exact_map is None:
        raise ValueError("its grid has another spacing, direction or origin than its image's; resample it")
    return exact_map


def _open(path: str) -> nibabel.Nifti1Image:
    try:
        image = nibabel.load(path)
    except ValueError:
        image = _RoundedImage.from_filename(path)
    if not isinstance(image, nibabel.Nifti1Image) or image.get_data_dtype().kind not in "iuf":
        raise SkippedScanError("with colours, complex numbers or surfaces instead of a grey volume")
    height, width, depth = _get_shape(image)
    check_size(path, height * width, depth)
    return image


def _get_shape(image: nibabel.Nifti1Image) -> tuple[int, ...]:
    return tuple(map(int, (*image.shape, 1, 1)[:3]))


def _has_place(image: nibabel.Nifti1Image) -> bool:
    has_affine = image.header["sform_code"] or image.header["qform_code"]
    return bool(has_affine) and not np.array_equal(np.abs(image.affine), np.eye(4))


def _order_axes(values: Sequence[Any], orientation: NDArray[np.float64]) -> list[Any]:
    return [values[axis] for axis in np.argsort(orientation[:, 0])]


def _find_geometry(image: nibabel.Nifti1Image) -> _Geometry:
    orientation = io_orientation(np.nan_to_num(image.affine))
    if np.isnan(orientation).any():  # an affine with a spacing of zero
        orientation = io_orientation(np.eye(4))
    shape = _order_axes(_get_shape(image), orientation)
    spacing = _order_axes([float(zoom) or 1.0 for zoom in (*image.header.get_zooms(), 1, 1)[:3]], orientation)
    axis = _AXIAL
    if 1 in shape:
        axis = shape.index(1)
    elif max(spacing) > _THICK_SLICES * sorted(spacing)[1]:
        axis = spacing.index(max(spacing))
    width, height = (zoom for other, zoom in enumerate(spacing) if other != axis)
    return _Geometry(orientation, axis, View(aspect=height / width))


def _load(image: nibabel.Nifti1Image, channel: int, geometry: _Geometry) -> _Volume:
    return _arrange(image, _read_stored(image, channel), geometry)


def _read_stored(image: nibabel.Nifti1Image, channel: int) -> NDArray[Any]:
    """Reads one volume of the file, unscaled, since nibabel's floats would take four times the memory."""
    proxy: ArrayProxy = image.dataobj  # type: ignore[assignment]
    shape = _get_shape(image)
    offset = proxy.offset + channel * math.prod(shape) * proxy.dtype.itemsize
    return np.asarray(
        ArrayProxy(image.get_filename(), (shape, proxy.dtype, offset), mmap=False).get_unscaled()
    )


def _arrange(image: nibabel.Nifti1Image, stored: NDArray[Any], geometry: _Geometry) -> _Volume:
    proxy: ArrayProxy = image.dataobj  # type: ignore[assignment]
    # The axes then point right, forward and up. In each plane, radiologists look against both.
    canonical = np.moveaxis(apply_orientation(stored, geometry.orientation), geometry.slice_axis, 0)
    upright = canonical[:, ::-1, ::-1].swapaxes(1, 2)
    return _Volume(upright, float(proxy.slope), float(proxy.inter), geometry.view)


def _has_air(samples: Sequence[NDArray[np.float32]], white: float) -> bool:
    num_air = sum(np.count_nonzero((_AIR[0] < sample) & (sample < _AIR[1])) for sample in samples)
    return white < _MAX_CT_WHITE and int(num_air) > _MIN_AIR_SHARE * sum(sample.size for sample in samples)


def _is_declared_ct(path: str, channel: int) -> bool:
    """Reads the dataset.json of nnU-Net and of the Decathlon."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        about = json.loads(read_text(Path(path).parent.parent / "dataset.json"))
        names = about.get("channel_names") or about["modality"]
        return bool(names[str(channel)].upper() == CT)
    return False
