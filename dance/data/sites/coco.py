"""Reads the polygons and run lengths of COCO's annotations. pycocotools draws the polygons."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Any
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray
from pycocotools import mask as coco_mask

from dance.data.scans.slices import View
from dance.data.sites.mask_pixels import measure_picture
from dance.data.sites.structures import (
    ImagesByKey,
    Layer,
    Outline,
    Part,
    Placement,
    group_images,
    keep_parsed,
    name_structure,
)

_MAX_SPECK_PIXELS = 16
_UNCLEAR_TURN = (
    "some pictures are turned by EXIF, and their sizes do not tell whether they were outlined upright; that "
    "is assumed, so look at them in a dry run"
)

_Record = Mapping[str, Any]
_Name = tuple[str, ...]  # the parts of a path


@dataclass(frozen=True)
class _File:
    categories: Mapping[str, str]
    entries: Mapping[_Name, Sequence[_Record]]  # a picture may be listed for each annotator
    annotations: Sequence[_Record]
    names: Sequence[str]  # of each annotation
    rows: Mapping[str, Sequence[int]]  # of the annotations, by the id of an entry
    nbytes: int


def list_names(path: str) -> Collection[str]:
    return set(_parse(path).names)


def list_keys(image_path: str) -> list[str]:
    return [_split(image_path)[-1]]


def find_images(path: str, images: ImagesByKey) -> list[str]:
    return list(_match(path, images))


def _match(path: str, images: ImagesByKey) -> dict[str, _Name]:
    """Pairs the entries and the pictures that suit each other best, and leaves ties unpaired.

    An entry may have the folders of another machine, and splits may number their pictures alike.
    """
    entries = _parse(path).entries
    folders = {_split(image)[-2] for name in entries for image in images.get(name[-1], ())}
    offers: defaultdict[str, dict[_Name, int]] = defaultdict(dict)
    for name in entries:
        ranks = {}
        for image in images.get(name[-1], ()):
            parts = _split(image)
            length = max(count for count in range(1, len(name) + 1) if parts[-count:] == name[-count:])
            if length > 1 or folders.isdisjoint(name[-2:-1]):
                ranks[image] = (length, len(os.path.commonpath([path, image])), parts[-2] in Path(path).stem)
        for image in _list_best(ranks):
            offers[image][name] = ranks[image][0]
    return {image: name for image, lengths in offers.items() for name in _list_best(lengths)}


def _list_best(ranks: Mapping[Any, Any]) -> list[Any]:
    """Returns the key of the highest rank, unless several have that."""
    best_rank = max(ranks.values(), default=None)
    keys = [key for key, rank in ranks.items() if rank == best_rank]
    return [] if keys[1:] else keys


def place(path: str, images: Sequence[str], skipped: ImagesByKey) -> Placement:
    file = _parse(path)
    names = _match(path, group_images(images, list_keys))
    placement = Placement()
    verdicts = {image: _is_upright(file.entries[name][0], image) for image, name in names.items()}
    turns = set(verdicts.values()) - {None}
    if len(turns) != 1 and any(x is None and measure_picture(i)[1] != View() for i, x in verdicts.items()):
        placement.warnings.append(_UNCLEAR_TURN)
    structures = frozenset([*file.categories.values(), *file.names])
    for image, name in names.items():
        rows = tuple(row for entry in file.entries[name] for row in file.rows.get(str(entry["id"]), ()))
        is_upright = turns != {False} if verdicts[image] is None else bool(verdicts[image])
        placement.parts[image] = [Part(0, structures, rows, _get_shape(file.entries[name][0]), is_upright)]
    matched_names = set(names.values())
    listed = {str(entry["id"]): name for name, entries in file.entries.items() for entry in entries}
    for number, rows_of_entry in file.rows.items():
        entry_name = listed.get(number, (f"the image_id {number}",))
        if entry_name not in matched_names and entry_name[-1] not in skipped:
            reason = f"an object is on {'/'.join(entry_name)}, which fits no picture, or several"
            placement.faults += [(file.names[row], reason) for row in rows_of_entry]
    return placement


def _is_upright(entry: _Record, image_path: str) -> bool | None:
    """Most tools outline a picture as EXIF turns it, and some as it is stored. Only swapped sides tell."""
    shape, view = measure_picture(image_path)
    declared_shape = _get_shape(entry)
    return declared_shape != shape if view.transposes and shape[0] != shape[1] and declared_shape else None


def _get_shape(entry: _Record) -> tuple[int, int] | None:
    return (int(entry["height"]), int(entry["width"])) if entry.get("height") and entry.get("width") else None


def read_layers(outline: Outline, image_path: str, names: Collection[str]) -> Iterator[Layer]:
    [part] = outline.parts
    (height, width), view = measure_picture(image_path)
    if part.is_upright:
        height, width = (width, height) if view.transposes else (height, width)
        view = View()
    if part.shape not in (None, (height, width)):
        raise ValueError(f"it declares the shape {part.shape}, and the picture has {(height, width)}")
    yield 0, "", view.show(np.zeros((height, width), bool))
    file = _parse(outline.path)
    for row in part.rows:
        if file.names[row] in names:
            yield 0, file.names[row], view.show(_draw(file.annotations[row], height, width))


def _draw(annotation: _Record, height: int, width: int) -> NDArray[np.bool_]:
    segmentation = annotation.get("segmentation") or []
    if isinstance(segmentation, dict):
        return _decode_runs(segmentation, height, width)
    is_flat = not all(isinstance(polygon, list) for polygon in segmentation)
    polygons = [np.array(x, float) for x in ([segmentation] if is_flat else segmentation) if x]
    if any(x.ndim > 1 or len(x) % 2 or not (np.abs(x) < 10 * max(height, width)).all() for x in polygons):
        raise ValueError("a polygon is no list of the x and y of pixels")
    large_polygons = [polygon.tolist() for polygon in polygons if len(polygon) > 4]
    if not large_polygons:
        return _draw_speck(annotation, polygons, height, width)
    area = coco_mask.decode(coco_mask.merge(coco_mask.frPyObjects(large_polygons, height, width))) > 0
    points = np.concatenate(large_polygons).reshape(-1, 2)
    if not area.any() and ((points <= 1).all() or (points.min(0) >= (width, height)).any()):
        raise ValueError("a polygon lies outside of the picture, or is given in fractions of its size")
    return np.asarray(area | _draw_lines([x for x in polygons if len(x) <= 4], height, width))


def _draw_speck(
    annotation: _Record, polygons: Sequence[NDArray[np.float64]], height: int, width: int
) -> NDArray[np.bool_]:
    """A tracer gives a tiny or thin object one or two points, or none. A larger one has only a box."""
    area = _draw_lines(polygons, height, width)
    left, top, box_width, box_height = annotation.get("bbox") or (0, 0, 0, 0)
    if not polygons and (box_width * box_height <= _MAX_SPECK_PIXELS or min(box_width, box_height) <= 1):
        edges = np.rint([top, top + box_height, left, left + box_width]).clip(0).astype(int)
        area[edges[0] : edges[1], edges[2] : edges[3]] = True
    if (
        polygons[2:]
        or (annotation.get("area") or box_width * box_height) > _MAX_SPECK_PIXELS + 2 * area.sum()
    ):
        raise ValueError("an object has only a box or points, and no outline")
    return area


def _draw_lines(polygons: Sequence[NDArray[np.float64]], height: int, width: int) -> NDArray[np.bool_]:
    """pycocotools would take two points for a box."""
    area = np.zeros((height, width), bool)
    for polygon in polygons:
        ends = polygon[:2], polygon[-2:]
        x, y = np.linspace(*ends, int(np.abs(ends[1] - ends[0]).max()) + 1).round(6).astype(int).T
        area[y.clip(0, height - 1), x.clip(0, width - 1)] = True
    return area


def _decode_runs(segmentation: _Record, height: int, width: int) -> NDArray[np.bool_]:
    """pycocotools leaves the pixels after too short runs unwritten."""
    counts = segmentation["counts"]
    runs = _unpack_runs(counts) if isinstance(counts, str) else counts
    if list(segmentation["size"]) != [height, width] or sum(runs) != height * width or min(runs) < 0:
        raise ValueError(f"the run lengths of an object do not cover its {width} x {height} pixels")
    return np.asarray(np.repeat(np.arange(len(runs)) % 2 == 1, runs).reshape(width, height).T)


def _unpack_runs(text: str) -> list[int]:
    """A character has five bits of a signed number, and one that continues it. Later runs are differences."""
    runs: list[int] = []
    number = shift = 0
    for code in (ord(character) - ord("0") for character in text):
        number |= (code & 31) << shift
        shift += 5
        if not code & 32:
            runs.append(number - (bool(code & 16) << shift) + (runs[-2] if len(runs) > 2 else 0))
            number = shift = 0
    return runs


def _split(path: str) -> _Name:
    return PureWindowsPath(normalize("NFC", path)).parts


@keep_parsed(lambda file: 10 * file.nbytes)
def _parse(path: str) -> _File:
    content = json.loads(Path(path).read_bytes())
    if not isinstance(content, dict) or not {"images", "categories"} <= content.keys():
        raise ValueError("it lacks COCO's images and categories")
    annotations = content.get("annotations") or []
    if not all("category_id" in annotation for annotation in annotations):
        raise ValueError("its annotations have no category_id, as in COCO's panoptic format")
    if len({str(entry["id"]) for entry in content["images"]}) < len(content["images"]):
        raise ValueError("several of its images have one id")
    entries = defaultdict(list)
    for entry in content["images"] if "annotations" in content else ():
        entries[_split(entry["file_name"])].append(entry)
    rows = defaultdict(list)
    for row, annotation in enumerate(annotations):
        rows[str(annotation["image_id"])].append(row)
    categories = {str(x["id"]): name_structure(x["name"], x["id"]) for x in content["categories"]}
    numbers = (str(annotation["category_id"]) for annotation in annotations)
    names = [categories.get(number) or name_structure("", number) for number in numbers]
    return _File(categories, entries, annotations, names, rows, os.path.getsize(path))
