"""Reads the polygons and run lengths of COCO's annotations, through pycocotools."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path, PureWindowsPath
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pycocotools import mask as coco_mask

from dance.data.common.class_names import clean_class_name
from dance.data.scans.slices import Plane, View
from dance.data.sites.mask_pixels import measure_picture, turn_like_image
from dance.data.sites.structures import Layer

_MIN_POLYGON_NUMBERS = 6  # pycocotools takes four for a box

_Record = Mapping[str, Any]


@dataclass(frozen=True)
class _File:
    names: Mapping[object, str]  # by category
    images: Mapping[str, Sequence[_Record]]  # by the last part of the file's name
    annotations: Mapping[object, Sequence[_Record]]  # by image


def list_names(path: str) -> Collection[str]:
    file = _open(path)
    return {file.names[x["category_id"]] for records in file.annotations.values() for x in records}


def find_image(path: str, image_path: str) -> _Record | None:
    """Returns the entry whose name is the longest end of the image's path."""
    parts = Path(image_path).parts
    entries = {}
    for entry in _open(path).images.get(parts[-1], ()):
        name = tuple(part for part in PureWindowsPath(entry["file_name"]).parts if part != "..")
        if parts[-len(name) :] == name:
            entries[len(name)] = entry
    return entries[max(entries)] if entries else None


def read_layers(path: str, image_path: str, names: Collection[str]) -> Iterator[Layer]:
    entry = find_image(path, image_path)
    if entry is None:
        raise ValueError("it does not list that image")
    shape, view = measure_picture(image_path)
    height, width = int(entry["height"]), int(entry["width"])
    if sorted((height, width)) != sorted(shape):
        raise ValueError(f"it declares {width} x {height} pixels, and the image has {shape[1]} x {shape[0]}")

    def turn(area: NDArray[Any]) -> NDArray[np.bool_]:
        return np.asarray(turn_like_image(Plane(area.astype(np.int32), View()), shape, view) > 0)

    yield 0, "", turn(np.zeros((height, width)))
    file = _open(path)
    for annotation in file.annotations.get(entry["id"], ()):
        if (name := file.names[annotation["category_id"]]) in names:
            yield 0, name, turn(_decode(annotation.get("segmentation"), height, width))


def _decode(segmentation: Any, height: int, width: int) -> NDArray[np.uint8]:
    if isinstance(segmentation, dict):
        if list(segmentation["size"]) != [height, width]:
            raise ValueError("an annotation has another size than its image")
        is_packed = isinstance(segmentation["counts"], str)
        encoded = segmentation if is_packed else coco_mask.frPyObjects(segmentation, height, width)
    else:
        polygons = [points for points in segmentation or () if len(points) >= _MIN_POLYGON_NUMBERS]
        if not polygons:
            raise ValueError("an object has only a box, and no outline")
        encoded = coco_mask.merge(coco_mask.frPyObjects(polygons, height, width))
    return np.asarray(coco_mask.decode(encoded))


def _open(path: str) -> _File:
    return _parse(path, os.stat(path).st_mtime_ns)


@lru_cache(maxsize=4)
def _parse(path: str, _: int) -> _File:
    content = json.loads(Path(path).read_bytes())
    if not isinstance(content, dict) or not {"images", "annotations", "categories"} <= content.keys():
        raise ValueError("it lacks COCO's images, annotations and categories")
    images = defaultdict(list)
    for entry in content["images"]:
        images[PureWindowsPath(entry["file_name"]).name].append(entry)
    annotations = defaultdict(list)
    for annotation in content["annotations"]:
        annotations[annotation["image_id"]].append(annotation)
    names = {category["id"]: clean_class_name(str(category["name"])) for category in content["categories"]}
    return _File(names, images, annotations)
