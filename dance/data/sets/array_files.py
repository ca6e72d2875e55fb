"""Opens files of arrays: NumPy, torch, safetensors, pickle, and tables of pixels.

Every array is returned as a `StoredArray`, which knows its shape and dtype and is read in blocks on demand.
"""

from __future__ import annotations

import gzip
import io
import math
import pickle
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from dance.data.common.reading import reading
from dance.data.sets.arrays import collect_arrays
from dance.data.sets.pickled import load_pickled
from dance.data.sets.pixel_rows import has_rows
from dance.data.sets.pixels import StoredArray, wrap_array
from dance.errors import DanceError

_ARRAY_SUFFIXES = (".npz", ".npy", ".pt", ".pth", ".safetensors", ".pkl", ".pickle")
# The reader of tables refuses packed ones with their remedy.
_TABLE_SUFFIXES = (".csv", ".tsv", ".txt", ".csv.gz", ".tsv.gz", ".xlsx", ".xls", ".ods")
# A dataset has fewer files than this, even with a file for the images and the labels of each split.
_MAX_FILES = 20
_MAX_UNPACKED_BYTES = 2 * 10**9
# Formats are recognized by their first bytes.
_MAGIC_NBYTES = 8
_NPY_MAGIC = b"\x93NUMPY"
_GZIP_MAGIC = b"\x1f\x8b"
_ZIP_MAGIC = b"PK"
_PICKLE_MAGIC = b"\x80"
# An unnamed pair, as in torchvision's training.pt, gets the names "training" and "training labels".
_PAIR_NAMES = {"arr_0": "", "arr_1": "labels"}


def open_arrays(path: Path, *, has_labels_first: bool = False) -> dict[str, StoredArray]:
    """Returns the arrays of a file, or of such files in a folder, by their names.

    A file that holds a tuple or list of arrays, or a single one, has them as arr_0, arr_1, ..., like
    numpy.savez without names. Raises DanceError naming a file that is damaged or holds anything else.
    """
    if not path.is_dir():
        with reading(path):
            return _open_file(path, has_labels_first)
    files = sorted(file for file in path.iterdir() if file.is_file() and _has_arrays(file))
    if len(files) > _MAX_FILES:
        raise DanceError(
            f"{path}: {len(files):,} files such as {files[0].name}; arrays of one image each are not "
            "read, join them: numpy.save('images.npy', numpy.stack([numpy.load(file) for file in files]))"
        )
    if len(files) == 1:
        return open_arrays(files[0], has_labels_first=has_labels_first)
    # With several files, such as X_train.npy or train.npz, a file's name is part of its arrays' names.
    arrays = {}
    for file in files:
        for key, array in open_arrays(file, has_labels_first=has_labels_first).items():
            name = f"{file.stem} {_PAIR_NAMES.get(key, key)}".strip()
            arrays[name] = array
    return arrays


def has_pixel_table(path: Path) -> bool:
    """Returns whether a file is a table, or a folder has one that is wide enough for pixels."""
    if path.is_dir():
        return any(has_pixel_table(file) and _has_arrays(file) for file in path.iterdir() if file.is_file())
    return path.name.lower().endswith(_TABLE_SUFFIXES)


def _has_arrays(file: Path) -> bool:
    """Returns whether a file holds arrays, by its extension. A CSV file must be wide enough for pixels."""
    if file.name.startswith("."):
        return False
    if file.suffix.lower() != ".csv":
        return file.suffix.lower() in _ARRAY_SUFFIXES
    return has_rows(file)


def _open_file(path: Path, has_labels_first: bool) -> dict[str, StoredArray]:
    """Chooses the reader by the file's first bytes or its extension, and returns the arrays by name."""
    from dance.data.sets.pixel_table import read_pixel_table  # large, and `dance fit` never needs it

    suffix = path.suffix.lower()
    with open(path, "rb") as file:
        magic = file.read(_MAGIC_NBYTES)
    if not magic:
        raise DanceError(f"{path}: an empty file; get it again")
    if magic.startswith(_NPY_MAGIC):
        return {"arr_0": _open_npy(path)}
    if suffix == ".safetensors":
        return _open_safetensors(path)
    if has_pixel_table(path):
        return read_pixel_table(path, has_labels_first=has_labels_first)
    if magic.startswith(_ZIP_MAGIC):
        return _open_zip(path)
    if suffix in (".pt", ".pth"):
        return collect_arrays(str(path), _load_torch(path))
    if magic.startswith(_GZIP_MAGIC):
        return collect_arrays(str(path), _load_gzip(path))
    if magic.startswith(_PICKLE_MAGIC) or suffix in (".pkl", ".pickle"):
        return collect_arrays(str(path), load_pickled(path, path.read_bytes()))
    raise _make_format_error(path, f"a file that begins {magic!r}")


def _make_format_error(path: Path, description: str) -> DanceError:
    return DanceError(
        f"{path}: {description}, which is not read; give the folder of an image, unpack an archive, or open "
        "other files in Python and save the images with numpy.savez(file, images=..., labels=...)"
    )


def _open_safetensors(path: Path) -> dict[str, StoredArray]:
    from safetensors import safe_open

    with safe_open(path, "pt") as file:
        keys = file.keys()
        return {key: wrap_array(f"{path}: {key}", file.get_tensor(key)) for key in keys}


def _open_zip(path: Path) -> dict[str, StoredArray]:
    """Opens a zip archive that `numpy.savez` or `torch.save` wrote."""
    with zipfile.ZipFile(path) as archive:
        members = archive.namelist()
    npy_members = [member for member in members if member.endswith(".npy")]
    if npy_members:
        return {member.removesuffix(".npy"): _open_npz_member(path, member) for member in npy_members}
    if any(member.endswith("data.pkl") for member in members):
        return collect_arrays(str(path), _load_torch(path))
    examples = ", ".join(members[:3])
    raise _make_format_error(path, f"a zip archive of {examples or 'nothing'}")


def _load_gzip(path: Path) -> object:
    """Returns the content of a gzipped .npy file or pickle."""
    with gzip.open(path) as file:
        body = file.read(_MAX_UNPACKED_BYTES + 1)
    if len(body) > _MAX_UNPACKED_BYTES:
        raise DanceError(f"{path}: over {_MAX_UNPACKED_BYTES / 1e9:.0f} GB when unpacked; unpack it first")
    if body.startswith(_NPY_MAGIC):
        return np.load(io.BytesIO(body), allow_pickle=False)
    return load_pickled(path, body)


def _open_npy(path: Path) -> StoredArray:
    """Maps an .npy file into memory."""
    with open(path, "rb") as file:
        shape, _, dtype = _read_npy_header(file)
    if dtype.hasobject:  # It is never unpickled. Code that needs this array refuses it by its dtype.
        return StoredArray(origin=str(path), shape=shape, dtype=dtype, read_blocks=lambda _: iter(()))
    return wrap_array(str(path), np.load(path, mmap_mode="r", allow_pickle=False))


def _open_npz_member(path: Path, member: str) -> StoredArray:
    """Returns an array of an .npz file. Every pass over it reads and checks the whole member."""
    with zipfile.ZipFile(path) as archive, archive.open(member) as file:
        shape, fortran_order, dtype = _read_npy_header(file)

    def read_blocks(block_length: int) -> Iterator[NDArray[Any]]:
        with reading(f"{path}: {member}"), zipfile.ZipFile(path) as archive, archive.open(member) as file:
            if fortran_order or not shape:  # The file does not hold one item after the other.
                array = np.lib.format.read_array(file, allow_pickle=False)
                yield from wrap_array("", array).read_blocks(block_length)
                return
            _read_npy_header(file)  # skips to the data
            for start in range(0, shape[0], block_length):
                block_shape = (min(block_length, shape[0] - start), *shape[1:])
                nbytes = math.prod(block_shape) * dtype.itemsize
                body = file.read(nbytes)
                if len(body) < nbytes:
                    raise EOFError("it ends early")
                yield np.frombuffer(body, dtype).reshape(block_shape)

    origin = f"{path}: {member.removesuffix('.npy')}"
    return StoredArray(origin=origin, shape=shape, dtype=dtype, read_blocks=read_blocks)


def _read_npy_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Returns the shape, whether the array is in Fortran order, and the dtype."""
    version = np.lib.format.read_magic(file)
    if version == (1, 0):
        return np.lib.format.read_array_header_1_0(file)
    return np.lib.format.read_array_header_2_0(file)


def _load_torch(path: Path) -> object:
    import torch

    try:
        return torch.load(path, map_location="cpu", weights_only=True)
    except (pickle.UnpicklingError, RuntimeError) as error:
        raise DanceError(
            f"{path}: torch.load(weights_only=True) refuses it ({str(error).splitlines()[0]}); save tensors "
            "only, torch.save({'images': ..., 'labels': ...}, file)"
        ) from error
