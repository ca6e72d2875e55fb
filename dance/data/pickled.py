"""Pickle files of arrays, text and numbers. Anything else is refused by name, and nothing is ever run."""

from __future__ import annotations

import io
import pickle
import pickletools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from dance.data.reading import reading
from dance.errors import DanceError

# What NumPy 1 and 2 call to rebuild arrays, and Python 3 to rebuild bytes in protocols up to 2.
_MODULE = re.compile(r"numpy\.(?:_?core)\.(?:multiarray|numeric)|numpy|_codecs|__builtin__|builtins")
_DTYPE = re.compile(r"[?biufSU]\d*")


def load_pickled(path: Path | str, body: bytes, remedy: str = "get it again") -> Any:
    """Reads the pickle `body`, which is from `path`, of any protocol and of Python 2 or 3.

    Python 2 strings stay bytes. Raises DanceError naming what it holds besides arrays, text and numbers.
    """
    with reading(path, remedy):
        try:
            _check_memo(body)
            return _Arrays(body).load()
        except _RefusedError as error:
            raise DanceError(
                f"{path}: holds {error}, and only arrays, text and numbers are read from a pickle, for "
                "anything else could run code; save the images with numpy.savez(file, images=..., labels=...)"
            ) from error


class _RefusedError(pickle.UnpicklingError):
    """A pickle holds a forbidden object; the message names it."""


def _check_memo(body: bytes) -> None:
    """Refuses memo numbers that no pickler writes: a list of that length would be allocated."""
    for count, (opcode, argument, _) in enumerate(pickletools.genops(io.BytesIO(body))):
        if opcode.name in ("PUT", "LONG_BINPUT") and int(argument or 0) > max(count, 256):
            raise _RefusedError(f"memo number {argument}")


class _Arrays(pickle.Unpickler):
    """A restricted unpickler that replaces every allowed global with a safe function."""

    def __init__(self, body: bytes) -> None:
        super().__init__(io.BytesIO(body), encoding="bytes")
        self._room = 2 * len(body) + 1024

    def find_class(self, module: str, name: str) -> Any:
        makers: dict[str, Callable[..., Any]] = {
            "_reconstruct": lambda *_: np.ndarray.__new__(_Array, (0,)),
            "_frombuffer": _from_buffer,
            "scalar": lambda dtype, raw: np.frombuffer(raw, dtype.value)[0].item(),
            "dtype": _Dtype,
            "encode": self._encode,
            "bytes": lambda: b"",
        }
        if _MODULE.fullmatch(module) and name == "ndarray":
            return "ndarray"  # _reconstruct gets it and has no use for it
        if not _MODULE.fullmatch(module) or name not in makers:
            raise _RefusedError(f"{module}.{name}")
        make = makers[name]
        # A new function each time: a pickle can set attributes of what it was given.
        return lambda *arguments: make(*arguments)

    def _encode(self, text: str, _: Any) -> bytes:
        self._room -= len(text)
        if self._room < 0:  # the same text, over and over
            raise _RefusedError("more bytes than the file has")
        return text.encode("latin1")


class _Dtype:
    """A NumPy dtype whose byte order is not known yet."""

    def __init__(self, name: str | bytes, *_: Any) -> None:
        self.name = _text(name)
        if not _DTYPE.fullmatch(self.name):
            raise _RefusedError(f"an array of dtype {self.name}")
        self.value = np.dtype(self.name)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        order: Any = _text(state[1])
        self.value = np.dtype(self.name).newbyteorder(order)


class _Array(np.ndarray[Any, Any]):
    """An array that takes numbers and text only."""

    def __setstate__(self, state: Any) -> None:
        *_, shape, dtype, fortran, raw = state
        if not isinstance(raw, bytes):
            raise _RefusedError(f"an array of {type(raw).__name__}")
        super().__setstate__((1, shape, dtype.value, fortran, raw))


def _from_buffer(buffer: Any, dtype: _Dtype, shape: tuple[int, ...], order: Any, axes: Any = None) -> Any:
    flat = np.frombuffer(buffer, dtype.value)
    if axes is not None:  # a transposed array, stored in memory order
        return flat.reshape(shape).transpose(axes)
    return flat.reshape(shape, order=_text(order))


def _text(value: Any) -> Any:
    return value.decode("latin1") if isinstance(value, bytes) else value
