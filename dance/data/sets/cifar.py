"""Reads CIFAR-10 and CIFAR-100 (Krizhevsky 2009), called the two variants here.

A variant consists of batches, one file each, in a binary and a Python (pickle) version. The files may be in a
folder or a tar archive.
"""

from __future__ import annotations

import tarfile
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import ImageData
from dance.data.common.key_names import decode_key
from dance.data.common.labels import decode_label
from dance.data.common.picture import Fit
from dance.data.common.reading import reading
from dance.data.common.value_range import BYTES
from dance.data.sets.pickled import load_pickled
from dance.data.sets.pixels import collect_images, wrap_array
from dance.errors import DanceError

ARCHIVE = "cifar-10-binary.tar.gz"
CIFAR10_ARCHIVES = (ARCHIVE, "cifar-10-python.tar.gz")
ARCHIVES = (*CIFAR10_ARCHIVES, "cifar-100-binary.tar.gz", "cifar-100-python.tar.gz")
FOLDERS = ("cifar-10-batches-py", "cifar-10-batches-bin", "cifar-100-python", "cifar-100-binary")
_SUFFIXES = (".bin", "")  # of the binary version and the Python version
_PICKLE_MAGIC = b"\x80"
_IMAGES_PER_BATCH = 10_000
_IMAGE_NBYTES = 3 * 32 * 32
_MAX_NBYTES = 1 << 28  # The files of a variant have 186 MB together.


class _Variant(NamedTuple):
    """CIFAR-10 or CIFAR-100. If ``label_prefix`` is set, each image also has a coarse label."""

    batches: tuple[str, ...]  # The last is for testing.
    label_prefix: str
    class_names: tuple[str, ...]
    remedy: str


_CIFAR10 = _Variant(
    batches=(*(f"data_batch_{k}" for k in range(1, 6)), "test_batch"),
    label_prefix="",
    class_names=("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck"),
    remedy="delete it and get it again (`dance data fetch cifar10`)",
)
_CIFAR100 = _Variant(
    batches=("train", "test"),
    label_prefix="fine_",
    class_names=tuple(map(str, range(100))),  # unless a file `meta` names them
    remedy="delete it and get it again from www.cs.toronto.edu/~kriz/cifar.html",
)


def is_complete(folder: Path) -> bool:
    """Returns whether the folder holds all of CIFAR-10, in one of its formats."""
    if any((folder / name).is_file() for name in CIFAR10_ARCHIVES):
        return True
    return _detect_variant(folder) is _CIFAR10 and all(_find_file(folder, name) for name in _CIFAR10.batches)


def find_cifar(path: Path) -> Path | None:
    """Returns the folder or archive of CIFAR-10 or CIFAR-100 that `path` is or directly holds, or None."""
    if path.is_file():
        return path if tarfile.is_tarfile(path) else None
    folders: dict[_Variant, Path] = {}
    for folder in (path, *(path / name for name in FOLDERS)):
        if variant := _detect_variant(folder):
            folders.setdefault(variant, folder)
    if len(folders) > 1:
        raise DanceError(f"{path}: holds CIFAR-10 and CIFAR-100; give the path of one: {folders[_CIFAR10]}")
    return next(filter(Path.exists, [*folders.values(), *(path / name for name in ARCHIVES)]), None)


def load_cifar(name: str, path: Path, fit: Fit | None = None) -> ImageData:
    """Reads the train and test images of a folder or an archive, whichever form is there."""
    variant = _detect_variant(path)
    if variant is not None:
        files = _read_folder(path, variant)
    else:
        path = next(filter(Path.is_file, (path / archive for archive in ARCHIVES)), path)
        files = _read_archive(path)
        variant = _CIFAR10 if files.keys() & _CIFAR10.batches else _CIFAR100
    for batch in variant.batches:
        if batch not in files:
            raise DanceError(f"{path}: {batch} is missing; get the whole set again")
    class_names = variant.class_names
    if variant is _CIFAR100 and "meta" in files:
        with reading(files["meta"][0], variant.remedy):
            names = _unpickle(*files["meta"], variant).get("fine_label_names") or class_names
        class_names = tuple(map(decode_label, names))
    batches = [_parse_batch(*files.pop(batch), variant) for batch in variant.batches]
    pixels, labels = ([np.concatenate(parts[:-1]), parts[-1]] for parts in zip(*batches, strict=True))
    arrays = [wrap_array(str(path), split) for split in pixels]
    collector = collect_images(arrays, str(path), replace(fit or Fit(), value_range=BYTES))
    return collector.build_dataset(name, labels, class_names=class_names)


def _find_file(folder: Path, stem: str) -> Path | None:
    return next(filter(Path.is_file, (folder / f"{stem}{suffix}" for suffix in _SUFFIXES)), None)


def _detect_variant(folder: Path) -> _Variant | None:
    """Returns the variant whose first batch is in the folder, or None."""
    if _find_file(folder, _CIFAR10.batches[0]):
        return _CIFAR10
    # `train` is a common name: the file counts as CIFAR-100 only if it starts like a pickle.
    file = _find_file(folder, "train")
    return _CIFAR100 if file and (file.suffix == ".bin" or _read_bytes(file, 1) == _PICKLE_MAGIC) else None


def _read_bytes(path: Path, limit: int = _MAX_NBYTES) -> bytes:
    with reading(path), open(path, "rb") as file:
        return file.read(limit)


def _read_folder(folder: Path, variant: _Variant) -> dict[str, tuple[Path, bytes]]:
    """Returns the path and the content of the variant's files, by their names without a suffix."""
    paths = filter(None, (_find_file(folder, stem) for stem in (*variant.batches, "meta")))
    return {path.stem: (path, _read_bytes(path)) for path in paths}


def _read_archive(path: Path) -> dict[str, tuple[Path, bytes]]:
    """Like `_read_folder`, for either variant. Nothing is written to disk."""
    stems = (*_CIFAR10.batches, *_CIFAR100.batches, "meta")
    files = {}
    nbytes_left = _MAX_NBYTES
    # A damaged archive reveals its variant only by its name.
    remedy = (_CIFAR100 if "100" in path.name else _CIFAR10).remedy
    with reading(path, remedy), tarfile.open(path, "r|*") as archive:
        for member in archive:
            stem = PurePosixPath(member.name).name.removesuffix(".bin")
            if stem in stems and member.isfile() and (file := archive.extractfile(member)):
                body = file.read(nbytes_left)
                nbytes_left -= len(body)
                files[stem] = (path / member.name, body)
    if not files:
        raise DanceError(f"{path}: an archive, but not of CIFAR; unpack it and give its folder")
    return files


def _parse_batch(path: Path, body: bytes, variant: _Variant) -> tuple[NDArray[np.uint8], NDArray[Any]]:
    """Returns the images, (n, 3, 32, 32), and their labels."""
    with reading(path, variant.remedy):
        if path.suffix == ".bin":  # An image has its labels, the fine one last, and then its three planes.
            num_labels = 2 if variant.label_prefix else 1
            num_images = _IMAGES_PER_BATCH * (5 if path.stem == "train" else 1)
            rows = np.frombuffer(body, np.uint8).reshape(num_images, num_labels + _IMAGE_NBYTES)
            pixels, labels = rows[:, num_labels:], rows[:, num_labels - 1]
        else:
            entries = _unpickle(path, body, variant)
            pixels, labels = entries["data"], entries[f"{variant.label_prefix}labels"]
        if pixels.dtype != np.uint8 or pixels.shape[1:] != (_IMAGE_NBYTES,):
            raise ValueError(f"expected {_IMAGE_NBYTES} bytes per image, got {pixels.dtype} {pixels.shape}")
        return pixels.reshape(-1, 3, 32, 32), _check_labels(labels, pixels, variant)


def _check_labels(values: object, pixels: NDArray[Any], variant: _Variant) -> NDArray[Any]:
    """Returns the labels as an array. Raises ValueError unless each image has a valid one."""
    labels = np.asarray(values)
    if labels.shape != (len(pixels),) or labels.dtype.kind not in "iu":
        raise ValueError(f"{len(pixels)} images, but no label for each")
    if bad_labels := set(labels.tolist()).difference(range(len(variant.class_names))):
        raise ValueError(f"labels must be 0 to {len(variant.class_names) - 1}, found {max(bad_labels)}")
    return labels


def _unpickle(path: Path, body: bytes, variant: _Variant) -> dict[str, Any]:
    return {decode_key(key): value for key, value in load_pickled(path, body, variant.remedy).items()}
