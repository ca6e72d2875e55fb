"""IDX files, the format of MNIST and its relatives (yann.lecun.com/exdb/mnist), under any name."""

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
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.data.images import ImageData
from dance.data.picture import Fit
from dance.data.pixels import pictures_in, stored
from dance.data.reading import reading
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
_NAME = re.compile(
    r"(.*?)[-_. ]*(?:(train|t10k|test|val)(?:ing|id|idation)?)?[-_. ]*(image|label)s?[-_. ]*(.*)",
    re.IGNORECASE,
)
_IDX = re.compile(r"^[^.].*(idx|ubyte)", re.IGNORECASE)
# No extension, or one that archives, browsers and wget add; image_idx3.png is an image.
_ENDING = re.compile(r"|\.(gz|bin|\d+|idx.*|.*ubyte.*)", re.IGNORECASE)
_PACKED = b"\x1f\x8b"
# deflate packs at most 1,032 bytes into one, so a header that says more is damaged.
_MAX_RATIO = 1032
# Limits of the search for IDX files, so that a tree of a million photos is not walked.
_MAX_DEPTH, _MAX_ENTRIES = 4, 10_000


@dataclass(frozen=True, kw_only=True)
class IdxFiles:
    """The files of one set: images and optional labels, for the train split and an optional test split.

    spare: duplicates of these files.
    """

    parts: Sequence[tuple[Path, Path | None]]
    spare: Sequence[Path] = ()

    @property
    def images(self) -> Path:
        """The image file of the first split."""
        return self.parts[0][0]


def complete(folder: Path) -> bool:
    """Returns whether images and labels of both splits exist."""
    sets = find_idx(folder)
    return len(sets) == 1 and len(sets[0].parts) == 2 and all(labels for _, labels in sets[0].parts)


def find_idx(path: Path) -> list[IdxFiles]:
    """Returns the sets of IDX files in a folder, a few folders deep, or the one that a file belongs to."""
    found: dict[tuple[Path, str], dict[str, list[Path]]] = {}
    for file, match in _named_so(path if path.is_dir() else path.parent):
        home = file.parent
        while "idx" in home.name.lower():  # Kaggle's archives unpack each file into a folder of its own name
            home = home.parent
        part = {"t10k": "test", "test": "test", "val": "val"}.get((match[2] or "").lower(), "train")
        files = found.setdefault((home, match[1].lower()), {})
        files.setdefault(f"{part} {match[3].lower()}", []).append(file)
    sets = []
    for files in found.values():
        for wanted, instead in (("test", "val"), ("train", "test")):
            if f"{wanted} image" not in files:
                files = {key.replace(instead, wanted): paths for key, paths in files.items()}
        paths = [file for copies in files.values() for file in copies]
        if "train image" in files and (path.is_dir() or path in paths):
            # Among duplicates the shortest name wins: "name", then "name.gz", then "name (1).gz".
            first = {key: min(copies, key=lambda p: (len(p.name), str(p))) for key, copies in files.items()}
            parts = [part for part in ("train", "test") if f"{part} image" in first]
            sets.append(
                IdxFiles(
                    parts=[(first[f"{part} image"], first.get(f"{part} label")) for part in parts],
                    spare=[file for file in paths if file not in first.values()],
                )
            )
    return sets


def is_idx(path: Path) -> bool:
    """Returns whether a file starts with an IDX header, gzipped or not."""
    try:
        with open(path, "rb") as file:
            head = file.read(4)
        if head[:2] == _PACKED:
            with gzip.open(path) as packed:
                head = packed.read(4)
    except (OSError, EOFError, zlib.error):
        return False
    return len(head) == 4 and head[:2] == b"\0\0" and head[2] in _DTYPES and 0 < head[3] <= 4


def set_of(path: Path) -> IdxFiles:
    """Returns the set that an image file belongs to; for a file of test images, only that split."""
    found = next(iter(find_idx(path)), IdxFiles(parts=[(path, None)]))
    return next((IdxFiles(parts=[part]) for part in found.parts[1:] if part[0] == path), found)


def load_idx(name: str, files: IdxFiles, fit: Fit | None = None) -> ImageData:
    """Reads a set; labels and the test split may be missing. EMNIST stores its images transposed."""
    arrays, labels = [], []
    for path, labels_path in files.parts:
        images = read_idx(path, 3)
        arrays.append(stored(str(path), images.swapaxes(1, 2) if "emnist" in path.name.lower() else images))
        own = None if labels_path is None else read_idx(labels_path)
        labels.append(own[:, 0] if own is not None and own.ndim == 2 else own)  # QMNIST has more columns
    pictures = pictures_in(arrays, str(files.images.parent), fit or Fit())
    return pictures.data(name, labels, left_out=[f"{path.name}, a further copy" for path in files.spare])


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
        >>> labels = dance.data.read_idx(Path("train-labels-idx1-ubyte.gz"), 1)
    """
    remedy = "delete it and get it again (`dance data fetch`)"
    with reading(path, remedy), open(path, "rb") as plain:
        packed = plain.read(2) == _PACKED
        plain.seek(0)
        file: Any = gzip.GzipFile(fileobj=plain) if packed else plain
        header = file.read(4)
        dtype = _DTYPES.get(header[2]) if len(header) == 4 and header[:2] == b"\0\0" else None
        if dtype is None or dimensions not in (None, header[3]):
            what = "an IDX file" if dimensions is None else f"an IDX file of {dimensions} dimensions"
            raise DanceError(f"{path}: not {what}; {remedy}")
        sizes = struct.unpack(f">{header[3]}I", file.read(4 * header[3]))
        num_bytes = math.prod(sizes) * np.dtype(dtype).itemsize
        have: int | str = "fewer"
        if num_bytes <= path.stat().st_size * (_MAX_RATIO if packed else 1):  # before allocating
            array = np.empty(sizes, dtype)
            have = file.readinto(array.reshape(-1).view(np.uint8).data)
            if have == num_bytes and not file.read(1):
                return array
            have = "more" if have == num_bytes else have
        raise DanceError(f"{path}: the header says {num_bytes} bytes of data, found {have}; {remedy}")


def _named_so(folder: Path) -> Iterator[tuple[Path, re.Match[str]]]:
    """Yields files that are named like IDX files, with the parts of their names."""
    seen = 0
    for place, folders, files in os.walk(folder):
        seen += len(folders) + len(files)
        if seen > _MAX_ENTRIES:
            return
        if len(Path(place).relative_to(folder).parts) >= _MAX_DEPTH:
            folders.clear()
        folders.sort()
        for name in sorted(files):
            match = _NAME.match(name)
            if match and _IDX.search(name) and _ENDING.fullmatch(Path(name).suffix):
                yield Path(place, name), match
