"""Atomic writes of files, and locks on the output folders of runs; errors name path and remedy."""

from __future__ import annotations

import errno
import fcntl
import json
import math
import os
import re
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from dance.errors import DanceError

_LOCK = ".running"
_REMEDIES = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "the disk is full; free some space"),
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), "get permission to write there"),
    **dict.fromkeys((errno.ENOTDIR, errno.EEXIST), "a file stands where a folder is needed; move it"),
}


def write_atomic(path: Path, data: bytes) -> None:
    """Replaces the file `path` with `data`: temporary file, fsync, rename, fsync of the folder."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        with writing(path):
            with open(temporary, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, path)
            handle = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(handle)
            finally:
                os.close(handle)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise


def make_folder(folder: Path) -> None:
    with writing(folder):
        folder.mkdir(parents=True, exist_ok=True)


def clear_leftovers(folder: Path) -> None:
    """Removes temporary files that killed processes left in `folder`, if no other process writes there."""
    for path in folder.glob(".*.tmp"):
        if re.fullmatch(r"\..+\.\d+\.tmp", path.name):
            path.unlink(missing_ok=True)


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Turns an OSError within the block into a DanceError with path and remedy."""
    try:
        yield
    except OSError as error:
        remedy = _REMEDIES.get(error.errno or 0, "check the disk")
        raise DanceError(
            f"cannot write {path}: {error.strerror or error}; {remedy} or choose another --out"
        ) from error


@contextmanager
def claimed(folder: Path, run: str, say: Callable[[str], None] = lambda _: None) -> Iterator[None]:
    """Locks `folder`, which is created if missing, for all processes of `run`, a unique run ID.

    Raises DanceError naming the other run if one has locked it. A file system without locks is reported by
    `say`, and is not an error.
    """
    made = [path for path in (folder, *folder.parents) if not path.exists()]
    make_folder(folder)
    holder: dict[str, str] = {"run": run}
    while True:
        with writing(folder):
            handle = os.open(folder / _LOCK, os.O_RDWR | os.O_CREAT, 0o666)
        try:
            holder = _lock(handle, run)
        except OSError as error:
            say(f"{folder}: no locks there ({error.strerror}); make sure that no other run writes to it")
        if os.fstat(handle).st_nlink:
            break
        os.close(handle)  # the former run has just deleted the file
    try:
        if holder.get("run") != run:
            who = f"process {holder.get('process', '?')} on {holder.get('machine', '?')}"
            raise DanceError(
                f"{folder} is in use by {who}, since {holder.get('since', '?')}; choose another --out, or "
                "stop that run first"
            )
        yield
    finally:
        with suppress(OSError):  # the last process deletes the file
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            (folder / _LOCK).unlink()
            for path in made:
                path.rmdir()  # raises, and so ends the loop, at the first folder with files
        os.close(handle)


def _lock(handle: int, run: str) -> dict[str, str]:
    """Takes a shared lock; the first process writes a description of the run, which is returned."""
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        about = {
            "run": run,
            "process": str(os.getpid()),
            "machine": socket.gethostname(),
            "since": time.strftime("%Y-%m-%d %H:%M:%S"),
        }
        os.ftruncate(handle, 0)
        os.pwrite(handle, json.dumps(about).encode(), 0)
    except BlockingIOError:
        pass
    fcntl.flock(handle, fcntl.LOCK_SH)
    with suppress(ValueError):
        holder: dict[str, str] = json.loads(os.pread(handle, 4096, 0))
        return holder
    return {}


def plain(value: Any) -> Any:
    """Converts a value to JSON types: arrays become lists, and NaN and infinity become None."""
    if value is None or isinstance(value, (str, bool, int)):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): plain(entry) for key, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(entry) for entry in value]
    if isinstance(value, Path):
        return str(value)
    if hasattr(value, "tolist"):  # scalars and arrays of NumPy and torch
        return plain(value.tolist())
    raise ValueError(f"{value!r} ({type(value).__name__}) is not a JSON value; pass numbers or texts")
