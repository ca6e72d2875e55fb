"""Reads pickles of arrays, text and numbers safely. Other objects are refused, and no code of theirs runs."""

from __future__ import annotations

import io
import pickle
import pickletools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from dance.data.common.reading import reading
from dance.errors import DanceError

# The modules that NumPy 1 and 2 call to rebuild arrays, and Python 3 to rebuild bytes in protocols up to 2.
_ALLOWED_MODULE = re.compile(r"numpy\.(?:_?core)\.(?:multiarray|numeric)|numpy|_codecs|__builtin__|builtins")
_ALLOWED_DTYPE = re.compile(r"[?biufSU]\d*")
_HARMLESS_MEMO_INDEX = 256
_ARRAY_STATE_VERSION = 1


def load_pickled(path: Path | str, body: bytes, remedy: str = "get it again") -> Any:
    """Reads the pickle `body`, which is from `path`, of any protocol and of Python 2 or 3.

    Python 2 strings stay bytes. Raises DanceError naming what it holds besides arrays, text and numbers.
    """
    with reading(path, remedy):
        try:
            _check_memo(body)
            return _ArrayUnpickler(body).load()
        except _RefusedError as error:
            raise DanceError(
                f"{path}: holds {error}, and only arrays, text and numbers are read from a pickle, for "
                "anything else could run code; save the images with numpy.savez(file, images=..., labels=...)"
            ) from error


class _RefusedError(pickle.UnpicklingError):
    """A pickle holds a forbidden object; the message names it."""


def _check_memo(body: bytes) -> None:
    """Refuses huge indices into the memo, pickle's table of objects, which would be allocated at that size.

    A real pickler numbers its objects consecutively, so no index exceeds the number of opcodes before it.
    """
    for num_opcodes, (opcode, argument, _) in enumerate(pickletools.genops(io.BytesIO(body))):
        if opcode.name in ("PUT", "LONG_BINPUT"):
            memo_index = int(argument or 0)
            if memo_index > max(num_opcodes, _HARMLESS_MEMO_INDEX):
                raise _RefusedError(f"memo number {argument}")


class _ArrayUnpickler(pickle.Unpickler):
    """A restricted unpickler that replaces every allowed global with a safe function."""

    def __init__(self, body: bytes) -> None:
        super().__init__(io.BytesIO(body), encoding="bytes")
        self._byte_budget = 2 * len(body) + 1024

    def find_class(self, module: str, name: str) -> Any:
        """Returns a safe substitute for a global that the pickle names, or raises _RefusedError."""
        substitutes: dict[str, Callable[..., Any]] = {
            "_reconstruct": lambda *_: np.ndarray.__new__(_Array, (0,)),
            "_frombuffer": _from_buffer,
            "scalar": lambda dtype, data: np.frombuffer(data, dtype.value)[0].item(),
            "dtype": _Dtype,
            "encode": self._encode,
            "bytes": lambda: b"",
        }
        if _ALLOWED_MODULE.fullmatch(module) and name == "ndarray":
            return "ndarray"  # _reconstruct gets it and has no use for it
        if not _ALLOWED_MODULE.fullmatch(module) or name not in substitutes:
            raise _RefusedError(f"{module}.{name}")
        substitute = substitutes[name]
        # A new function each time: a pickle can set attributes of what it was given.
        return lambda *arguments: substitute(*arguments)

    def _encode(self, text: str, _: Any) -> bytes:
        """Replaces `_codecs.encode`. The total is limited, since a pickle can encode one text many times."""
        self._byte_budget -= len(text)
        if self._byte_budget < 0:
            raise _RefusedError("more bytes than the file has")
        return text.encode("latin1")


class _Dtype:
    """Stands in for `numpy.dtype`. A pickle creates it by name, and then sets its byte order as state."""

    def __init__(self, name: str | bytes, *_: Any) -> None:
        self.name = _decode(name)
        if not _ALLOWED_DTYPE.fullmatch(self.name):
            raise _RefusedError(f"an array of dtype {self.name}")
        self.value = np.dtype(self.name)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        byte_order: Any = _decode(state[1])
        self.value = np.dtype(self.name).newbyteorder(byte_order)


class _Array(np.ndarray[Any, Any]):
    """An array that takes numbers and text only."""

    def __setstate__(self, state: Any) -> None:
        *_, shape, dtype, fortran_order, data = state
        if not isinstance(data, bytes):
            raise _RefusedError(f"an array of {type(data).__name__}")
        super().__setstate__((_ARRAY_STATE_VERSION, shape, dtype.value, fortran_order, data))


def _from_buffer(buffer: Any, dtype: _Dtype, shape: tuple[int, ...], order: Any, axes: Any = None) -> Any:
    """Replaces NumPy's `_frombuffer`, which rebuilds arrays in pickles of protocol 5."""
    vector = np.frombuffer(buffer, dtype.value)
    if axes is not None:  # a transposed array, stored in memory order
        return vector.reshape(shape).transpose(axes)
    return vector.reshape(shape, order=_decode(order))


def _decode(value: Any) -> Any:
    """Decodes the strings of Python 2, which arrive as bytes. Other values pass unchanged."""
    return value.decode("latin1") if isinstance(value, bytes) else value
