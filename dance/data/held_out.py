"""Holds images of a folder out of training, by patient where its subfolders tell.

The choice follows from the paths below the folder, so it stays when a run resumes, or the folder moves.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from dance.data.folder_index import FolderIndex, IndexedImage

_MIN_IMAGES = 10
_MAX_IMAGES = 200
_SHARE = 0.1
_MIN_FOLDER_IMAGES = 50
_MIN_PATIENTS = 3
_MAX_PATIENT_IMAGES = 500
_MAX_CLASSES = 10  # more subfolders than this count as patients, whatever their names
_NUMBERED_NAME = re.compile(r"\d.|.\d")  # a single digit usually names a class


@dataclass(frozen=True)
class Split:
    """``held_out`` is a sample of at most 200 images, and is empty if none can be spared."""

    train: Sequence[IndexedImage]
    held_out: Sequence[IndexedImage]
    description: str


def hold_out(index: FolderIndex) -> Split:
    """Takes the test folder, or else about a tenth of the images. No class loses all of its images."""
    classes = {image.class_name for image in index.train}
    test = [image for image in index.test if image.class_name in classes]
    if len(test) >= _MIN_IMAGES:
        return Split(index.train, thin_out(test, _MAX_IMAGES), f"{len(test):,} in the test folder")
    wanted = min(max(_MIN_IMAGES, round(_SHARE * len(index.train))), _MAX_IMAGES)
    groups, unit = _group_images(index.train)
    train = set(index.train)
    held_out: list[IndexedImage] = []
    for name in sorted(groups, key=lambda name: hashlib.sha256(os.fsencode(name)).digest()):
        rest = train.difference(groups[name])
        if 2 * len(rest) > len(index.train) and {image.class_name for image in rest} == classes:
            train = rest
            held_out += groups[name]
        if len(held_out) >= wanted:
            break
    if len(index.train) < _MIN_FOLDER_IMAGES or len(held_out) < _MIN_IMAGES:
        return Split(index.train, [], "too few to hold any out")
    return Split(sorted(train), thin_out(held_out, _MAX_IMAGES), f"{len(held_out):,} held out by {unit}")


def thin_out(images: Sequence[IndexedImage], count: int) -> list[IndexedImage]:
    """Returns up to ``count`` images at even intervals."""
    count = min(count, len(images))
    return [images[row * len(images) // count] for row in range(count)]


def may_be_patients(folder_names: Collection[str], num_images: int) -> bool:
    """A few large folders are rather years or batches."""
    num_numbered = sum(bool(_NUMBERED_NAME.search(name)) for name in folder_names)
    are_small = num_images <= _MAX_PATIENT_IMAGES * len(folder_names)
    return len(folder_names) > _MAX_CLASSES or (num_numbered >= _MIN_PATIENTS and are_small)


def _group_images(images: Sequence[IndexedImage]) -> tuple[dict[str, list[IndexedImage]], str]:
    """Returns the images by patient or by file, and which of the two."""
    root = os.path.commonpath([os.path.dirname(image.page.path) for image in images])
    names = [os.path.relpath(image.page.path, root) for image in images]
    folders = [
        [folder for folder in name.split(os.sep)[:-1] if folder != image.class_name]
        for name, image in zip(names, images, strict=True)
    ]
    unit = "file"
    for depth in range(max(map(len, folders))):
        patients = {path[depth] for path in folders if len(path) > depth}
        if may_be_patients(patients, len(images)):
            names = [
                path[depth] if len(path) > depth else name for path, name in zip(folders, names, strict=True)
            ]
            unit = f"patient, in folders such as {min(patients)}"
            break
    groups = defaultdict(list)
    for name, image in zip(names, images, strict=True):
        groups[name].append(image)
    return groups, unit
