"""Places the tracings of DICOM SEG and RTSTRUCT on slices: by their references, and otherwise by position."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from dance.data.common.folder_tree import is_dicom
from dance.data.scans.dicom import find_group, find_view, open_dataset, parse_numbers
from dance.data.scans.dicom_outlines import (
    Array,
    OutlineFile,
    Source,
    Tracing,
    draw_region,
    locate,
    parse_file,
    parse_slice_spacing,
)
from dance.data.scans.slices import View
from dance.data.sites.structures import ImagesByKey, Layer, Outline, Part, Placement, keep_parsed

_MODALITIES = ("SEG", "RTSTRUCT")
_UIDS = ["SOPInstanceUID", "SeriesInstanceUID", "FrameOfReferenceUID"]
_SAME_PLANE_MM = 0.2  # or a tenth of thinner slices
_USUAL_THICKNESS_MM = 1.0
_COARSER = 1.5
_OBLIQUE = "crosses the slices; export it on the image's grid"
_AMBIGUOUS = "names no single image, and fits several, as of other phases or series"


@dataclass(frozen=True, eq=False)
class _Frame:
    """A frame of an image."""

    path: str
    number: int
    instance: str
    series: str
    space: str
    shape: tuple[int, int]
    view: View
    affine: Array
    thickness: float  # infinite if it is unknown
    slice_spacing: float  # by its tag

    @property
    def sources(self) -> tuple[Source, Source]:
        return (self.instance, self.number), (self.instance, None)


class _Slices:
    """Frames, among which a tracing finds its own."""

    def __init__(self, frames: Sequence[_Frame]) -> None:
        self.frames = frames
        affines = np.reshape([frame.affine for frame in frames], (-1, 3, 4))
        self._normals = affines[..., 2]
        self._depths = (self._normals * affines[..., 3]).sum(1)
        thicknesses = np.array([frame.thickness for frame in frames])
        self.tolerance = float(np.min(thicknesses / 10, initial=_SAME_PLANE_MM))
        series = np.array([frame.series for frame in frames], str)
        order = np.lexsort([self._depths, series])
        gaps = np.diff(self._depths[order])[series[order][1:] == series[order][:-1]]
        are_apart = gaps > self.tolerance
        self.step = float(np.median(gaps[are_apart])) if are_apart.any() else np.inf
        self._thicknesses = np.nan_to_num(np.minimum(thicknesses, self.step), posinf=_USUAL_THICKNESS_MM)
        # A stack has one image at each position, unlike a film, a localizer, or a series of several phases.
        self.is_stack = bool(are_apart.all()) and np.allclose(self._normals[1:], self._normals[:1], atol=0.01)
        self._rows: defaultdict[Source, list[int]] = defaultdict(list)
        self._rows_by_space: defaultdict[str, list[int]] = defaultdict(list)  # all are under the empty one
        for row, frame in enumerate(frames):
            for space in {"", frame.space}:
                self._rows_by_space[space].append(row)
            for source in frame.sources:
                self._rows[source].append(row)

    def find(self, tracing: Tracing, sources: Collection[Source]) -> dict[_Frame, float]:
        """Returns a tracing's frames and its offsets from them, or raises ValueError with the reason."""
        named_rows = [row for source in sources for row in self._rows.get(source, ())]
        rows = np.array(named_rows if sources else self._rows_by_space[tracing.space], int)
        if not len(rows):
            raise ValueError(f"names {'an image' if sources else 'a frame of reference'} that is missing")
        offsets = tracing.probes @ self._normals[rows].T - self._depths[rows]
        if np.isnan(offsets).all():
            if len(rows) > 1 or len(sources) > 1:
                raise ValueError(_AMBIGUOUS)
            return {self.frames[rows[0]]: 0.0}
        are_flat = np.ptp(offsets, axis=0) < self._thicknesses[rows] / 2
        distances = np.abs(offsets.mean(0))
        is_referred = len(rows) == len(sources) == 1
        are_near = are_flat & (is_referred or distances < self._thicknesses[rows] / 2)
        if not are_near.any():
            raise ValueError("lies on no slice" if are_flat.any() else _OBLIQUE)
        are_nearest = are_near & (distances < distances[are_near].min() + self.tolerance)
        has_rivals = are_nearest.sum() > 1 or len({self.frames[row].series for row in rows[are_near]}) > 1
        if has_rivals and len(rows) > len(sources):
            raise ValueError(_AMBIGUOUS)
        return {self.frames[rows[x]]: float(offsets[:, x].mean()) for x in np.flatnonzero(are_nearest)}


def has_structures(path: str) -> bool:
    return (
        open_dataset(path, stop_before_pixels=True, specific_tags=["Modality"]).get("Modality") in _MODALITIES
    )


def list_names(path: str) -> Collection[str]:
    return parse_file(path).names


def list_keys(image_path: str) -> list[str]:
    if not is_dicom(image_path) or has_structures(image_path):
        return []
    [frame, *_] = _list_frames(image_path)
    return [key for key in (frame.instance, frame.series, frame.space) if key]


def find_images(path: str, images: ImagesByKey) -> list[str]:
    """Returns the series of the images that a file names; or else its series, or its frame of reference."""
    file = parse_file(path)
    instances = _list_instances(file)
    series = {_list_frames(image)[0].series for uid in instances for image in images.get(uid, ())}
    keys = series | instances if instances else file.series or file.spaces
    return sorted({image for key in keys for image in images.get(key, ())})


def place(path: str, images: Sequence[str], skipped: ImagesByKey) -> Placement:
    file = parse_file(path)
    slices = _Slices(_choose_frames(file, _join_frames(images)))
    if not slices.frames:
        return Placement(faults=[("", "it refers to another series, in another frame of reference")])
    # Writers copy the image's tag, which may be wrong.
    if slices.frames[0].slice_spacing != file.slice_spacing > _COARSER * slices.step:
        return Placement(
            faults=[("", "its slices lie further apart than the image's; export it on its grid")]
        )
    keys = {frame.series for frame in slices.frames}.union(file.series, _list_instances(file))
    others = _Slices(_join_frames({image for key in keys for image in skipped.get(key, ())}))
    # A table may give a file to images whose identifiers an anonymizer has changed.
    has_references = not _list_instances(file).isdisjoint(
        x.instance for x in (*slices.frames, *others.frames)
    )
    placement = Placement()
    outlined_others: set[_Frame] = set()
    offsets: defaultdict[_Frame, defaultdict[int, dict[int, float]]] = defaultdict(lambda: defaultdict(dict))
    for row, tracing in enumerate(file.tracings):
        sources = tracing.sources if has_references else ()
        try:
            for frame, offset in slices.find(tracing, sources).items():
                offsets[frame][tracing.region][row] = offset
        except ValueError as error:
            own_frames = _try_to_find(others, tracing, sources)
            outlined_others.update(own_frames)
            if tracing.name and not own_frames:
                placement.faults.append((tracing.name, f"an outline of {tracing.name} {error}"))
    rows = {x: _keep_nearest(file, offsets[x].values(), slices.tolerance, placement) for x in offsets}
    for name in {tracing.name for tracing in file.tracings} - file.names - {""}:
        placement.faults.append((name, f"{name} has only open contours, which enclose nothing"))
    if file.point_names:
        placement.warnings.append(
            f"points such as {min(file.point_names)} have no area, and are no structures"
        )
    _add_parts(file, slices.frames, outlined_others, rows, placement)
    return placement


def _list_instances(file: OutlineFile) -> set[str]:
    return {
        uid
        for sources in (file.sources, *(tracing.sources for tracing in file.tracings))
        for uid, _ in sources
    }


def _choose_frames(file: OutlineFile, frames: Sequence[_Frame]) -> list[_Frame]:
    """Returns the frames that a file has looked at, by the most exact of its statements that fits any."""
    instances = _list_instances(file)
    series = {frame.series for frame in frames if frame.instance in instances}
    listed = (
        set(file.sources).union(*(tracing.sources for tracing in file.tracings)) if file.sources else set()
    )
    return (
        [frame for frame in frames if not listed.isdisjoint(frame.sources)]
        or [frame for frame in frames if frame.series in series]
        or [frame for frame in frames if frame.series in file.series]
        or [frame for frame in frames if frame.space in file.spaces]
    )


def _try_to_find(slices: _Slices, tracing: Tracing, sources: Collection[Source]) -> Collection[_Frame]:
    try:
        return slices.find(tracing, sources)
    except ValueError:
        return ()


def _keep_nearest(
    file: OutlineFile, regions: Iterable[dict[int, float]], tolerance: float, placement: Placement
) -> list[int]:
    """Keeps one plane of each region in a slice, since the contours of another would count as its holes."""
    rows = []
    for offsets in regions:
        nearest = min(offsets.values(), key=abs)
        for row, offset in offsets.items():
            if abs(offset - nearest) < tolerance:
                rows.append(row)
            elif name := file.tracings[row].name:
                placement.faults.append((name, f"an outline of {name} lies between the slices"))
    return rows


def _add_parts(
    file: OutlineFile,
    frames: Sequence[_Frame],
    skipped: Collection[_Frame],
    rows: dict[_Frame, list[int]],
    placement: Placement,
) -> None:
    """A slice without tracings is background only in a stack, and for structures that are placed on that."""
    frames_by_series = defaultdict(list)
    for frame in frames:
        frames_by_series[frame.series].append(frame)
    absent_names = file.names - {tracing.name for tracing in file.tracings}
    faulty_names = {name for name, _ in placement.faults}
    for series, own_frames in frames_by_series.items():
        names = {frame: {file.tracings[row].name for row in rows.get(frame, ())} for frame in own_frames}
        whole_names = file.names & (absent_names.union(*names.values()) - faulty_names)
        is_stack = _Slices([*own_frames, *(frame for frame in skipped if frame.series == series)]).is_stack
        for frame in own_frames:
            if is_stack or frame in rows:
                own_names = whole_names | names[frame] if faulty_names else whole_names
                own_rows = tuple(row for row in rows.get(frame, ()) if file.tracings[row].name)
                placement.parts.setdefault(frame.path, []).append(Part(frame.number, own_names, own_rows))


def read_layers(outline: Outline, image_path: str, names: Collection[str]) -> Iterator[Layer]:
    frames = _list_frames(image_path)
    for part in outline.parts:
        frame = frames[part.number]
        areas = [("", np.zeros(frame.shape, bool))]
        if part.rows:
            file = parse_file(outline.path)
            regions = defaultdict(list)
            for tracing in (file.tracings[row] for row in part.rows if file.tracings[row].name in names):
                regions[tracing.region].append(tracing)
            areas += [(x[0].name, draw_region(file, x, frame.affine, frame.shape)) for x in regions.values()]
        yield from ((part.number, name, frame.view.show(area.astype(np.int32)) > 0) for name, area in areas)


def _join_frames(images: Iterable[str]) -> list[_Frame]:
    return [frame for image in images if is_dicom(image) for frame in _list_frames(image)]


@keep_parsed(lambda frames: 2000 * len(frames))
def _list_frames(path: str) -> list[_Frame]:
    image = open_dataset(path, stop_before_pixels=True)
    instance, series, space = (str(image.get(tag) or "") for tag in _UIDS)
    shape = (int(image.Rows), int(image.Columns))
    frames = []
    for number in range(int(image.get("NumberOfFrames") or 1)):
        thicknesses = parse_numbers(find_group(image, number, "PixelMeasuresSequence"), "SliceThickness")
        thickness = min((x for x in thicknesses if x > 0), default=np.inf)
        view, affine = find_view(image, number), locate(image, number)
        spacing = parse_slice_spacing(image, number)
        frames.append(_Frame(path, number, instance, series, space, shape, view, affine, thickness, spacing))
    return frames
