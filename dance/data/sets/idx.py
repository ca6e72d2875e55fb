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
from bisect import insort
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import ImageData
from dance.data.common.key_names import SPLITS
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
_IDX_MARK = re.compile(r"^[^.].*(idx|ubyte)", re.IGNORECASE)
# An IDX file has no extension, or one that archives, browsers and wget add; image_idx3.png is an image.
_IDX_SUFFIX = re.compile(r"|\.(gz|bin|\d+|idx.*|.*ubyte.*)", re.IGNORECASE)
_GZIP_MAGIC = b"\x1f\x8b"
_HEADER = re.compile(rb"\0\0[\x08\x09\x0b-\x0e][\x01-\x04]")
_BLOCK_NBYTES = 1 << 20
# These limit the search for IDX files, so that a tree of a million photos is not walked.
_MAX_DEPTH = 4
_MAX_ENTRIES = 10_000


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
        if path.is_dir() or any(path in copies for copies in files.values()):
            # Of the splits that have images, the first is for training, and the second for testing.
            names = [split for split in SPLITS if (split, "image") in files]
            names = names[:2] if "train" in names else names[:1]
            splits = [SplitFiles(files[x, "image"][0], files.get((x, "label"), [None])[0]) for x in names]
            duplicates = [file for copies in files.values() for file in copies[1:]]
            datasets.append(IdxFiles(splits=splits, duplicates=duplicates))
    return [dataset for dataset in datasets if dataset.splits]


def _group_by_dataset(root: Path) -> list[dict[tuple[str, str], list[Path]]]:
    """Returns the files of each dataset, which share a folder and the start of their names.

    Their keys are a split and "image" or "label". Copies are in the order "name", "name.gz", "name (1).gz".
    """
    datasets: dict[tuple[Path, str], dict[tuple[str, str], list[Path]]] = {}
    for file, match in _walk_idx_names(root):
        folder = file.parent
        while "idx" in folder.name.lower():  # Kaggle's archives unpack each file into a folder of its name.
            folder = folder.parent
        split = (match["split"] or "train").lower().replace("t10k", "test")
        files = datasets.setdefault((folder, match["dataset"].lower()), {})
        copies = files.setdefault((split, match["content"].lower()), [])
        insort(copies, file, key=lambda copy: (len(copy.name), str(copy)))
    return list(datasets.values())


def is_idx(path: Path) -> bool:
    """Returns whether a file starts with an IDX header, gzipped or not."""
    try:
        with _open(path) as file:
            return _HEADER.fullmatch(file.read(4)) is not None
    except (OSError, EOFError, zlib.error):
        return False


def _open(path: Path) -> BufferedIOBase:
    with open(path, "rb") as file:
        is_gzipped = file.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC
    return gzip.open(path) if is_gzipped else open(path, "rb")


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
        >>> labels = read_idx(Path("train-labels-idx1-ubyte.gz"), 1)
    """
    remedy = "delete it and get it again (`dance data fetch`)"
    with reading(path, remedy), _open(path) as file:
        header = file.read(4)
        if not _HEADER.fullmatch(header) or dimensions not in (None, header[3]):
            detail = "" if dimensions is None else f" of {dimensions} dimensions"
            raise DanceError(f"{path}: not an IDX file{detail}; {remedy}")
        dtype = np.dtype(_DTYPES[header[2]])
        shape = struct.unpack(f">{header[3]}I", file.read(4 * header[3]))
        nbytes = math.prod(shape) * dtype.itemsize
        body = bytearray()
        while len(body) <= nbytes and (
            block := file.read(_BLOCK_NBYTES)
        ):  # A damaged header may say any size.
            body += block
        if len(body) != nbytes:
            found = "more" if len(body) > nbytes else len(body)
            raise DanceError(f"{path}: the header says {nbytes} bytes of data, found {found}; {remedy}")
        return np.frombuffer(body, dtype).reshape(shape)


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
