"""Finds a folder's files of named structures, and the images to which they refer."""

from __future__ import annotations

import json
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from dance.base.read_text import read_text
from dance.data.common.case_files import remove_extension
from dance.data.common.class_names import clean_class_name, match_spellings
from dance.data.common.folder_tree import Folder
from dance.data.scans.formats import is_volume
from dance.data.sites.mask_classes import BACKGROUND
from dance.data.sites.notes import Notes
from dance.data.sites.structures import ALL, Outline, find_format, group_images, has_structures

_PROBED_NBYTES = 1 << 16  # of each end of a JSON file
_COCO_KEYS = (b'"categories"', b'"file_name"', b'"category_id"')
_LABELME_KEYS = (b'"shape_type"', b'"imagePath"')
_NO_IMAGES = "with outlines of images that are missing, left out or outlined nearby, or that fit several"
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
_OUTLINE_ENDINGS = (".geojson", ".roi")
_ENDINGS = tuple(_OTHER_FORMATS.keys() - {".txt", ".xml"})  # these two mostly hold notes or boxes

_Outlines = dict[str, tuple[Outline, ...]]


def name_organs(masks_by_image: Mapping[str, Sequence[str]], choice: str) -> _Outlines:
    """An organ's file is named like it, or ends with an underscore and its name; or else its folder is."""
    wanted = list(map(clean_class_name, choice.split("|")))

    def name(path: str, image: str) -> str:
        case, stem = (remove_extension(os.path.basename(x)) for x in (image, path))
        starts = "|".join(re.escape(case[: x.end()]) for x in [*re.finditer(r"\d+|$", case)][::-1])
        stem = re.sub(rf"^({starts})([-_ .]+|$)", "", stem) or os.path.basename(os.path.dirname(path))
        words = stem.split("_")
        ends = ["_".join(words[start:]) for start in range(len(words))]
        spellings = {} if choice == ALL else match_spellings(ends, wanted)
        return clean_class_name(next(iter(spellings), ends[0]))

    outlines = {
        image: tuple(
            Outline(mask, name(mask, image)) for mask in masks if is_volume(mask) == is_volume(image)
        )
        for image, masks in masks_by_image.items()
    }
    return {image: files for image, files in outlines.items() if files}


def names_structures(path: str) -> bool:
    return _has_keys(path, _COCO_KEYS) if path.lower().endswith(".json") else has_structures(path)


def explain_unread(path: str, *, has_mask_word: bool) -> str:
    """Returns the format of an annotation that is not read; nothing for any other file."""
    ending = os.path.splitext(path)[1].lower()
    is_annotation = _has_keys(path, _LABELME_KEYS) if ending == ".json" else has_mask_word
    return _OTHER_FORMATS.get(ending, "") if is_annotation or ending in _OUTLINE_ENDINGS else ""


def pair_structures(paths: Sequence[str], images: Sequence[str], notes: Notes) -> _Outlines:
    """Gives SEG, RTSTRUCT and COCO files to their images, and notes those that have none."""
    group_by = cache(partial(group_images, images))
    paths_by_image = defaultdict(list)
    reasons = {}
    for path in paths:
        reader = find_format(path)
        assert reader is not None
        try:
            for image in reader.find_images(path, group_by(reader.list_keys)):
                paths_by_image[image].append(path)
        except Exception as error:  # the readers may raise any exception for a damaged file
            reasons[path] = f"with outlines that cannot be read ({error!s:.200})"
    outlines = {
        image: tuple(map(Outline, _keep_nearest(own, image))) for image, own in paths_by_image.items()
    }
    for path in sorted(set(paths).difference(file.path for files in outlines.values() for file in files)):
        notes.skip(path, reasons.get(path, _NO_IMAGES))
    return outlines


def _keep_nearest(paths: Sequence[str], image: str) -> list[str]:
    """Splits may number their pictures alike, so a picture takes the nearest COCO files that list it."""
    lengths = {x: len(os.path.commonpath([x, image])) * x.lower().endswith(".json") for x in paths}
    return [path for path, length in lengths.items() if length == max(lengths.values())]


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


def list_other_files(tree: Folder) -> Iterator[str]:
    """Yields the files that are no pictures or scans, and may hold annotations."""
    if any(tree.left_out[ending] for ending in _ENDINGS):
        names = sorted(name for name in os.listdir(tree.path) if name.lower().endswith(_ENDINGS))
        yield from (os.path.join(tree.path, name) for name in names if not name.startswith("."))
    for folder in tree.folders.values():
        yield from list_other_files(folder)


def _has_keys(path: str, keys: Sequence[bytes]) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        text = file.read(_PROBED_NBYTES)
        file.seek(max(0, os.path.getsize(path) - _PROBED_NBYTES))
        text += file.read()
        return sum(key in text for key in keys) >= 2
    return False
