"""Holds images of a site out of training, by patient where its table tells.

The choice follows from the patients or the paths below the folder, so it stays when a run resumes, or the
folder moves.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from dance.data.common.reading import thin_out
from dance.data.scans.formats import is_volume
from dance.data.sites.folder_index import FolderIndex, IndexedImage
from dance.data.sites.table_rows import TRAINED_PATIENT

_MIN_IMAGES = 10
_MAX_IMAGES = 200
_SHARE = 0.1
_MIN_FOLDER_IMAGES = 50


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
    if index.held_out is not None:
        return _follow_table(index.train, index.held_out, test)
    if len(test) >= _MIN_IMAGES:
        description = f"{len(test):,} in the test folder"
        if num_others := len(index.test) - len(test):
            description += f", and {num_others:,} more of classes that it does not train on"
        return Split(index.train, thin_out(test, _MAX_IMAGES), description)
    wanted = min(max(_MIN_IMAGES, round(_SHARE * len(index.train))), _MAX_IMAGES)
    groups, unit = group_by_patient(index.train, index)
    counts = Counter(image.class_name for image in index.train)
    held_out: list[IndexedImage] = []
    for name in sorted(groups, key=lambda name: hashlib.sha256(os.fsencode(name)).digest()):
        if any(image.page.path in index.trained_paths for image in groups[name]):
            continue
        own_counts = Counter(image.class_name for image in groups[name])
        keeps_half = 2 * (len(held_out) + len(groups[name])) < len(index.train)
        if keeps_half and all(counts[class_name] > count for class_name, count in own_counts.items()):
            counts.subtract(own_counts)
            held_out += groups[name]
        if len(held_out) >= wanted:
            break
    if len(index.train) < _MIN_FOLDER_IMAGES or len(held_out) < _MIN_IMAGES:
        return Split(index.train, [], "too few to hold any out")
    train = sorted(set(index.train).difference(held_out))
    return Split(train, thin_out(held_out, _MAX_IMAGES), f"{len(held_out):,} held out by {unit}")


def restore_earlier_split(index: FolderIndex) -> FolderIndex:
    """Returns an index of which `hold_out` takes no image that version 0.13 has trained on."""
    patients = {path: name for path, name in {**index.patients, **index.earlier_patients}.items() if name}
    aside = {image: reason for image, reason in index.set_aside.items() if reason != TRAINED_PATIENT}
    test = [*index.test, *(image for image in index.set_aside if image not in aside)]
    if len(index.test) < _MIN_IMAGES <= len(test):
        index = replace(index, test=test, set_aside=aside)
    return replace(index, patients=patients)


def _follow_table(
    images: Sequence[IndexedImage], held_out: Collection[IndexedImage], test: Sequence[IndexedImage]
) -> Split:
    train = [image for image in images if image not in held_out]
    classes = {image.class_name for image in train}
    scored = [image for image in images if image in held_out and image.class_name in classes]
    if len(scored) < _MIN_IMAGES or len(test) >= _MIN_IMAGES:
        scored += test
    if len(scored) < _MIN_IMAGES:
        return Split(train, [], f"the table holds out fewer than the {_MIN_IMAGES} that scores need")
    return Split(
        sorted(train) if held_out else train, thin_out(scored, _MAX_IMAGES), f"{len(scored):,} by the table"
    )


def group_by_patient(
    images: Sequence[IndexedImage], index: FolderIndex
) -> tuple[dict[str, list[IndexedImage]], str]:
    """Returns the images by patient, by volume or by file, and which of these."""
    paths = {image.page.path for image in images}
    root = os.path.commonpath([os.path.dirname(path) for path in paths])
    names = {path: index.patients.get(path) or os.path.relpath(path, root) for path in paths}
    groups = defaultdict(list)
    for image in images:
        groups[names[image.page.path]].append(image)
    if not paths.isdisjoint(index.patients):
        return groups, "patient"
    return groups, "volume" if any(map(is_volume, paths)) else "file"
