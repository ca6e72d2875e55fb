"""Reads DICOM SEG and RTSTRUCT, and lays them over the frames of an image by their places in the patient."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydicom.dataset import Dataset
from pydicom.pixels import pixel_array

from dance.data.common.class_names import clean_class_name
from dance.data.common.reading import import_optional
from dance.data.scans.dicom import find_group, find_view, open_dataset, parse_numbers
from dance.data.scans.grids import find_exact_map, place_on_grid
from dance.data.sites.structures import Layer

_MODALITIES = ("SEG", "RTSTRUCT")
_SAME_PLANE_MM = 0.2
_CLOSED_CONTOURS = ("CLOSED_PLANAR", "CLOSEDPLANAR_XOR")

_Array = NDArray[np.float64]


@dataclass(frozen=True)
class _Frame:
    """A frame of an image."""

    instance: str
    number: int
    shape: tuple[int, int]
    affine: _Array | None  # from column, row and millimetres off its plane to the patient


@dataclass(frozen=True)
class _Piece:
    """A frame of a SEG, or a contour."""

    name: str  # empty in a label map
    sources: Collection[tuple[str, int]]  # the instances and frames on which it was drawn
    affine: _Array | None = None
    points: _Array | None = None


@dataclass(frozen=True)
class _File:
    dataset: Dataset
    names: dict[int, str]  # by the number of a segment or a region
    pieces: Sequence[_Piece]
    anchors: _Array  # a point of each piece; NaN if it has no place
    targets: Collection[str]  # the UIDs of series, or else of instances or of a frame of reference


def has_structures(path: str) -> bool:
    return (
        open_dataset(path, stop_before_pixels=True, specific_tags=["Modality"]).get("Modality") in _MODALITIES
    )


def list_names(path: str) -> Collection[str]:
    return set(_open(path).names.values())


def list_targets(path: str) -> Collection[str]:
    return _open(path).targets


def list_identifiers(image_path: str) -> list[str]:
    """Returns the UIDs by which a file of structures may refer to an image."""
    tags = ["SeriesInstanceUID", "SOPInstanceUID", "FrameOfReferenceUID"]
    header = open_dataset(image_path, stop_before_pixels=True, specific_tags=tags)
    return [str(header[tag].value) for tag in tags if header.get(tag)]


def read_layers(path: str, image_path: str, names: Collection[str]) -> Iterator[Layer]:
    file = _open(path)
    if set(file.targets).isdisjoint(list_identifiers(image_path)):
        raise ValueError("it refers to another series")
    image = open_dataset(image_path, stop_before_pixels=True)
    for number in range(int(image.get("NumberOfFrames") or 1)):
        shape = (int(image.Rows), int(image.Columns))
        frame = _Frame(str(image.get("SOPInstanceUID")), number, shape, _locate(image, number))
        areas = {"": np.zeros(shape, bool)}
        for row in _find_pieces(file, frame):
            if file.pieces[row].name in ("", *names):
                _add_piece(areas, file, row, frame)
        view = find_view(image, number)
        yield from ((number, name, view.show(area.astype(np.int32)) > 0) for name, area in areas.items())


def _find_pieces(file: _File, frame: _Frame) -> list[int]:
    """Returns the pieces in a frame's plane. Where either has no place, their references tell."""
    offsets = np.full(len(file.pieces), np.nan)
    if frame.affine is not None:
        offsets = (file.anchors - frame.affine[:3, 3]) @ frame.affine[:3, 2]
    is_near = np.abs(offsets) < _SAME_PLANE_MM
    return [
        row
        for row, piece in enumerate(file.pieces)
        if is_near[row] or (frame.instance, frame.number) in piece.sources
    ]


def _add_piece(areas: dict[str, NDArray[np.bool_]], file: _File, row: int, frame: _Frame) -> None:
    piece = file.pieces[row]
    empty = np.zeros(frame.shape, bool)
    if piece.points is not None:
        areas[piece.name] = areas.get(piece.name, empty) ^ _fill(
            piece.points, frame
        )  # an inner one is a hole
        return
    values = pixel_array(file.dataset, index=row)
    if piece.affine is not None and frame.affine is not None:
        mapping = np.linalg.inv(frame.affine) @ piece.affine
        mapping[2] = (0, 0, 1, mapping[2, 3] * (abs(mapping[2, 3]) >= _SAME_PLANE_MM))
        is_parallel = abs(frame.affine[:3, 2] @ piece.affine[:3, 2]) > 1 - 1e-6
        exact_map = find_exact_map(mapping, (*values.T.shape, 1)) if is_parallel else None
        if exact_map is None:
            raise ValueError("its frames lie on another grid than the image's; export it on the image's grid")
        values = place_on_grid(values.T[..., None], exact_map, (*frame.shape[::-1], 1))[..., 0].T
    elif values.shape != frame.shape:
        raise ValueError(f"its frames have the shape {values.shape}, and the image's {frame.shape}")
    if piece.name:
        layers = {piece.name: 2 * values.astype(int) > int(file.dataset.get("MaximumFractionalValue") or 1)}
    else:
        layers = {file.names[int(x)]: values == x for x in np.unique(values) if int(x) in file.names}
    for name, area in layers.items():
        areas[name] = areas.get(name, empty) | area


def _fill(points: _Array, frame: _Frame) -> NDArray[np.bool_]:
    """Returns the pixels whose centres lie within a contour, and so have an odd number of edges before."""
    if frame.affine is None:
        raise ValueError("the image has no position in the patient")
    corners = ((points - frame.affine[:3, 3]) @ np.linalg.inv(frame.affine[:3, :3]).T)[:, :2]
    (x, y), (next_x, next_y) = corners.T, np.roll(corners, -1, 0).T
    height, width = frame.shape
    rows, edges = np.nonzero((y <= np.arange(height)[:, None]) != (next_y <= np.arange(height)[:, None]))
    crossings = x[edges] + (rows - y[edges]) * (next_x - x)[edges] / (next_y - y)[edges]
    counts = np.zeros((height, width + 1), np.uint8)
    np.add.at(counts, (rows, np.ceil(crossings).clip(0, width).astype(int)), 1)
    return np.asarray(counts.cumsum(1, np.uint8)[:, :-1] % 2 == 1)


def _locate(dataset: Dataset, frame: int) -> _Array | None:
    position = parse_numbers(find_group(dataset, frame, "PlanePositionSequence"), "ImagePositionPatient")
    cosines = parse_numbers(find_group(dataset, frame, "PlaneOrientationSequence"), "ImageOrientationPatient")
    spacing = parse_numbers(find_group(dataset, frame, "PixelMeasuresSequence"), "PixelSpacing")
    if (len(position), len(cosines), len(spacing)) != (3, 6, 2):
        return None
    spatial = import_optional("highdicom.spatial", "reading DICOM SEG and RTSTRUCT")
    return np.asarray(spatial.PixelToReferenceTransformer(position, cosines, spacing).affine)


def _open(path: str) -> _File:
    return _parse(path, os.stat(path).st_mtime_ns)


@lru_cache(maxsize=4)
def _parse(path: str, _: int) -> _File:
    dataset = open_dataset(path)
    names, pieces = (_list_segments if dataset.Modality == "SEG" else _list_contours)(dataset)
    anchors = np.full((len(pieces), 3), np.nan)
    for row, piece in enumerate(pieces):
        if piece.points is not None or piece.affine is not None:
            anchors[row] = piece.points[0] if piece.points is not None else piece.affine[:3, 3]  # type: ignore[index]
    series = [*dataset.get("ReferencedSeriesSequence", ())]
    spaces = dataset.get("ReferencedFrameOfReferenceSequence") or [dataset]
    for study in (study for space in spaces for study in space.get("RTReferencedStudySequence", ())):
        series += study.get("RTReferencedSeriesSequence", ())
    instances = {instance for piece in pieces for instance, _ in piece.sources}
    targets = {str(item.SeriesInstanceUID) for item in series if item.get("SeriesInstanceUID")}
    targets = targets or {str(space.get("FrameOfReferenceUID")) for space in spaces}
    has_no_place = bool(pieces) and bool(np.isnan(anchors).all())
    return _File(dataset, names, pieces, anchors, instances if has_no_place else targets)


def _list_segments(dataset: Dataset) -> tuple[dict[int, str], list[_Piece]]:
    if dataset.get("TotalPixelMatrixRows"):
        raise ValueError("it outlines a whole slide; cut the slide and the outlines into tiles")
    names = {
        int(x.SegmentNumber): _name(x.get("SegmentLabel"), x.SegmentNumber) for x in dataset.SegmentSequence
    }
    if dataset.get("SegmentationType") == "LABELMAP":
        names.pop(int(dataset.get("PixelPaddingValue") or 0), None)
    pieces = []
    for frame in range(int(dataset.get("NumberOfFrames") or 1)):
        number = find_group(dataset, frame, "SegmentIdentificationSequence").get("ReferencedSegmentNumber")
        sources = find_group(dataset, frame, "DerivationImageSequence").get("SourceImageSequence")
        pieces.append(_Piece(names.get(number, ""), _list_sources(sources), _locate(dataset, frame)))
    return names, pieces


def _list_contours(dataset: Dataset) -> tuple[dict[int, str], list[_Piece]]:
    """Points and lines have no area."""
    regions = dataset.get("StructureSetROISequence", ())
    names = {int(region.ROINumber): _name(region.get("ROIName"), region.ROINumber) for region in regions}
    pieces = [
        _Piece(
            names[int(region.ReferencedROINumber)],
            _list_sources(contour.get("ContourImageSequence")),
            points=np.array(contour.ContourData, float).reshape(-1, 3),
        )
        for region in dataset.get("ROIContourSequence", ())
        for contour in region.get("ContourSequence", ())
        if contour.get("ContourGeometricType") in _CLOSED_CONTOURS and contour.get("ContourData")
    ]
    drawn_names = {piece.name for piece in pieces}
    return {number: name for number, name in names.items() if name in drawn_names}, pieces


def _list_sources(references: Sequence[Dataset] | None) -> set[tuple[str, int]]:
    return {
        (str(reference.get("ReferencedSOPInstanceUID")), int(number) - 1)
        for reference in references or ()
        for number in parse_numbers(reference, "ReferencedFrameNumber") or [1]
    }


def _name(text: Any, number: int) -> str:
    return clean_class_name(str(text or "")) or f"structure {number}"
