"""Loads a dataset into memory, by name or path."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from dance.data import cifar, idx
from dance.data.arrays import from_arrays, open_arrays
from dance.data.folder_layout import picture_files
from dance.data.folder_tree import Folder, scanned
from dance.data.images import ImageData, counted
from dance.data.label_table import with_table
from dance.data.picture import Fit, large_pictures, pages, read_page
from dance.data.pixels import PictureSet
from dance.data.reading import in_order, with_bar
from dance.data.sources import BUILT_IN, SOURCES, find, names
from dance.errors import DanceError, needed_by

FORMATS = (
    "folders of images; IDX files (MNIST); CIFAR-10 and CIFAR-100; arrays in .npz, .npy, .pt, "
    ".safetensors or .pkl files; pixels in .csv files"
)
# Number of unreadable files that an error names.
_NAMED = 10


@needed_by("dance.data.load")
def load(name_or_path: str | Path, fit: Fit | None = None) -> ImageData:
    """Reads a dataset into memory. File formats are detected by content.

    Args:
        name_or_path: A name from ``dance data list``, an image folder or an array file.
        fit: Size, channels and range to convert to.

    Returns:
        The images and labels.

    Raises:
        DanceError: Files are missing or corrupt.
        ValueError: The name is unknown.

    Example:
        >>> dance.data.load("digits").shape
        (1, 8, 8)
    """
    text = str(name_or_path)
    fit = fit or Fit()
    if text in BUILT_IN:
        if fit != Fit():
            raise ValueError(
                f"data {text!r}: image_size, image_channels and image_range do not apply; drop them"
            )
        return BUILT_IN[text]()
    source = SOURCES.get(text)
    if source is not None:
        folder = find(source)
        return source.read(text, folder) if fit == Fit() else source.read(text, folder, fit)
    path = Path(text).expanduser()
    if path.exists():
        return load_path(path, fit)
    raise ValueError(
        f"unknown data {text!r}: no such path or dataset; known: {', '.join(names())}. Paths: {FORMATS}"
    )


def load_path(path: Path, fit: Fit) -> ImageData:
    """Reads a folder or a file of any form in `FORMATS`. Raises DanceError naming the file at fault."""
    source = idx.set_of(path).images if path.is_file() and idx.is_idx(path) else path
    return replace(_load_path(path, fit), source=source.absolute())


def _load_path(path: Path, fit: Fit) -> ImageData:
    if not path.is_dir():
        name = path.name.split(".")[0]
        if idx.is_idx(path):
            return idx.load_idx(name, idx.set_of(path), fit)
        if cifar.find_cifar(path) is not None:
            return cifar.load_cifar(name, path, fit)
        return from_arrays(name, str(path), open_arrays(path), fit)
    name = path.resolve().name
    sets, place = idx.find_idx(path), cifar.find_cifar(path)
    if sets and place is not None:  # as below the root of torchvision's downloads
        raise DanceError(
            f"{path}: holds several datasets, {sets[0].images.parent} and {place}; give the path of one"
        )
    if sets:
        return idx.load_folder_of_idx(name, path, fit)
    if place is not None:
        return cifar.load_cifar(name, place, fit)
    tree = scanned(str(path))
    if not any(tree.pictures()) and (arrays := open_arrays(path)):
        return from_arrays(name, str(path), arrays, fit)
    return _load_pictures(tree, fit)


def load_folder(path: Path, fit: Fit | None = None) -> ImageData:
    """Reads every image below a folder.

    Args:
        path: The folder.
        fit: Size, channels and range to convert to.

    Returns:
        The images and labels.

    Raises:
        DanceError: Files cannot be used; the message names them and the remedy.

    Example:
        >>> data = dance.data.load_folder(Path("photos"))
    """
    return replace(_load_pictures(scanned(str(path)), fit or Fit()), source=Path(path).absolute())


def _load_pictures(tree: Folder, fit: Fit) -> ImageData:
    """Reads every image of a scanned folder, to the end, so that one error can name all bad files."""
    path = Path(tree.path)
    found = with_table(path, picture_files(tree))
    failures: list[str] = []
    animations = 0
    with large_pictures():
        parts = [[pages(file) for file in part] for part in found.parts]
        flat = [page for part in parts for file in part for page in file]
        pictures = PictureSet(tree.path, fit, [sum(map(len, part)) for part in parts])
        results = zip(flat, in_order(partial(read_page, fit=fit), flat), strict=True)
        for (file, _), read in with_bar(results, len(flat), "reading images"):
            if isinstance(read, str):
                failures.append(read)
            else:
                picture, is_animation = read
                animations += is_animation
                pictures.put(file, picture)
    if len(failures) == 1:
        raise DanceError(failures[0])
    if failures:
        more = f"\n  and {len(failures) - _NAMED:,} more" if len(failures) > _NAMED else ""
        named = "\n  ".join(failures[:_NAMED])
        raise DanceError(f"{len(failures):,} images cannot be read:\n  {named}{more}")
    later = [f"the later frames of {counted(animations, 'animation')}"] if animations else []
    labels = [
        None if own is None else np.repeat(own, list(map(len, part)))
        for own, part in zip(found.labels, parts, strict=True)
    ]
    left_out = [*found.left_out, *later]
    return pictures.data(path.resolve().name, labels, class_names=found.class_names, left_out=left_out)
