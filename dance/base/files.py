"""Atomic writes of files, and locks on the output folders of runs; errors name path and remedy.

A run's folder has a shared flock, because the library filelock has only one holder. After that process was
killed, it let a second run into a folder that the first still wrote.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import itertools
import json
import math
import os
import re
import socket
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypedDict

from dance.errors import DanceError

_LOCK_FILE = ".running"
_MAX_LOCK_NBYTES = 4096
_PNG_END = b"\0\0\0\0IEND\xaeB`\x82"
_SEAL = re.compile(rb"<!-- dance [0-9a-f]{16} -->\n\Z|.{4}tEXtdance\0[0-9a-f]{16}.{4}(?=.{12}\Z)", re.DOTALL)
_REMEDIES = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "the disk is full; free some space"),
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), "get permission to write there"),
    **dict.fromkeys((errno.ENOTDIR, errno.EEXIST), "a file stands where a folder is needed; move it"),
}


class _LockOwner(TypedDict, total=False):
    """The contents of a lock file."""

    run: str
    process: str
    machine: str
    since: str


def write_atomic(path: Path, data: bytes) -> None:
    """Replaces the file `path` with `data`: temporary file, fsync, rename, fsync of the folder."""
    temp_path = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        with explain_write_errors(path):
            with open(temp_path, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temp_path, path)
            folder_fd = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(folder_fd)
            finally:
                os.close(folder_fd)
    except BaseException:
        with suppress(OSError):
            temp_path.unlink()
        raise


def write_file(path: Path, data: bytes) -> None:
    """Writes a file atomically, after creating its folder."""
    make_folder(path.parent)
    write_atomic(path, data)


def write_private_file(path: Path, data: bytes) -> None:
    """As `write_file`, but only this user may enter the file's folder, if that is new."""
    with explain_write_errors(path.parent):
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
    write_atomic(path, data)


def seal(data: bytes) -> bytes:
    """Adds its digest to a PNG file or a page, by which `is_edited` knows it."""
    digest = hashlib.blake2b(data, digest_size=8).hexdigest().encode()
    if not data.endswith(_PNG_END):
        return data + b"<!-- dance %s -->\n" % digest
    text = b"dance\0" + digest
    chunk = len(text).to_bytes(4, "big") + b"tEXt" + text + zlib.crc32(b"tEXt" + text).to_bytes(4, "big")
    return data.removesuffix(_PNG_END) + chunk + _PNG_END


def is_edited(path: Path) -> bool:
    """Returns whether a file is there that differs from what `seal` has returned."""
    data = path.read_bytes() if path.is_file() else None
    return data is not None and seal(_SEAL.sub(b"", data)) != data


def locate_earlier(path: Path) -> Path:
    """Returns a free name for an earlier version of a file."""
    paths = (path.with_suffix(f".earlier{number}{path.suffix}") for number in itertools.count(1))
    return next(path for path in paths if not os.path.lexists(path))


def make_folder(folder: Path) -> None:
    with explain_write_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)


def clear_leftovers(folder: Path) -> None:
    """Removes temporary files that killed processes left in `folder`. No other process may write there."""
    for path in folder.glob(".*.tmp"):
        if re.fullmatch(r"\..+\.\d+\.tmp", path.name):
            path.unlink(missing_ok=True)


@contextmanager
def explain_write_errors(path: Path) -> Iterator[None]:
    """Turns an OSError within the block into a DanceError with path and remedy."""
    try:
        yield
    except OSError as error:
        remedy = _REMEDIES.get(error.errno or 0, "check the disk")
        raise DanceError(
            f"cannot write {path}: {error.strerror or error}; {remedy} or choose another path"
        ) from error


@contextmanager
def lock_folder(folder: Path, run: str, say: Callable[[str], None] = lambda _: None) -> Iterator[None]:
    """Locks `folder`, which is created if missing, for all processes of `run`, a unique run ID.

    Raises DanceError naming the other run if one has locked it. A file system without locks is reported by
    `say`, and is not an error.
    """
    new_folders = [path for path in (folder, *folder.parents) if not path.exists()]
    make_folder(folder)
    fd, owner = _open_lock_file(folder, run, say)
    try:
        if owner.get("run") != run:
            process = f"process {owner.get('process', '?')} on {owner.get('machine', '?')}"
            raise DanceError(
                f"{folder} is in use by {process}, since {owner.get('since', '?')}; choose another --out, or "
                "stop that run first"
            )
        yield
    finally:
        with suppress(OSError):  # only the last process gets the exclusive lock, and cleans up
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            (folder / _LOCK_FILE).unlink()
            for path in new_folders:
                path.rmdir()  # raises, and so ends the loop, at the first folder with files
        os.close(fd)


def _open_lock_file(folder: Path, run: str, warn: Callable[[str], None]) -> tuple[int, _LockOwner]:
    """Returns the descriptor of the folder's lock file, with a shared lock, and the run that came first."""
    owner = _LockOwner(run=run)
    while True:
        with explain_write_errors(folder):
            fd = os.open(folder / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o666)
        try:
            owner = _lock(fd, run)
        except OSError as error:
            warn(f"{folder}: no locks there ({error.strerror}); make sure that no other run writes to it")
        if os.fstat(fd).st_nlink > 0:
            return fd, owner
        os.close(fd)  # the former run has just deleted the file


def _lock(fd: int, run: str) -> _LockOwner:
    """Takes a shared lock; the first process writes a description of the run, which is returned."""
    with suppress(BlockingIOError):  # another process came first
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        owner = _LockOwner(
            run=run,
            process=str(os.getpid()),
            machine=socket.gethostname(),
            since=time.strftime("%Y-%m-%d %H:%M:%S"),
        )
        os.ftruncate(fd, 0)
        os.pwrite(fd, json.dumps(owner).encode(), 0)
    fcntl.flock(fd, fcntl.LOCK_SH)
    try:
        first_owner: _LockOwner = json.loads(os.pread(fd, _MAX_LOCK_NBYTES, 0))
    except ValueError:
        return _LockOwner()
    return first_owner


def to_json_value(value: Any) -> Any:
    """Converts a value to JSON types: arrays become lists, and NaN and infinity become None."""
    if value is None or isinstance(value, (str, bool, int)):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): to_json_value(entry) for key, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_json_value(entry) for entry in value]
    if isinstance(value, Path):
        return str(value)
    if hasattr(value, "tolist"):  # scalars and arrays of NumPy and torch
        return to_json_value(value.tolist())
    raise ValueError(f"{value!r} ({type(value).__name__}) is not a JSON value; pass numbers or texts")
