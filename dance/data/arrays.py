"""Array files (NumPy, torch, safetensors, pickle, tables of pixels) as datasets, read in blocks.

The names of arrays tell images, labels and the test split apart. A table has one image per line (label,
pixel0, pixel1, ...), as MNIST has at Kaggle and OpenML.
"""

from __future__ import annotations

import gzip
import io
import math
import pickle
import re
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.read_text import blocks_of_lines
from dance.data.images import ImageData
from dance.data.pickled import load_pickled
from dance.data.picture import Fit
from dance.data.pixels import StoredArray, pictures_in, stored
from dance.data.reading import reading
from dance.errors import DanceError

_ENDINGS = (".npz", ".npy", ".pt", ".pth", ".safetensors", ".pkl", ".pickle")
_TABLES = (".csv", ".tsv", ".txt")
# A dataset has fewer files than this, even with a file for the images and the labels of each split.
_MOST_FILES = 20
# A longer list of arrays of one shape is read as a list of single images.
_FEW = 4
# The smallest image in a table has this many pixels.
_LEAST_PIXELS = 64
_MOST_UNPACKED = 2 * 10**9
_NPY, _GZIP = b"\x93NUMPY", b"\x1f\x8b"
# Other files, by their first bytes.
_OTHERS = {
    b"\x89HDF": "an HDF5 file",
    b"MATLAB 5": "a MATLAB file",
    b"%PDF": "a PDF",
    b"PAR1": "a Parquet file",
    b"ARROW1": "an Arrow file",
    b"Rar!": "a RAR archive",
    b"7z\xbc\xaf": "a 7z archive",
    **dict.fromkeys((b"\x89PNG", b"\xff\xd8\xff", b"GIF8"), "a single image"),
    **dict.fromkeys((b"II*\0", b"MM\0*"), "an image, or several pages"),
}
_PART = re.compile("train(?:ing)?|test(?:ing)?|valid(?:ation)?|val|dev")
# Suffixes of an array's name once the split is removed; x and y must be the whole name.
_IMAGES = re.compile("(?:.*(?:images?|imgs?|pictures?|data|pixels|pixelvalues|features|inputs|samples))|x?")
_LABELS = re.compile("(?:.*(?:labels?|targets?|class(?:es)?))|y")
_CLASS_NAMES = re.compile(".*names|classes")
_UNNAMED = re.compile(r"arr_\d+")
# Number of arrays that an error names.
_NAMED = 5


def open_arrays(path: Path) -> dict[str, StoredArray]:
    """Returns the arrays of a file, or of such files in a folder, by their names.

    A file that holds a tuple or list of arrays, or a single one, has them as arr_0, arr_1, ..., like
    numpy.savez without names. Raises DanceError naming a file that is damaged or holds anything else.
    """
    if not path.is_dir():
        with reading(path):
            return _opened(path)
    files = sorted(file for file in path.iterdir() if file.is_file() and _has_arrays(file))
    if len(files) > _MOST_FILES:
        raise DanceError(
            f"{path}: {len(files):,} files such as {files[0].name}; arrays of one image each are not "
            "read, join them: numpy.save('images.npy', numpy.stack([numpy.load(file) for file in files]))"
        )
    found: dict[str, StoredArray] = {}
    for file in files:  # X_train.npy, or images and labels in train.npz
        for key, array in open_arrays(file).items():
            own = {"arr_0": "", "arr_1": "labels"}.get(key, key)  # torchvision's training.pt has a pair
            found[key if len(files) == 1 else f"{file.stem} {own}".strip()] = array
    return found


def _has_arrays(file: Path) -> bool:
    """Returns whether a file holds arrays, by its extension; a table must be one of pixels."""
    if file.name.startswith("."):
        return False
    if file.suffix.lower() != ".csv":
        return file.suffix.lower() in _ENDINGS
    with open(file, "rb") as table:
        return max(map(table.readline(1 << 20).count, (b",", b";", b"\t"))) >= _LEAST_PIXELS


def _opened(path: Path) -> dict[str, StoredArray]:
    ending = path.suffix.lower()
    with open(path, "rb") as file:
        start = file.read(8)
    if not start:
        raise DanceError(f"{path}: an empty file; get it again")
    if start.startswith(_NPY):
        return {"arr_0": _mapped(path)}
    if ending == ".safetensors":
        from safetensors import safe_open

        with safe_open(path, "pt") as tensors:
            return {key: stored(f"{path}: {key}", tensors.get_tensor(key)) for key in tensors.keys()}  # noqa: SIM118
    if start.startswith(b"PK"):
        with zipfile.ZipFile(path) as archive:
            names = archive.namelist()
        if members := [name for name in names if name.endswith(".npy")]:
            return {name[:-4]: _packed(path, name) for name in members}
        if not any(name.endswith("data.pkl") for name in names):
            raise DanceError(_refusal(path, f"a zip archive of {', '.join(names[:3]) or 'nothing'}"))
    if start.startswith(b"PK") or ending in (".pt", ".pth"):
        return named(str(path), _load_torch(path))
    if start.startswith(_GZIP):
        with gzip.open(path) as packed:
            body = packed.read(_MOST_UNPACKED + 1)
        if len(body) > _MOST_UNPACKED:
            raise DanceError(f"{path}: over {_MOST_UNPACKED / 1e9:.0f} GB when unpacked; unpack it first")
        if body.startswith(_NPY):
            return named(str(path), np.load(io.BytesIO(body), allow_pickle=False))
        return named(str(path), load_pickled(path, body))
    if ending in _TABLES:
        return _of_table(path)
    if start.startswith(b"\x80") or ending in (".pkl", ".pickle"):
        return named(str(path), load_pickled(path, path.read_bytes()))
    others = (name for first, name in _OTHERS.items() if start.startswith(first))
    raise DanceError(_refusal(path, next(others, f"a file that begins {start!r}")))


def _refusal(path: Path, what: str) -> str:
    remedy = (
        "open it in Python and save the images with numpy.savez(file, images=..., labels=...), or "
        "pass them as run(config, data=...)"
    )
    if "image" in what or "archive" in what:
        remedy = "give the folder that it is in" if "image" in what else "unpack it and give its folder"
    return f"{path}: {what}, which is not read; {remedy}"


def _mapped(path: Path) -> StoredArray:
    with open(path, "rb") as file:
        shape, _, dtype = _header(file)
    if dtype.hasobject:  # refused with its name when it is used
        return StoredArray(where=str(path), shape=shape, dtype=dtype, blocks=lambda _: iter(()))
    return stored(str(path), np.load(path, mmap_mode="r", allow_pickle=False))


def _packed(path: Path, member: str) -> StoredArray:
    """Returns an array of an .npz file; each pass over it reads, and checks, the whole member."""
    with zipfile.ZipFile(path) as archive, archive.open(member) as file:
        shape, fortran, dtype = _header(file)

    def blocks(count: int) -> Iterator[NDArray[Any]]:
        with reading(f"{path}: {member}"), zipfile.ZipFile(path) as archive, archive.open(member) as file:
            if fortran or not shape:
                yield from stored("", np.lib.format.read_array(file, allow_pickle=False)).blocks(count)
                return
            _header(file)
            for start in range(0, shape[0], count):
                part = (min(count, shape[0] - start), *shape[1:])
                size = math.prod(part) * dtype.itemsize
                body = file.read(size)
                if len(body) < size:
                    raise EOFError("it ends early")
                yield np.frombuffer(body, dtype).reshape(part)

    return StoredArray(where=f"{path}: {member[:-4]}", shape=shape, dtype=dtype, blocks=blocks)


def _header(file: Any) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    version = np.lib.format.read_magic(file)
    read = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    return read(file)


def _load_torch(path: Path) -> Any:
    import torch

    try:
        return torch.load(path, map_location="cpu", weights_only=True)
    except (pickle.UnpicklingError, RuntimeError) as error:
        raise DanceError(
            f"{path}: torch.load(weights_only=True) refuses it ({str(error).splitlines()[0]}); save tensors "
            "only, torch.save({'images': ..., 'labels': ...}, file)"
        ) from error


def named(where: str, value: Any, name: str = "") -> dict[str, StoredArray]:
    """Returns the arrays inside mappings and sequences that `where` holds; numbers in a list are an array."""
    if isinstance(value, Mapping):
        pairs = [(k.decode("latin1") if isinstance(k, bytes) else str(k), v) for k, v in value.items()]
        return {key: array for k, v in pairs for key, array in named(where, v, f"{name}{k} ").items()}
    if isinstance(value, (tuple, list)) and any(
        hasattr(v, "shape") or isinstance(v, (tuple, list)) for v in value
    ):
        shapes = {getattr(v, "shape", ()) for v in value}
        if isinstance(value, list) and len(value) > _FEW and len(shapes) == 1 and len(shapes.pop()) in (2, 3):
            value = [np.stack([np.asarray(v) for v in value])]  # of single images
        found = [array for v in value for array in named(where, v).values()]
        return {f"{name}arr_{k}": array for k, array in enumerate(found)}
    array = stored(f"{where}: {name.strip()}" if name else where, value)
    return {name.strip() or "arr_0": array} if array.shape else {}


def _of_table(path: Path) -> dict[str, StoredArray]:
    """Returns the images, (n, pixels), and the labels of a table with commas, semicolons or tabs.

    Labels are the column with a name like "label", else the first column if the number of the others is a
    square. Raises DanceError for any other table.
    """
    names, blocks = [""], list[NDArray[Any]]()
    try:
        for lines in blocks_of_lines(path):
            rows = [line for line in lines if line.strip()]
            if rows and not blocks:
                delimiter = max(",;\t", key=rows[0].count)
                names = [name.strip(' "').lower() for name in rows[0].split(delimiter)]
                rows = rows[not _is_number(names[-1]) :]
            if rows:
                numbers = np.loadtxt(rows, np.float32, delimiter=delimiter, quotechar='"', ndmin=2)
                with np.errstate(invalid="ignore"):
                    whole = numbers.astype(np.uint8)
                blocks.append(whole if np.array_equal(whole, numbers) else numbers)
        table = np.concatenate(blocks)
    except ValueError as error:
        reason = str(error).removeprefix(f"{path}: ")
        raise DanceError(
            f"{path}: no table of pixels ({reason}); a line must be a label and the pixels of an image"
        ) from error
    width = table.shape[1]
    key = label_key(names)
    column = names.index(key) if key else 0 if math.isqrt(width - 1) ** 2 == width - 1 else None
    if column is None:
        return {"images": stored(f"{path}: images", table)}
    return {
        "images": stored(f"{path}: images", np.delete(table, column, axis=1)),
        "labels": stored(f"{path}: labels", table[:, column]),
    }


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def from_arrays(name: str, where: str, arrays: Mapping[str, StoredArray], fit: Fit) -> ImageData:
    """Returns the dataset in unnamed arrays, or arrays named like images, labels, x_train or test_images.

    Raises DanceError, listing the arrays, if none or several of them could be the images.
    """
    parts = _by_name(arrays) or _by_order(where, arrays)
    pictures = pictures_in([arrays[images] for images, _ in parts], where, fit)
    taken = {key for part in parts for key in part}
    texts = [key for key, array in arrays.items() if len(array.shape) == 1 and array.dtype.kind in "US"]
    class_names = next(
        (key for key in texts if key not in taken and _CLASS_NAMES.fullmatch(letters(key))), None
    )
    return pictures.data(
        name,
        [None if labels is None else _values(arrays[labels]) for _, labels in parts],
        class_names=[] if class_names is None else _values(arrays[class_names]).tolist(),
        left_out=[
            f"array {key} {array.shape}"
            for key, array in arrays.items()
            if array.shape and key not in taken | {class_names}
        ],
    )


def _values(array: StoredArray) -> NDArray[Any]:
    if array.dtype.kind == "O":
        raise DanceError(f"{array.where} holds Python objects; save labels as numbers or with .astype(str)")
    values = array.whole()
    return np.char.decode(values, "utf-8", "replace") if values.dtype.kind == "S" else values


def _by_name(arrays: Mapping[str, StoredArray]) -> list[tuple[str, str | None]]:
    """Returns (images, labels) of the train and the optional test split; empty if no name means images."""
    found: dict[tuple[str, str], str] = {}
    for key in sorted(arrays, key=len, reverse=True):  # the shortest matching name wins
        part = part_of(key) or "train"
        rest, dimensions = _PART.sub("", letters(key)), len(arrays[key].shape)
        if _IMAGES.fullmatch(rest) and dimensions > 1:
            found[part, "images"] = key
        elif _LABELS.fullmatch(rest) and dimensions > 0:
            found[part, "labels"] = key
    parts = [part for part in ("train", "test", "val") if (part, "images") in found][:2]
    return [(found[part, "images"], found.get((part, "labels"))) for part in parts]


def _by_order(where: str, arrays: Mapping[str, StoredArray]) -> list[tuple[str, str | None]]:
    """Like `_by_name`, for unnamed arrays (train, validation, test), or if only one array holds images."""
    deep = [key for key in arrays if len(arrays[key].shape) > 2]
    images = deep or [key for key in arrays if len(arrays[key].shape) == 2]
    unnamed = all(_UNNAMED.fullmatch(key) for key in arrays)
    if not images or (len(images) > 1 and not unnamed) or len(images) > 3:
        shapes = ", ".join(f"{key} {array.shape}" for key, array in islice(arrays.items(), _NAMED))
        shapes += f" and {len(arrays) - _NAMED:,} more" if len(arrays) > _NAMED else ""
        raise DanceError(
            f"{where}: no key 'images', found {shapes or 'no arrays'}; save it with "
            "numpy.savez(file, images=..., labels=...)"
        )
    free = [key for key in arrays if key not in images and (unnamed or _LABELS.fullmatch(letters(key)))]
    pairs: list[tuple[str, str | None]] = []
    for key in images:
        labels = next((other for other in free if arrays[other].shape[0] == arrays[key].shape[0]), None)
        free = [other for other in free if other != labels]
        pairs.append((key, labels))
    return [pairs[0], *pairs[1:][-1:]]


def part_of(key: str) -> str | None:
    """Returns the split in a name: train, test, val or None."""
    match = _PART.search(letters(key))
    return None if match is None else {"tr": "train", "te": "test"}.get(match[0][:2], "val")


def image_key(keys: Iterable[str]) -> str | None:
    """Returns the shortest name that means images."""
    found = (key for key in keys if letters(key) and _IMAGES.fullmatch(letters(key)))
    return min(found, key=len, default=None)


def label_key(keys: Iterable[str]) -> str | None:
    """Returns the shortest name that means labels, so fine labels win over coarse ones."""
    return min((key for key in keys if _LABELS.fullmatch(letters(key))), key=len, default=None)


def letters(key: str) -> str:
    return re.sub("[^a-z]", "", key.lower())
