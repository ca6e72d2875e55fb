"""Finds and reads IDX files, the format of MNIST and its relatives (yann.lecun.com/exdb/mnist).

A file holds one array: two zero bytes, a code for the dtype, the number of dimensions, a big-endian uint32
per dimension, and the data. It may be gzipped. A dataset has a file of images and one of labels per split.
"""

from __future__ import annotations

import gzip
import math
import os
import re
import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import ImageData
from dance.data.common.picture import Fit
from dance.data.common.reading import reading
from dance.data.sets.pixels import collect_images, wrap_array
from dance.errors import DanceError

# The original file names.
FILES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)
_DTYPES = {8: "u1", 9: "i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}
# The dataset's name (EMNIST has six in a folder) and the split precede "images" or "labels".
_FILE_NAME = re.compile(
    r"(?P<dataset>.*?)[-_. ]*(?:(?P<split>train|t10k|test|val)(?:ing|id|idation)?)?[-_. ]*"
    r"(?P<content>image|label)",
    re.IGNORECASE,
)
_SPLIT_BY_WORD = {"t10k": "test", "test": "test", "val": "val"}  # All other files are for training.
_IDX_MARK = re.compile(r"^[^.].*(idx|ubyte)", re.IGNORECASE)
# An IDX file has no extension, or one that archives, browsers and wget add; image_idx3.png is an image.
_IDX_SUFFIX = re.compile(r"|\.(gz|bin|\d+|idx.*|.*ubyte.*)", re.IGNORECASE)
_GZIP_MAGIC = b"\x1f\x8b"
_HEADER_NBYTES = 4
_MAX_NDIM = 4
# deflate packs at most 1,032 bytes into one, so a header that says more is damaged.
_MAX_GZIP_RATIO = 1032
# These limit the search for IDX files, so that a tree of a million photos is not walked.
_MAX_DEPTH = 4
_MAX_ENTRIES = 10_000


class _Header(NamedTuple):
    dtype: str
    ndim: int


class _Role(NamedTuple):
    """The purpose of a file within its dataset."""

    split: str  # "train", "test" or "val"
    content: str  # "image" or "label"


class SplitFiles(NamedTuple):
    images: Path
    labels: Path | None


@dataclass(frozen=True, kw_only=True)
class IdxFiles:
    """The files of one dataset: its train split, an optional test split, and unused copies of their files."""

    splits: Sequence[SplitFiles]
    duplicates: Sequence[Path] = ()

    @property
    def images(self) -> Path:
        """The image file of the first split."""
        return self.splits[0].images


def is_complete(folder: Path) -> bool:
    """Returns whether the folder holds exactly one dataset, with images and labels of both splits."""
    datasets = find_idx(folder)
    if len(datasets) != 1:
        return False
    splits = datasets[0].splits
    return len(splits) == 2 and all(split.labels is not None for split in splits)


def find_idx(path: Path) -> list[IdxFiles]:
    """Returns the datasets in a folder, a few levels deep, or the one that a file belongs to."""
    datasets = []
    for files in _group_by_dataset(path if path.is_dir() else path.parent):
        if _Role("test", "image") not in files:
            files = _rename_split(files, "val", "test")
        if _Role("train", "image") not in files:
            files = _rename_split(files, "test", "train")
        if _Role("train", "image") not in files:
            continue
        if path.is_dir() or any(path in copies for copies in files.values()):
            datasets.append(_choose_files(files))
    return datasets


def _group_by_dataset(root: Path) -> list[dict[_Role, list[Path]]]:
    """Returns the files of each dataset by role. They share a folder and the start of their names."""
    datasets: dict[tuple[Path, str], dict[_Role, list[Path]]] = {}
    for file, match in _walk_idx_names(root):
        folder = file.parent
        while "idx" in folder.name.lower():  # Kaggle's archives unpack each file into a folder of its name.
            folder = folder.parent
        split_word = match["split"] or ""
        role = _Role(_SPLIT_BY_WORD.get(split_word.lower(), "train"), match["content"].lower())
        files = datasets.setdefault((folder, match["dataset"].lower()), {})
        files.setdefault(role, []).append(file)
    return list(datasets.values())


def _rename_split(files: dict[_Role, list[Path]], old_split: str, new_split: str) -> dict[_Role, list[Path]]:
    """Returns the files with those of `old_split` standing in for `new_split`."""
    new_files = {}
    for role, copies in files.items():
        split = new_split if role.split == old_split else role.split
        new_files[_Role(split, role.content)] = copies
    return new_files


def _choose_files(files: dict[_Role, list[Path]]) -> IdxFiles:
    """Chooses one file per role. The shortest name wins: "name", then "name.gz", then "name (1).gz"."""
    file_by_role = {}
    duplicates = []
    for role, copies in files.items():
        file_by_role[role] = min(copies, key=lambda file: (len(file.name), str(file)))
        duplicates += [file for file in copies if file != file_by_role[role]]
    splits = []
    for split in ("train", "test"):
        images = file_by_role.get(_Role(split, "image"))
        if images is not None:
            splits.append(SplitFiles(images, file_by_role.get(_Role(split, "label"))))
    return IdxFiles(splits=splits, duplicates=duplicates)


def is_idx(path: Path) -> bool:
    """Returns whether a file starts with an IDX header, gzipped or not."""
    try:
        with open(path, "rb") as file:
            first_bytes = file.read(_HEADER_NBYTES)
        if first_bytes.startswith(_GZIP_MAGIC):
            with gzip.open(path) as gzip_file:
                first_bytes = gzip_file.read(_HEADER_NBYTES)
    except (OSError, EOFError, zlib.error):
        return False
    header = _parse_header(first_bytes)
    return header is not None and 0 < header.ndim <= _MAX_NDIM


def _parse_header(first_bytes: bytes) -> _Header | None:
    """Parses the first four bytes of a file; returns None if they are not those of an IDX file."""
    if len(first_bytes) != _HEADER_NBYTES:
        return None
    zeros, dtype_code, ndim = struct.unpack(">HBB", first_bytes)
    if zeros != 0 or dtype_code not in _DTYPES:
        return None
    return _Header(_DTYPES[dtype_code], ndim)


def find_related_files(path: Path) -> IdxFiles:
    """Returns the dataset that an image file belongs to; for a file of test images, only that split."""
    datasets = find_idx(path)
    if not datasets:
        return IdxFiles(splits=[SplitFiles(path, labels=None)])
    splits = datasets[0].splits
    if len(splits) == 2 and splits[1].images == path:
        return IdxFiles(splits=[splits[1]])
    return datasets[0]


def load_idx(name: str, files: IdxFiles, fit: Fit | None = None) -> ImageData:
    """Reads a dataset, and converts its images as `fit` says. Labels and the test split may be missing."""
    arrays = []
    labels_by_split = []
    for split in files.splits:
        images = read_idx(split.images, dimensions=3)
        if "emnist" in split.images.name.lower():  # EMNIST stores its images transposed.
            images = images.swapaxes(1, 2)
        arrays.append(wrap_array(str(split.images), images))
        labels = None if split.labels is None else read_idx(split.labels)
        if labels is not None and labels.ndim == 2:  # QMNIST has further columns after the class.
            labels = labels[:, 0]
        labels_by_split.append(labels)
    collector = collect_images(arrays, str(files.images.parent), fit or Fit())
    left_out = [f"{path.name}, a further copy" for path in files.duplicates]
    return collector.build_dataset(name, labels_by_split, left_out=left_out)


def load_folder_of_idx(name: str, folder: Path, fit: Fit | None = None) -> ImageData:
    """Reads the one set in a folder. Raises DanceError naming the sets where there are several."""
    sets = find_idx(folder)
    if len(sets) > 1:
        raise DanceError(
            f"{folder}: holds {len(sets)} sets of IDX files; give the path of the images of one, such as "
            f"{sets[0].images}"
        )
    return load_idx(name, sets[0], fit)


def read_idx(path: Path, dimensions: int | None = None) -> NDArray[Any]:
    """Reads an IDX file.

    Args:
        path: The file, plain or gzipped.
        dimensions: The expected number of dimensions; None: any.

    Returns:
        Its array, with the file's dtype.

    Raises:
        DanceError: The file is damaged, or has another number of ``dimensions`` than given.

    Example:
        >>> labels = dance.data.sets.idx.read_idx(Path("train-labels-idx1-ubyte.gz"), 1)
    """
    remedy = "delete it and get it again (`dance data fetch`)"
    with reading(path, remedy), open(path, "rb") as raw_file:
        is_gzipped = raw_file.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC
        raw_file.seek(0)
        file = gzip.GzipFile(fileobj=raw_file) if is_gzipped else raw_file
        header = _parse_header(file.read(_HEADER_NBYTES))
        if header is None or dimensions not in (None, header.ndim):
            detail = "" if dimensions is None else f" of {dimensions} dimensions"
            raise DanceError(f"{path}: not an IDX file{detail}; {remedy}")
        shape_format = struct.Struct(f">{header.ndim}I")
        shape = shape_format.unpack(file.read(shape_format.size))

        nbytes = math.prod(shape) * np.dtype(header.dtype).itemsize
        size_message = f"{path}: the header says {nbytes} bytes of data"
        max_nbytes = path.stat().st_size
        if is_gzipped:
            max_nbytes *= _MAX_GZIP_RATIO
        if nbytes > max_nbytes:  # This is checked before the array is allocated.
            raise DanceError(f"{size_message}, found fewer; {remedy}")
        array = np.empty(shape, header.dtype)
        nbytes_read = file.readinto(array.reshape(-1).view(np.uint8).data)
        if nbytes_read != nbytes:
            raise DanceError(f"{size_message}, found {nbytes_read}; {remedy}")
        if file.read(1):
            raise DanceError(f"{size_message}, found more; {remedy}")
        return array


def _walk_idx_names(folder: Path) -> Iterator[tuple[Path, re.Match[str]]]:
    """Yields files that are named like IDX files, with the parts of their names."""
    num_entries = 0
    for parent, folders, files in os.walk(folder):
        num_entries += len(folders) + len(files)
        if num_entries > _MAX_ENTRIES:
            return
        if len(Path(parent).relative_to(folder).parts) >= _MAX_DEPTH:
            folders.clear()
        folders.sort()
        for name in sorted(files):
            match = _FILE_NAME.match(name)
            if match and _IDX_MARK.search(name) and _IDX_SUFFIX.fullmatch(Path(name).suffix):
                yield Path(parent, name), match
