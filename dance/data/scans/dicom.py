"""Reads DICOM files. `describe` needs only the header, so that large folders are listed quickly."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import pydicom
from numpy.typing import NDArray
from pydicom import uid
from pydicom.dataelem import RawDataElement
from pydicom.dataset import Dataset
from pydicom.pixels import apply_color_lut, apply_modality_lut, get_decoder, iter_pixels

from dance.data.scans.slices import (
    CT,
    Plane,
    Scan,
    SkippedScanError,
    View,
    Window,
    check_size,
)

_PIXEL_TAGS = (0x7FE00010, 0x7FE00008, 0x7FE00009)  # integers, floats and doubles
_HEADER_TAGS = [
    *map(pydicom.tag.Tag, _PIXEL_TAGS),
    *map(pydicom.tag.Tag, ("SOPClassUID", "Modality", "ImageType", "SeriesDescription")),
    *map(pydicom.tag.Tag, ("PatientID", "StudyInstanceUID", "SeriesInstanceUID", "InstanceNumber")),
    *map(pydicom.tag.Tag, ("Rows", "Columns", "NumberOfFrames", "SamplesPerPixel", "BitsAllocated")),
    *map(pydicom.tag.Tag, ("BitsStored", "PhotometricInterpretation", "BurnedInAnnotation")),
    *map(pydicom.tag.Tag, ("PixelRepresentation", "RescaleIntercept", "RescaleType")),
    pydicom.tag.Tag("ComplexImageComponent"),
]
_DEFERRED_NBYTES = 1024
_START_NBYTES = 1 << 15
_PROBED_NBYTES = 1 << 13
_MAX_MASK_BYTES = 32  # different ones
_MIN_MASK_RATIO = 20  # values for each byte of a compressed mask
_DERIVED_MODALITIES = ("RTDOSE", "SR", "PR", "KO", "DOC", "REG")
_VOLUME_MODALITIES = ("MR", "PT", "NM")  # their values have no common scale
_CINE_MODALITIES = ("US", "XA", "RF", "ES", "IVUS")
_MAX_CINE_FRAMES = 16
_LOCALIZER = re.compile(
    r"(\b(loc|locali[sz]ers?|topogram|surview|smartbrain|(?<!skeletal )survey)|scout)\d*\b", re.IGNORECASE
)
_PHASE = re.compile(r"'(P|PHASE|PHASE MAP)'")
_SCREENSHOT = re.compile(r"SCREEN ?SAVE|DOSE|PROTOCOL")
_SECONDARY_CAPTURE = "1.2.840.10008.5.1.4.1.1.7"
_LOSSLESS_JPEG = (uid.JPEGLossless, uid.JPEGLosslessSV1, uid.JPEGLSLossless, uid.JPEGLSNearLossless)
_BURNED_IN = "a generator can learn burned-in text, such as names; look for it, and erase it first"
_NO_INTERCEPT = "of CT without RescaleIntercept, whose values are no Hounsfield units; export them again"
_MIXED_FRAMES = "only the magnitudes are read, and not the phases"
_OTHER_CT_UNITS = ("MGML", "Z_EFF", "ED", "EDW", "PCT", "OD")  # of PS3.3 C.11.1.1.2
_LIMBS = ("EXTREMITY", "HAND", "FINGER", "THUMB", "WRIST", "FOREARM", "FOOT", "TOE")
_SUPERIOR = 2  # DICOM's axes point to the left, to the back and to the head


def describe(path: str, channel: int | None, modality: str | None) -> Scan:
    header = _read_header(path)
    own_modality = str(header.get("Modality") or "OT").upper()
    is_capture = str(header.get("SOPClassUID", "")).startswith(_SECONDARY_CAPTURE)
    _check_has_pixels(header, own_modality)
    doubt = _find_doubt(header, own_modality)
    if modality not in (None, own_modality):
        raise SkippedScanError(f"of the modality {own_modality}")
    num_frames = int(header.get("NumberOfFrames") or 1)
    num_pixels = header.Rows * header.Columns * int(header.get("SamplesPerPixel") or 1)
    check_size(path, num_pixels, num_frames)
    _check_decoder(header, doubt)
    has_colour = not str(header.get("PhotometricInterpretation", "MONO")).startswith("MONO")
    if own_modality == CT and (has_colour or (is_capture and header.get("BitsStored", 16) <= 8)):
        raise SkippedScanError("with a screenshot, whose values are no Hounsfield units")
    numbers: Sequence[int] = range(num_frames)
    if own_modality in _CINE_MODALITIES and num_frames > _MAX_CINE_FRAMES:
        numbers = [index * num_frames // _MAX_CINE_FRAMES for index in range(_MAX_CINE_FRAMES)]
    declaration = str(header.get("BurnedInAnnotation") or "").strip().upper()
    # Ultrasound often shows names without declaring it.
    may_show_text = (is_capture or own_modality == "US") and declaration != "YES"
    warnings = [_BURNED_IN] if may_show_text else []
    has_units = header.get("PixelRepresentation") or parse_numbers(header, "RescaleIntercept")
    if own_modality == CT and num_frames == 1 and not has_units:
        doubt = doubt or _NO_INTERCEPT
    is_decoded = _has_all_pixels(path, header, num_pixels * num_frames)
    series = str(header.get("SeriesInstanceUID") or os.path.dirname(path))
    is_phase = own_modality == "MR" and bool(_PHASE.search(str(header.get("ImageType", ""))))
    if is_phase:
        series += " phase"  # its values have another scale than the magnitudes
    if header.get("ComplexImageComponent") == "MIXED":
        numbers = _list_magnitudes(path, numbers)
        warnings.append(_MIXED_FRAMES)
    return Scan(
        path=path,
        numbers=numbers,
        modality=own_modality,
        num_pixels=num_pixels,
        num_frames=num_frames,
        patient=str(header.get("PatientID") or "").strip(),
        study=str(header.get("StudyInstanceUID") or ""),
        series=series if own_modality in _VOLUME_MODALITIES and not has_colour else "",
        position=_parse_number(header, "InstanceNumber") or 0.0,
        has_colour=has_colour,
        may_be_mask=_may_be_mask(path, header, num_pixels * num_frames, is_decoded),
        is_decoded=is_decoded,
        warnings=tuple(warnings),
        declares_text=declaration == "YES",
        is_phase=is_phase,
        doubt=doubt,
    )


def _read_header(path: str) -> Dataset:
    """Tries the file's start in memory, since pydicom makes two system calls for each tag of a file."""
    with open(path, "rb", buffering=0) as file:
        start = io.BytesIO(file.read(_START_NBYTES))
    with suppress(Exception):  # the whole file tells the cause
        header = open_dataset(start, defer_size=_DEFERRED_NBYTES, specific_tags=_HEADER_TAGS)
        if any(tag in header for tag in _PIXEL_TAGS):
            return header
    return open_dataset(path, defer_size=_DEFERRED_NBYTES, specific_tags=_HEADER_TAGS)


def open_dataset(source: str | io.BytesIO, **options: Any) -> Dataset:
    """Old files have neither a preamble nor a transfer syntax."""
    dataset = pydicom.dcmread(source, force=True, **options)
    if not dataset.file_meta.get("TransferSyntaxUID"):
        is_implicit, is_little_endian = dataset.original_encoding
        explicit_syntax = uid.ExplicitVRLittleEndian if is_little_endian else uid.ExplicitVRBigEndian
        dataset.file_meta.TransferSyntaxUID = uid.ImplicitVRLittleEndian if is_implicit else explicit_syntax
    return dataset


def _check_has_pixels(header: Dataset, modality: str) -> None:
    kind = uid.UID(str(header.get("SOPClassUID") or header.file_meta.get("MediaStorageSOPClassUID") or ""))
    has_pixels = any(tag in header for tag in _PIXEL_TAGS)
    if not has_pixels and (not kind or "Image Storage" in kind.name):
        raise ValueError("it has no pixels, or is cut short")
    if modality in ("SEG", "RTSTRUCT"):
        raise SkippedScanError(f"with a DICOM segmentation ({modality}); --masks reads it for its series")
    if not has_pixels or modality in _DERIVED_MODALITIES:
        raise SkippedScanError("without a scan, such as an index, a report or a dose")


def _find_doubt(header: Dataset, modality: str) -> str:
    """Returns why a file is probably not meant for training."""
    image_type = str(header.get("ImageType", "")).upper()
    # A radiograph's description may well be "skeletal survey".
    description = header.get("SeriesDescription", "") if modality in (CT, *_VOLUME_MODALITIES) else ""
    if _LOCALIZER.search(f"{image_type} {description}".replace("_", " ")):
        return "with a localizer"
    if _SCREENSHOT.search(image_type) and "SECONDARY" in image_type:
        return "with a screenshot or a dose report"
    if "MOSAIC" in image_type:
        return "with a mosaic of slices, which dcm2niix converts to NIfTI"
    unit = str(header.get("RescaleType") or "").strip().upper()
    if modality == CT and unit in _OTHER_CT_UNITS:
        return f"with a map in {unit}, whose values are no Hounsfield units"
    return ""


def _list_magnitudes(path: str, numbers: Sequence[int]) -> Sequence[int]:
    """Phases, and real and imaginary parts, have another scale."""
    header = open_dataset(path, stop_before_pixels=True)
    groups = {number: find_group(header, number, "MRImageFrameTypeSequence") for number in numbers}
    return [n for n, group in groups.items() if group.get("ComplexImageComponent") == "MAGNITUDE"] or numbers


def _check_decoder(header: Dataset, doubt: str) -> None:
    """pydicom's own message would advise a decoder under the GPL."""
    syntax = header.file_meta.TransferSyntaxUID
    try:
        decoder = get_decoder(syntax)
    except NotImplementedError:
        raise SkippedScanError(doubt or f"in {syntax.name}, which pydicom cannot read") from None
    is_deep_jpeg = syntax == uid.JPEGExtended12Bit and header.get("BitsStored", 8) > 8
    if decoder.is_available and (not is_deep_jpeg or "pylibjpeg" in decoder.available_plugins):
        return
    remedy = "pip install python-gdcm" if syntax in _LOSSLESS_JPEG else "export them uncompressed"
    raise SkippedScanError(doubt or f"in {syntax.name}, which needs a decoder; {remedy}")


def _has_all_pixels(path: str, header: Dataset, num_values: int) -> bool:
    """Checks an uncompressed file by its length. Returns False if only decoding can tell."""
    syntax = header.file_meta.TransferSyntaxUID
    element = next(header.get_item(tag, keep_deferred=True) for tag in _PIXEL_TAGS if tag in header)
    is_subsampled = str(header.get("PhotometricInterpretation")).endswith("422")
    if syntax.is_compressed or syntax.is_deflated or is_subsampled or not isinstance(element, RawDataElement):
        return False
    if (
        8 * min(element.length, os.path.getsize(path) - element.value_tell)
        < num_values * header.BitsAllocated
    ):
        raise ValueError("it is cut short")
    return True


def _may_be_mask(path: str, header: Dataset, num_values: int, is_plain: bool) -> bool:
    """The middle rows of a mask have few values, and a compressed one is tiny."""
    nbytes = os.path.getsize(path)
    if not is_plain:
        return nbytes < _PROBED_NBYTES + num_values / _MIN_MASK_RATIO
    pixel_nbytes = num_values * header.BitsAllocated // 8
    with open(path, "rb", buffering=0) as file:
        file.seek(nbytes - pixel_nbytes // 2)
        return len(set(file.read(_PROBED_NBYTES))) <= _MAX_MASK_BYTES


def read_mask_frames(path: str) -> list[Plane]:
    """Returns the stored values, since a mask often inherits the rescaling of its image."""
    if describe(path, None, None).has_colour:
        raise ValueError("it has colours; save it as PNG")
    dataset = open_dataset(path)
    frames = enumerate(iter_pixels(dataset))
    return [Plane(stored.astype(np.int32), _find_mask_view(dataset, number)) for number, stored in frames]


def _find_mask_view(dataset: Dataset, frame: int) -> View:
    """The mask of a projection follows its image, since it may lack the tags that decide the turn."""
    group = find_group(dataset, frame, "PlaneOrientationSequence")
    return find_view(dataset, frame) if parse_numbers(group, "ImageOrientationPatient") else View()


def read_planes(path: str, numbers: Sequence[int], channel: int) -> Iterator[Plane]:
    dataset = open_dataset(path)
    for number, stored in zip(numbers, iter_pixels(dataset, indices=numbers), strict=True):
        view = find_view(dataset, number)
        if dataset.PhotometricInterpretation == "PALETTE COLOR":
            colours = apply_color_lut(stored, dataset)[..., :3]
            # Some tables of 16 bits hold values of 8.
            yield Plane(_to_bytes(colours, 16 if colours.max() > 255 else 8), view)
        elif stored.ndim == 3:
            yield Plane(_to_bytes(stored, dataset.BitsStored), view)
        else:
            values, window = _scale_grey(dataset, number, stored)
            yield Plane(values, view, window)


def _to_bytes(colours: NDArray[Any], bits: int) -> NDArray[np.uint8]:
    return (colours >> max(0, bits - 8)).astype(np.uint8)


def _scale_grey(dataset: Dataset, frame: int, stored: NDArray[Any]) -> tuple[NDArray[Any], Window | None]:
    values = _rescale(stored, find_group(dataset, frame, "PixelValueTransformationSequence"))
    window = None
    is_ct = dataset.get("Modality") == CT
    if not is_ct and dataset.get("Modality") not in _VOLUME_MODALITIES:
        values, window = _apply_own_window(dataset, frame, values)
    values = values.astype(np.float32)
    padding = dataset.get("PixelPaddingValue")
    if isinstance(padding, int):
        low, high = _find_padding(padding, dataset.get("PixelPaddingRangeLimit"), stored)
        values[(low <= stored) & (stored <= high)] = np.nan
    if dataset.PhotometricInterpretation == "MONOCHROME1" and not is_ct:
        return -values, window and (-window[1], -window[0])
    return values, window


def _find_padding(padding: int, limit: object, stored: NDArray[Any]) -> NDArray[Any]:
    """The tags' signs are often lost. If only one end wraps around, the range would cover the image."""
    ends = np.array([padding, limit if isinstance(limit, int) else padding])
    wrapped = ends.astype(stored.dtype)
    return wrapped[[0, 0]] if (wrapped != ends).sum() == 1 else np.sort(wrapped)


def _rescale(stored: NDArray[Any], group: Dataset) -> NDArray[Any]:
    """pydicom fails on empty tags, and ignores an intercept without a slope."""
    if group.get("ModalityLUTSequence"):
        return apply_modality_lut(stored, group)
    slope = _parse_number(group, "RescaleSlope") or 1.0
    intercept = _parse_number(group, "RescaleIntercept") or 0.0
    return stored if (slope, intercept) == (1, 0) else stored * slope + intercept


def _look_up(values: NDArray[Any], table: Dataset) -> tuple[NDArray[Any], Window]:
    """pydicom's indices overflow in tables of 8 bits, and some tables declare more bits than they use."""
    count, first, _ = table.LUTDescriptor
    entries = table.LUTData
    if isinstance(entries, bytes):
        word = ">u2" if table.original_encoding[1] is False else "<u2"
        entries = np.frombuffer(entries, "u1" if len(entries) == count else word)
    rows = np.rint(values).astype(np.int64) - first
    bits = max(8, int(np.max(entries)).bit_length())
    return np.take(entries, rows, mode="clip"), (0.0, 2.0**bits - 1)


def _apply_own_window(
    dataset: Dataset, frame: int, values: NDArray[Any]
) -> tuple[NDArray[Any], Window | None]:
    """Returns the values after the file's first lookup table, if it has one, and their window."""
    group = find_group(dataset, frame, "FrameVOILUTSequence")
    for table in group.get("VOILUTSequence") or []:
        if table.get("LUTDescriptor") and table.get("LUTData"):
            return _look_up(values, table)
    centre = _parse_number(group, "WindowCenter")
    width = _parse_number(group, "WindowWidth")
    margin = 0 if group.get("VOILUTFunction") in ("LINEAR_EXACT", "SIGMOID") else 1
    if centre is None or width is None or width <= margin or not (abs(values - centre) <= width / 2).any():
        return values, (0.0, 255.0) if values.dtype == np.uint8 and dataset.BitsStored == 8 else None
    if group.get("VOILUTFunction") == "SIGMOID":
        return np.tanh(2 * (values - centre) / width), (-1.0, 1.0)
    return values, (centre - width / 2, centre + width / 2 - margin)


def find_group(dataset: Dataset, frame: int, name: str) -> Dataset:
    """Enhanced files have their tags in groups, for each frame or for all; classic ones at the top."""
    per_frame_groups = dataset.get("PerFrameFunctionalGroupsSequence") or []
    for groups in (*per_frame_groups[frame : frame + 1], *dataset.get("SharedFunctionalGroupsSequence", [])):
        if groups.get(name):
            group: Dataset = groups[name][0]
            return group
    return dataset


def parse_numbers(dataset: Dataset, name: str) -> list[float]:
    """Returns nothing for a tag that is absent, empty or malformed."""
    try:
        numbers = np.array(dataset.get(name), float).ravel()
    except (TypeError, ValueError):
        return []
    return list(map(float, numbers)) if np.isfinite(numbers).all() else []


def _parse_number(dataset: Dataset, name: str) -> float | None:
    return next(iter(parse_numbers(dataset, name)), None)


def _view_projection(dataset: Dataset) -> View:
    """Turns the head up, and mirrors nothing. Breasts, hands and feet have conventions of their own."""
    letters = [str(direction)[:1] for direction in dataset.get("PatientOrientation") or ()]
    if len(letters) != 2 or dataset.get("Modality") == "MG" or dataset.get("BodyPartExamined") in _LIMBS:
        return View()
    across, down = letters
    if across in ("H", "F"):
        return View(transposes=True, flips_rows=across == "F", flips_columns=across == "H")
    return View(flips_rows=down == "H", flips_columns=down == "H")


def find_view(dataset: Dataset, frame: int) -> View:
    spacing = parse_numbers(find_group(dataset, frame, "PixelMeasuresSequence"), "PixelSpacing")
    spacing = spacing or parse_numbers(dataset, "PixelAspectRatio")
    aspect = spacing[0] / spacing[1] if len(spacing) == 2 and min(spacing) > 0 else 1.0
    group = find_group(dataset, frame, "PlaneOrientationSequence")
    cosines = parse_numbers(group, "ImageOrientationPatient")
    if len(cosines) != 6:
        return replace(_view_projection(dataset), aspect=aspect)
    right, down = np.reshape(cosines, (2, 3))
    right_axis, down_axis = int(np.abs(right).argmax()), int(np.abs(down).argmax())
    return View(
        transposes=right_axis > down_axis,
        flips_rows=bool(down[down_axis] < 0) != (down_axis == _SUPERIOR),
        flips_columns=bool(right[right_axis] < 0) != (right_axis == _SUPERIOR),
        aspect=aspect,
    )
