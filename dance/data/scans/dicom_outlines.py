"""Parses DICOM SEG and RTSTRUCT into tracings, and draws a tracing on the grid of an image."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydicom.dataset import Dataset
from pydicom.pixels import iter_pixels

from dance.data.common.reading import thin_out
from dance.data.scans.dicom import find_group, open_dataset, parse_numbers
from dance.data.scans.grids import find_exact_map, place_on_grid
from dance.data.scans.slices import check_size
from dance.data.sites.mask_pixels import list_codes
from dance.data.sites.structures import keep_parsed, name_structure

_CLOSED, _XOR, _POINT = "CLOSED_PLANAR", "CLOSEDPLANAR_XOR", "POINT"
_PROBED_POINTS = 8
_PROBED_CONTOURS = 16
_SNAP = 0.1  # in pixels; files round their positions

Array = NDArray[np.float64]
Area = NDArray[np.bool_]
Source = tuple[str, int | None]  # an instance, and one of its frames or all


@dataclass(frozen=True)
class Tracing:
    """A contour, or one segment in a frame of a SEG."""

    name: str  # empty for an empty frame
    region: int  # the number of its region or segment
    sources: Collection[Source]  # on which it was drawn
    points: Array  # in the patient; of a frame, its first pixel and those at the ends of its row and column
    kind: str = ""  # of a contour
    space: str = ""  # its frame of reference, if the file has several
    bits: bytes = b""  # of a frame, compressed

    @property
    def probes(self) -> Array:
        """A few points, which tell its plane."""
        return self.points[thin_out(range(len(self.points)), _PROBED_POINTS)]


@dataclass(frozen=True)
class OutlineFile:
    names: frozenset[str]
    tracings: Sequence[Tracing]
    sources: Collection[Source]  # that it lists as a whole
    series: Collection[str]
    spaces: Collection[str]  # frames of reference
    point_names: Collection[str] = ()  # those of regions that have only points
    shape: tuple[int, int] = (0, 0)  # of a SEG's frames
    slice_spacing: float = 0.0  # of a SEG
    is_by_rt_utils: bool = False


def locate(dataset: Dataset, frame: int) -> Array:
    """Returns the map from column, row and millimetres off the plane to the patient; NaN if there is none."""
    position = parse_numbers(find_group(dataset, frame, "PlanePositionSequence"), "ImagePositionPatient")
    cosines = parse_numbers(find_group(dataset, frame, "PlaneOrientationSequence"), "ImageOrientationPatient")
    spacing = parse_numbers(find_group(dataset, frame, "PixelMeasuresSequence"), "PixelSpacing")
    if (len(position), len(cosines), len(spacing)) != (3, 6, 2):
        return np.full((3, 4), np.nan)
    right, down = np.reshape(cosines, (2, 3))
    normal = np.cross(right, down)
    return np.column_stack([right * spacing[1], down * spacing[0], normal / np.linalg.norm(normal), position])


def parse_slice_spacing(dataset: Dataset, frame: int) -> float:
    spacings = parse_numbers(find_group(dataset, frame, "PixelMeasuresSequence"), "SpacingBetweenSlices")
    return abs(spacings[0]) if spacings else 0.0


@keep_parsed(lambda file: sum(1000 + len(tracing.bits) + tracing.points.nbytes for tracing in file.tracings))
def parse_file(path: str) -> OutlineFile:
    dataset = open_dataset(path)
    return _parse_segments(path, dataset) if dataset.Modality == "SEG" else _parse_contours(dataset)


def _parse_segments(path: str, dataset: Dataset) -> OutlineFile:
    if dataset.get("TotalPixelMatrixRows"):
        raise ValueError("it outlines a whole slide; cut the slide and the outlines into tiles")
    kind = dataset.get("SegmentationType") or "BINARY"
    if kind not in ("BINARY", "FRACTIONAL", "LABELMAP"):
        raise ValueError(f"its frames are of the type {kind}, and no areas")
    height, width = shape = (int(dataset.Rows), int(dataset.Columns))
    check_size(path, height * width, 1)
    labels = {int(x.SegmentNumber): x.get("SegmentLabel") for x in dataset.SegmentSequence}
    background = int(dataset.get("PixelPaddingValue") or 0) if kind == "LABELMAP" else None
    half = int(dataset.get("MaximumFractionalValue") or 1) / 2
    tracings = []
    has_values = False
    for frame, values in enumerate(_iterate_frames(dataset)):
        has_values = has_values or (background is None and bool(values.any()))
        if background is None:
            areas = {_find_segment(dataset, frame, labels): values > half}
        else:
            areas = {x: values == x for x in list_codes(values) if x != background and (x or x in labels)}
        points = np.array([[0, 0, 0, 1], [width, 0, 0, 1], [0, height, 0, 1]]) @ locate(dataset, frame).T
        group = find_group(dataset, frame, "DerivationImageSequence")
        empty = Tracing(
            "", -1, () if group is dataset else _list_sources(group, "SourceImageSequence"), points
        )
        tracings += [
            replace(empty, name=name_structure(labels.get(number), number), region=number, bits=_pack(area))
            for number, area in areas.items()
            if area.any()
        ] or [empty]
    if has_values and not any(tracing.name for tracing in tracings):
        raise ValueError("none of its fractions exceeds one half of MaximumFractionalValue")
    names = {name_structure(label, number) for number, label in labels.items() if number != background}
    return OutlineFile(
        frozenset(names.union(tracing.name for tracing in tracings) - {""}),
        tracings,
        _list_sources(dataset, "SourceImageSequence"),
        _list_uids(dataset.get("ReferencedSeriesSequence", ()), "SeriesInstanceUID"),
        _list_uids([dataset], "FrameOfReferenceUID"),
        shape=shape,
        slice_spacing=parse_slice_spacing(dataset, 0),
    )


def _iterate_frames(dataset: Dataset) -> Iterator[NDArray[Any]]:
    """Frames of single bits need not begin at whole bytes (PS3.5 8.1.1), which pydicom 3.0 gets wrong."""
    if dataset.BitsAllocated != 1 or dataset.file_meta.TransferSyntaxUID.is_compressed:
        yield from iter_pixels(dataset)
        return
    size = dataset.Rows * dataset.Columns
    num_bits = size * int(dataset.get("NumberOfFrames") or 1)
    data = np.frombuffer(dataset.PixelData, np.uint8)
    if not 0 <= 8 * len(data) - num_bits < 16:
        raise ValueError(f"it has {len(data):,} bytes for {num_bits:,} pixels")
    for start in range(0, num_bits, size):
        bits = np.unpackbits(data[start // 8 : (start + size + 7) // 8], bitorder="little")
        yield bits[start % 8 :][:size].reshape(dataset.Rows, dataset.Columns)


def _find_segment(dataset: Dataset, frame: int, numbers: Collection[int]) -> int:
    number = find_group(dataset, frame, "SegmentIdentificationSequence").get("ReferencedSegmentNumber")
    if number is None and len(numbers) != 1:
        raise ValueError(f"its frame {frame + 1} names no segment")
    return min(numbers) if number is None else int(number)


def _pack(area: Area) -> bytes:
    return zlib.compress(np.packbits(area).tobytes(), 1)


def _parse_contours(dataset: Dataset) -> OutlineFile:
    regions = dataset.get("StructureSetROISequence", ())
    labels = {int(region.ROINumber): region.get("ROIName") for region in regions}
    own_spaces = {int(x.ROINumber): str(x.get("ReferencedFrameOfReferenceUID") or "") for x in regions}
    tracings = []
    point_names = []
    for region in dataset.get("ROIContourSequence", ()):
        number = int(region.ReferencedROINumber)
        name = name_structure(labels.get(number), number)
        space = own_spaces.get(number, "") if len(set(own_spaces.values())) > 1 else ""
        contours = [
            Tracing(
                name, number, _list_sources(x, "ContourImageSequence"), points, x.ContourGeometricType, space
            )
            for x in region.get("ContourSequence", ())
            if len(points := _parse_points(x))
        ]
        if {contour.kind for contour in contours} == {_POINT}:
            point_names.append(name)
        else:
            tracings += contours
    spaces = dataset.get("ReferencedFrameOfReferenceSequence", ())
    studies = [study for space in spaces for study in space.get("RTReferencedStudySequence", ())]
    series = [each for study in studies for each in study.get("RTReferencedSeriesSequence", ())]
    return OutlineFile(
        frozenset(tracing.name for tracing in tracings if tracing.kind in (_CLOSED, _XOR)),
        tracings,
        {source for each in series for source in _list_sources(each, "ContourImageSequence")},
        _list_uids(series, "SeriesInstanceUID"),
        _list_uids(spaces or [dataset], "FrameOfReferenceUID")
        | _list_uids(regions, "ReferencedFrameOfReferenceUID"),
        point_names,
        is_by_rt_utils=dataset.get("ManufacturerModelName") == "rt-utils",
    )


def _parse_points(contour: Dataset) -> Array:
    """pydicom would make an object of each number, and leaves long contours as bytes."""
    element = contour.get_item("ContourData")
    text = element.value.strip(b" \0") if element is not None and element.value else b""
    return np.array(text.split(b"\\") if text else [], float).reshape(-1, 3)


def _list_sources(dataset: Dataset, name: str) -> set[Source]:
    return {
        (str(reference.ReferencedSOPInstanceUID), int(number) - 1 if number else None)
        for reference in dataset.get(name, ())
        if reference.get("ReferencedSOPInstanceUID")
        for number in parse_numbers(reference, "ReferencedFrameNumber") or [0]
    }


def _list_uids(items: Sequence[Dataset], name: str) -> set[str]:
    return {str(item.get(name)) for item in items if item.get(name)}


def draw_region(
    file: OutlineFile, tracings: Sequence[Tracing], affine: Array, shape: tuple[int, int]
) -> Area:
    """Returns the area of one region's tracings in a frame. Raises ValueError if they do not fit it."""
    if not tracings[0].kind:
        return np.asarray(np.any([_draw_frame(file, tracing, affine, shape) for tracing in tracings], 0))
    if any(tracing.kind not in (_CLOSED, _XOR) for tracing in tracings):
        raise ValueError(f"{tracings[0].name} has an open contour or a point, which enclose nothing")
    if np.isnan(affine).any():
        raise ValueError("the image has no position in the patient")
    if file.is_by_rt_utils:
        affine = _follow_rt_utils(file, affine)
    contours = [_to_pixels(tracing.points, affine) for tracing in tracings]
    if any((points.max(0) < -1).any() or (points.min(0) > shape[::-1]).any() for points in contours):
        raise ValueError(f"a contour of {tracings[0].name} lies outside of the image")
    return _fill_region(contours, shape, uses_xor=tracings[0].kind == _XOR)


def _to_pixels(points: Array, affine: Array) -> Array:
    return np.asarray(np.linalg.solve(affine[:, :3], (points - affine[:, 3]).T)[:2].T)


def _draw_frame(file: OutlineFile, tracing: Tracing, affine: Array, shape: tuple[int, int]) -> Area:
    bits = np.frombuffer(zlib.decompress(tracing.bits), np.uint8)
    area = np.unpackbits(bits, count=file.shape[0] * file.shape[1]).view(bool).reshape(file.shape)
    if np.isnan(affine).any() or np.isnan(tracing.points).any():
        if file.shape != shape:
            raise ValueError(f"its frames have the shape {file.shape}, and the image's {shape}")
        return area
    origin, right, down = _to_pixels(tracing.points, affine)
    mapping = np.eye(4)
    mapping[:2, [0, 1, 3]] = np.c_[(right - origin) / file.shape[1], (down - origin) / file.shape[0], origin]
    exact_map = find_exact_map(mapping, (*file.shape[::-1], 1))
    if exact_map is None:
        raise ValueError("its frames lie on another grid than the image's; export it on the image's grid")
    return np.asarray(place_on_grid(area.T[..., None], exact_map, (*shape[::-1], 1))[..., 0].T)


def _follow_rt_utils(file: OutlineFile, affine: Array) -> Array:
    """Up to version 1.2.7 it swaps the two spacings of oblong pixels. Its points are centres of pixels."""
    width, height = np.linalg.norm(affine[:, :2], axis=0)
    if np.isclose(width, height):
        return affine
    points = np.concatenate([tracing.probes for tracing in thin_out(file.tracings, _PROBED_CONTOURS)])
    swapped = affine * [height / width, width / height, 1, 1]
    return next((x for x in (affine, swapped) if _are_centres(_to_pixels(points, x))), affine)


def _are_centres(points: Array) -> bool:
    return bool((np.abs(points - np.rint(points)) < _SNAP).all())


def _fill_region(contours: Sequence[Array], shape: tuple[int, int], *, uses_xor: bool) -> Area:
    """A contour within an odd number of others is a hole. One through centres of pixels includes these."""
    depths, counts = np.zeros((2, *shape), np.int32)
    rims = np.zeros(shape, bool)
    # A repeated contour is no hole, but the inner side of a thin ring may have the points of its outer side.
    distinct = {(frozenset(map(bytes, x)), _measure_area(x) > 0): x for x in contours}
    for points in sorted(contours if uses_xor else distinct.values(), key=lambda x: -abs(_measure_area(x))):
        start = np.floor(points.min(0)).clip(0, shape[::-1]).astype(int)
        stop = np.ceil(points.max(0) + 1).clip(0, shape[::-1]).astype(int)
        box = np.s_[start[1] : stop[1], start[0] : stop[0]]
        if _are_centres(points):
            rim = _trace(np.rint(points).astype(int) - start, rims[box].shape)
            area = rim | _fill(np.rint(points) - start, rim.shape)
            rims[box] |= rim
        else:
            area = _fill(points - start, rims[box].shape)
        if area.any():
            counts[box][area] += -1 if depths[box][area].min() % 2 else 1
            depths[box] += area
    return rims | ((depths % 2 if uses_xor else counts) > 0)


def _measure_area(points: Array) -> float:
    """Its sign tells the direction."""
    (x, y), (next_x, next_y) = points.T, np.roll(points, -1, 0).T
    return float(x @ next_y - y @ next_x) / 2


def _fill(points: Array, shape: Sequence[int]) -> Area:
    """Returns the pixels whose centres lie within a contour, and so have an odd number of edges before."""
    (x, y), (next_x, next_y) = points.T, np.roll(points, -1, 0).T
    height, width = shape
    rows, edges = np.nonzero((y <= np.arange(height)[:, None]) != (next_y <= np.arange(height)[:, None]))
    crossings = x[edges] + (rows - y[edges]) * (next_x - x)[edges] / (next_y - y)[edges]
    counts = np.zeros((height, width + 1), np.uint8)
    np.add.at(counts, (rows, np.ceil(crossings).clip(0, width).astype(int)), 1)
    return np.asarray(counts.cumsum(1, np.uint8)[:, :-1] % 2 == 1)


def _trace(points: NDArray[np.int64], shape: Sequence[int]) -> Area:
    """Returns the pixels whose centres lie on a contour."""
    edges = np.roll(points, -1, 0) - points
    counts = np.gcd(*edges.T).clip(1)
    centres = points[0] + np.repeat(edges // counts[:, None], counts, 0).cumsum(0)
    x, y = centres[((centres >= 0) & (centres < shape[::-1])).all(1)].T
    rim = np.zeros(shape, bool)
    rim[y, x] = True
    return rim
