"""Finds the splits and classes of an image folder, and leaves out masks and duplicate folders.

PATH/train and PATH/test, or their usual synonyms, are the two splits. Sub-folders are classes; a flat folder
has no labels. Under `--partition folders` each D-Node has a folder: PATH/node-1, PATH/node-2 and so on.
"""

from __future__ import annotations

import filecmp
import os
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from dance.data.folder_tree import Folder, in_words
from dance.errors import DanceError

_TRAIN = ("train", "training", "trn")
_TEST = ("test", "testing", "val", "valid", "validation", "eval", "evaluation")  # the first match wins
# A folder with such a word in its name is not a class if it is the only sub-folder.
_HOLDERS = {
    *("images", "image", "imgs", "img", "pictures", "pics", "photos", "photo", "jpegimages", "jpeg", "jpg"),
    *("png", "data", "dataset", "files", "all", "samples", *_TRAIN, *_TEST),
}
# Name suffixes of masks, annotations and thumbnails that accompany an image or an image folder.
_BESIDE = re.compile(
    r"(?:^|[-_ .])(?:masks?|labels?|annotations?|annots?|gts?|gtfine|gtcoarse|ground[-_ ]?truths?"
    r"|thumbnails?|thumbs?|seg\w*)(?:[-_ ]?\d+)?$",
    re.IGNORECASE,
)
_IMAGES = re.compile(
    r"(?:.*[-_ ])?(?:images?|imgs?|pictures?|photos?|jpe?g|png|data|inputs?|originals?)"
    r"|jpegimages|leftimg8bit",
    re.IGNORECASE,
)
# Names that browsers and file managers give to duplicates.
_AGAIN = re.compile(r"\(\d+\)$|\bcopy\b", re.IGNORECASE)
# Number of files that are compared to detect a duplicate folder.
_SAMPLE = 8


@dataclass(frozen=True, kw_only=True)
class PictureFiles:
    """The files of a dataset's images: those of the train split and perhaps of the test split.

    labels: for each split the class of each file, as an index into `class_names`, or None. left_out:
    descriptions of the skipped files.
    """

    parts: Sequence[Sequence[str]]
    labels: Sequence[Sequence[int] | None]
    class_names: tuple[str, ...]
    left_out: tuple[str, ...]


def picture_files(root: Folder) -> PictureFiles:
    """Returns the images of a scanned folder. Raises DanceError naming the folder at fault."""
    _leave_out_masks(root)
    parts, unused = _parts(root)
    for part in parts:
        _check(part)
    number = {name: k for k, name in enumerate(sorted({name for part in parts for name in _classes(part)}))}
    return PictureFiles(
        parts=[list(part.pictures()) for part in parts],
        labels=[
            [number[name] for name in _classes(part) for _ in range(part.folders[name].count)] or None
            for part in parts
        ],
        class_names=tuple(number),
        left_out=in_words(root.all_left_out() + unused),
    )


def test_folder(path: Path) -> Path | None:
    """Returns PATH/test, or a usual synonym."""
    found = _named([Folder(str(entry)) for entry in sorted(path.iterdir()) if entry.is_dir()], _TEST)
    return None if found is None else Path(found.path)


def node_folder(path: Path, number: int, alone: bool) -> Path:
    """Finds a D-Node's images.

    Args:
        path: The folder of the dataset.
        number: The D-Node, from 1.
        alone: Whether it is the machine's only D-Node.

    Returns:
        PATH/node-NUMBER, or PATH if the node is alone and PATH has no such folders.

    Raises:
        DanceError: There is no folder for this node.

    Example:
        >>> folder = dance.data.node_folder(Path("photos"), 1, alone=True)
    """
    folder = path / f"node-{number}"
    if folder.is_dir():
        return folder
    if alone and path.is_dir() and not any(path.glob("node-*")):
        return path
    raise DanceError(f"partition folders: D-Node {number} has no folder {folder}; put its images there")


def _parts(top: Folder) -> tuple[list[Folder], Counter[str]]:
    """Returns the folder of all images, or those of the two splits; and counts of images in neither."""
    unused: Counter[str] = Counter()
    while True:
        inside = [folder for folder in top.folders.values() if folder.may_be_a_class]
        train = _named(inside, _TRAIN)
        test = _named([folder for folder in inside if folder is not train], _TEST)
        if train is not None and test is not None:
            unused.update({f"in {f.name}": f.count for f in inside if f not in (train, test)})
            unused[f"beside {train.name}"] += len(top.files)
            return [_unwrapped(train), _unwrapped(test)], unused
        if domains := _domains(top.path, inside):
            return domains, unused
        top, copies = _without_copies(top)
        unused += copies
        inner = _inner(top)
        if inner is top:
            return [top], unused
        top = inner


def _domains(path: str, folders: Sequence[Folder]) -> list[Folder]:
    """Returns the splits, with classes A and B, of CycleGAN's layout: trainA, trainB, testA and testB."""
    parts: dict[str, Folder] = {}
    for folder in folders:
        match = re.fullmatch(r"(train|test|val)[-_ ]?([ab])", folder.name, re.IGNORECASE)
        if match is None:
            return []
        parts.setdefault(match[1].lower(), Folder(path)).folders[match[2].upper()] = folder
    return [parts["train"], parts["test"]] if {"train", "test"} <= parts.keys() else []


def _unwrapped(part: Folder) -> Folder:
    """Returns the split without wrapper folders, as in train/train/cat."""
    while (inner := _inner(part)) is not part:
        part = inner
    return part


def _inner(folder: Folder) -> Folder:
    """Returns the only folder in this one if it is not a class (it holds folders, or is called `images`)."""
    inside = [each for each in folder.folders.values() if each.may_be_a_class]
    if folder.files or len(inside) != 1 or not inside[0].count:
        return folder
    is_holder = not inside[0].files or not _HOLDERS.isdisjoint(_words(inside[0].name))
    return inside[0] if is_holder else folder


def _named(folders: Sequence[Folder], words: Sequence[str]) -> Folder | None:
    """Returns the folder named after the first of `words` that matches (Test, test_set, val2017)."""
    for word in words:
        exact = [folder for folder in folders if folder.name.lower() == word]
        alike = exact or [folder for folder in folders if word in _words(folder.name)]
        if len(alike) == 1 or exact:
            return alike[0]
    return None


def _words(name: str) -> list[str]:
    return re.findall("[a-z]+", name.lower())


def _classes(part: Folder) -> list[str]:
    """Returns the names of sub-folders that are classes, in order; none where images lie beside them."""
    return [] if part.files else sorted(name for name, each in part.folders.items() if each.may_be_a_class)


def _check(part: Folder) -> None:
    """Raises DanceError if a split has no images, or has some both inside and outside of sub-folders."""
    stray = next((folder for folder in part.folders.values() if folder.count), None)
    if part.files and stray is not None:
        raise DanceError(
            f"{part.path}: {part.files[0]} is next to sub-folders with images ({stray.name}); "
            "put every image into a sub-folder (its class), or all of them into one folder without any"
        )
    if not part.count:
        found = ", ".join(in_words(part.all_left_out()))
        raise DanceError(
            f"{part.path}: no images in this folder; it should hold files such as .jpg, .png or .tif (flat, "
            "or a sub-folder for each class), files of arrays (.npz, .npy), or MNIST's IDX files"
            + (f"; it holds {found}" if found else "")
        )


def _leave_out_masks(folder: Folder) -> None:
    """Counts `masks` beside `images`, and cat_mask.png beside cat.png, as left out, here and below."""
    for each in folder.folders.values():
        _leave_out_masks(each)
    images = any(_IMAGES.fullmatch(name) for name in folder.folders)
    for name in list(folder.folders):
        stem = _BESIDE.sub("", name)
        if stem != name and (images or stem in folder.folders) and folder.folders[name].count:
            folder.left_out[f"in {name}"] += folder.folders.pop(name).count
    stems = {os.path.splitext(name)[0] for name in folder.files}
    pictures = []
    for name in folder.files:
        whole = os.path.splitext(name)[0]
        stem = _BESIDE.sub("", whole)
        if stem == whole or stem not in stems:
            pictures.append(name)
        else:
            folder.left_out[name[len(stem) :]] += 1
    folder.files = pictures


def _without_copies(folder: Folder) -> tuple[Folder, Counter[str]]:
    """Returns the folder without sub-folders that duplicate one or all others, and their image counts."""
    left_out: Counter[str] = Counter()
    seen: dict[tuple[int, str], Folder] = {}
    kept = dict(folder.folders)
    for name, each in folder.folders.items():
        if not each.count:
            continue
        key = each.count, _sample(each)[0][0]
        others = [seen[key]] if key in seen else []
        if 2 * each.count == folder.count and not left_out:
            rest = {other: kept[other] for other in kept if other != name}
            others.append(Folder(folder.path, folder.files, rest))
        # Classes may well hold images of the same names and, by mistake, the same images.
        whole = len(_home(each).folders) > 1 or _AGAIN.search(name)
        if whole and any(_same(each, other) for other in others):
            left_out[f"in {name}, a copy"] = kept.pop(name).count
        else:
            seen[key] = each
    return (Folder(folder.path, folder.files, kept) if left_out else folder), left_out


def _home(folder: Folder) -> Folder:
    """Returns the first folder, from this one down, that is not just a wrapper of one sub-folder."""
    while not folder.files and len(folder.folders) == 1:
        folder = next(iter(folder.folders.values()))
    return folder


def _sample(folder: Folder) -> list[tuple[str, str]]:
    """Returns the first images: their paths relative to `_home`, and their full paths."""
    home = _home(folder)
    return [(os.path.relpath(path, home.path), path) for path in islice(home.pictures(), _SAMPLE)]


def _same(one: Folder, other: Folder) -> bool:
    """Returns whether both have as many images, and the first few have the same names and bytes."""
    if one.count != other.count:
        return False
    pairs = list(zip(_sample(one), _sample(other), strict=True))
    with suppress(OSError):  # reported later, when the image is read
        return all(a == b and filecmp.cmp(c, d, shallow=False) for (a, c), (b, d) in pairs)
    return False
