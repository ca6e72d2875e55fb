"""Reads a user's tensors for the flag --data of `dance codecs` and `dance bench`."""

from __future__ import annotations

import argparse
import pickle
import zipfile
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.codecs.arrays.bfloat16 import BITS, bits_of, to_float32
from dance.errors import needed_by

_SAVE_TENSORS = "save only tensors, as torch.save(model.state_dict(), path) does"


def read_floats(paths: Sequence[Path], say: Callable[[str], None] = lambda _: None) -> NDArray[Any]:
    """Returns the floats of all tensors in the files as one vector; ValueError if there are none.

    It is float32, unless all have the same dtype of 16 bits. Scalars, such as Adam's steps, are left out.
    """
    vectors = []
    for path in paths:
        for array in _load_arrays(path, say):
            is_float = array.dtype.kind == "f" or array.dtype == BITS
            if is_float and array.ndim > 0 and array.size > 0:
                vectors.append(np.ravel(array))
    if not vectors:
        names = ", ".join(map(str, paths))
        raise ValueError(f"--data: no floating-point numbers in {names}; {_SAVE_TENSORS}")
    dtypes = {vector.dtype for vector in vectors}
    if len(dtypes) > 1 or vectors[0].itemsize != 2:
        vectors = [as_float32(vector) for vector in vectors]
    joined = np.concatenate(vectors)
    if not np.isfinite(as_float32(joined)).all():
        raise ValueError("--data: the tensors hold NaN or infinity; leave those steps out")
    return joined


def as_float32(x: NDArray[Any]) -> NDArray[np.float32]:
    return np.asarray(to_float32(x) if x.dtype == BITS else x, np.float32)


def _load_arrays(path: Path, say: Callable[[str], None]) -> list[NDArray[Any]]:
    suffix = path.suffix.lower()
    try:
        if suffix in (".npy", ".npz"):
            loaded = np.load(path, allow_pickle=False)
            return [loaded] if isinstance(loaded, np.ndarray) else [loaded[name] for name in loaded.files]
        if suffix in (".pt", ".pth", ".bin", ".ckpt", ".tar"):
            return list(_find_tensors(_load_checkpoint(path, say)))
        if suffix == ".safetensors":
            with needed_by("--data"):
                from safetensors.torch import load
            return list(_find_tensors(load(path.read_bytes())))
    except (OSError, ImportError):
        raise
    except Exception as error:  # each library raises its own errors for a file in another format
        reason = str(error).partition("\n")[0]
        raise ValueError(f"--data: {path} cannot be read as {suffix}: {reason}") from None
    raise ValueError(f"--data: expected .npy, .npz, .pt, .ckpt or .safetensors, got {path}")


class _SkippedObject:
    """Stands in for a class or function that a checkpoint names, and ignores its data."""

    def __init__(self, *args: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        pass


class _PlainDict:
    """Stands in for subclasses of dict, because torch's safe loader fills only its own few."""

    def __new__(cls, *args: object) -> Any:
        return OrderedDict()


def _load_checkpoint(path: Path, say: Callable[[str], None]) -> object:
    """Loads a file of `torch.save` with ``weights_only``. Code that it names is neither imported nor run."""
    with needed_by("--data"):
        import torch

    stand_ins: list[Any] = [argparse.Namespace]
    try:
        if zipfile.is_zipfile(path):  # torch cannot list the names in its old format
            skipped_names = []
            for name in sorted(torch.serialization.get_unsafe_globals_in_checkpoint(path)):
                if name.endswith((".defaultdict", ".AttributeDict")):  # the latter is Lightning's
                    stand_ins.append((_PlainDict, name))
                else:
                    stand_ins.append((_SkippedObject, name))
                    skipped_names.append(name)
            if skipped_names:
                say(f"Left out of {path}: objects of {', '.join(map(repr, skipped_names))}.")
        with torch.serialization.safe_globals(stand_ins):
            return torch.load(path, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:  # torch's message advises to turn weights_only off
        raise ValueError(f"it is no checkpoint that loads without running code; {_SAVE_TENSORS}") from None


def _find_tensors(loaded: Any) -> Iterable[NDArray[Any]]:
    """Yields the floating-point tensors in a tensor, a dict or a list of them, at any depth."""
    if isinstance(loaded, Mapping):
        loaded = list(loaded.values())
    if isinstance(loaded, (list, tuple)):
        for item in loaded:
            yield from _find_tensors(item)
    elif hasattr(loaded, "is_floating_point") and loaded.is_floating_point():
        x = loaded.detach() if loaded.itemsize == 2 else loaded.detach().float()
        yield bits_of(x) if str(x.dtype) == "torch.bfloat16" else x.numpy()
