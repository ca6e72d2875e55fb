"""Finds a folder's files of named structures, and the images to which they refer."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from dance.base.read_text import read_text
from dance.data.common.case_files import remove_extension
from dance.data.common.class_names import clean_class_name, match_spellings
from dance.data.common.folder_tree import Folder
from dance.data.common.reading import reading
from dance.data.scans.formats import is_volume
from dance.data.sites.mask_classes import BACKGROUND
from dance.data.sites.structures import ALL, Outline, find_format, has_structures

_PROBED_NBYTES = 1 << 16  # of each end of a JSON file
_COCO_KEYS = (b'"categories"', b'"file_name"', b'"category_id"')
# The formats of masks that are not read, by their endings.
_OTHER_FORMATS = {
    ".json": "LabelMe's polygons, which its scripts export to COCO",
    ".geojson": "GeoJSON, which QuPath exports as pictures",
    ".txt": "YOLO's polygons, which need a conversion to COCO",
    ".xml": "outlines in XML, as of ASAP, CVAT or Pascal VOC, which need an export as pictures",
    ".nrrd": "NRRD, which 3D Slicer saves as NIfTI",
    ".mha": "MetaImage, which 3D Slicer saves as NIfTI",
    ".mhd": "MetaImage, which 3D Slicer saves as NIfTI",
    ".roi": "ImageJ's selections, which it saves as pictures",
    ".npy": "arrays, which need saving as PNG",
    ".mat": "arrays of MATLAB, which need saving as PNG",
}

_Outlines = dict[str, tuple[Outline, ...]]


def name_organs(masks_by_image: Mapping[str, Sequence[str]], choice: str) -> _Outlines:
    """An organ's file is named like it, or ends with an underscore and its name."""
    wanted = list(map(clean_class_name, choice.split("|")))

    def name(path: str) -> str:
        words = remove_extension(os.path.basename(path)).split("_")
        ends = ["_".join(words[start:]) for start in range(len(words))]
        spellings = {} if choice == ALL else match_spellings(ends, wanted)
        return clean_class_name(next(iter(spellings), ends[0]))

    outlines = {
        image: tuple(Outline(mask, name(mask)) for mask in masks if is_volume(mask) == is_volume(image))
        for image, masks in masks_by_image.items()
    }
    return {image: files for image, files in outlines.items() if files}


def pair_dicom_structures(images: Sequence[str], others: Collection[str]) -> _Outlines:
    """``others`` are the scans that are no images."""
    paths = [path for path in sorted(others) if not is_volume(path) and has_structures(path)]
    if not paths:
        return {}
    reader = import_module("dance.data.scans.dicom_structures")
    paths_by_target = defaultdict(list)
    for path in paths:
        with reading(path, "export it again, or leave it out with --skip-files"):
            for target in reader.list_targets(path):
                paths_by_target[target].append(path)
    outlines = {}
    for image in images:
        identifiers = [] if is_volume(image) else reader.list_identifiers(image)
        outlines[image] = tuple(
            map(Outline, sorted({x for key in identifiers for x in paths_by_target[key]}))
        )
    return {image: files for image, files in outlines.items() if files}


def pair_coco(images: Sequence[str], tree: Folder) -> _Outlines:
    """Splits may number their pictures alike, so an image takes the nearest file that lists it."""
    outlines: _Outlines = {}
    nearness: dict[str, int] = {}
    for path in filter(_looks_like_coco, _list_json_files(tree)):
        find_format(path)  # names a missing library
        reader = import_module("dance.data.sites.coco")
        with reading(path, "export it again, or move it out of the folder"):
            listed = [image for image in images if reader.find_image(path, image)]
        for image in listed:
            length = len(os.path.commonpath([path, image]))
            if length > nearness.get(image, -1):
                outlines[image], nearness[image] = (), length
            if length == nearness[image]:
                outlines[image] += (Outline(path),)
    return outlines


def read_declared_names(mask_path: str) -> dict[int, str]:
    """Returns the labels in the dataset.json of nnU-Net or of the Decathlon. Regions have no single code."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        labels = json.loads(read_text(Path(mask_path).parent.parent / "dataset.json"))["labels"]
        has_codes_first = all(key.isdecimal() and isinstance(name, str) for key, name in labels.items())
        pairs = labels.items() if has_codes_first else [(code, name) for name, code in labels.items()]
        return {int(code): clean_class_name(name) for code, name in pairs if not isinstance(code, list)} | {
            0: BACKGROUND
        }
    return {}


def describe_unread_formats(tree: Folder) -> list[str]:
    counts = tree.count_left_out()
    return [f"{counts[end]:,} {end} may be {text}" for end, text in _OTHER_FORMATS.items() if counts[end]]


def _list_json_files(tree: Folder) -> Iterator[str]:
    if tree.left_out[".json"]:
        names = sorted(name for name in os.listdir(tree.path) if name.lower().endswith(".json"))
        yield from (os.path.join(tree.path, name) for name in names if not name.startswith("."))
    for folder in tree.folders.values():
        yield from _list_json_files(folder)


def _looks_like_coco(path: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        text = file.read(_PROBED_NBYTES)
        file.seek(max(0, os.path.getsize(path) - _PROBED_NBYTES))
        text += file.read()
        return sum(key in text for key in _COCO_KEYS) >= 2
    return False
