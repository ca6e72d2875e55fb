"""Keeps torch from logging a C++ stack for each failed call of a store; the error is reported in one line."""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

_FATAL = 3


def _log_level() -> ctypes.c_int:
    """Returns the level of torch's C++ log, which it reads from the environment only when it is imported.

    Where the user has asked for more than errors, or torch is built without that variable, returns a dummy.
    """
    if os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR").upper() not in ("ERROR", "2"):
        return ctypes.c_int()
    try:
        library = ctypes.CDLL(str(Path(torch.__file__).with_name("lib") / "libc10.so"))
        return ctypes.c_int.in_dll(library, "FLAGS_caffe2_log_level")
    except (OSError, ValueError):
        return ctypes.c_int()


_LEVEL = _log_level()
_NORMAL_LEVEL = _LEVEL.value
_LOCK = threading.Lock()
_open_blocks = 0


@contextmanager
def without_store_logging() -> Iterator[None]:
    """Silences torch's C++ log, in all threads, while any thread is within this block."""
    _count_blocks(1)
    try:
        yield
    finally:
        _count_blocks(-1)


def _count_blocks(change: int) -> None:
    global _open_blocks
    with _LOCK:
        _open_blocks += change
        _LEVEL.value = _FATAL if _open_blocks else _NORMAL_LEVEL
