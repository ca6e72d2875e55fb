"""Changes of files that happen wholly or not at all, and never replace a file unasked.

A command writes its results into hidden *work folders* beside their places, so that a rename puts each there
on any file system. The last rename decides: until then, an error or a signal undoes the others. The lock file
lists the work folders, and the first of these has the plan, so the next command can undo a killed one.

Renames are undone by a plan, because an exchange of folders fails for mount points, for "." and on NFS. So a
kill between two renames leaves a mixed state until the next command.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import re
import secrets
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from os.path import lexists
from pathlib import Path
from typing import NamedTuple

from dance.base.files import explain_write_errors, locate_earlier, write_atomic
from dance.base.interrupts import defer_interrupt
from dance.base.launch import STOP_SIGNALS, set_signal_handlers
from dance.base.transcript import say
from dance.errors import DanceError

LOCK = ".dance-lock"
_WORK = r"\.dance-[0-9a-f]{8}"
_NEW = "new"
_PLAN = "plan"


class _Step(NamedTuple):
    work: int  # the number of the work folder beside the file
    name: str  # empty for all that the work folder has
    adds: bool
    removes: bool


class Change:
    """The steps of `change_files`. They happen in the order of the calls, of which the last adds a file."""

    def __init__(self, lock: Path, fd: int, stack: ExitStack) -> None:
        self._lock = lock
        self._fd = fd
        self._stack = stack
        self._works: dict[Path, int] = {}
        self._work_name = f".dance-{secrets.token_hex(4)}"
        self._steps: list[_Step] = []

    def add(self, path: Path, *, replaces: bool = False, is_private: bool = False) -> Path:
        """Returns where to write ``path``. Only this user may enter a new folder that ``is_private``."""
        if not replaces:
            _check_free(path)
        self._stack.enter_context(_make_folders(path.parent, 0o700 if is_private else 0o777))
        return self._plan(path.parent, path.name, adds=True, removes=replaces)

    def add_folder(self, path: Path) -> Path:
        """As `add`, but an empty folder is filled: it may be a mount point, a link, or somebody's own."""
        if not path.is_dir():
            return self.add(path)
        if set(os.listdir(path)) - {LOCK}:
            raise DanceError(f"{path} has files in it; choose another --out, or empty it first")
        return self._plan(path, "", adds=True, removes=False)

    def keep(self, path: Path, private_folder: Path) -> Path:
        """Adds a copy of a file that a user may have edited, and returns its path."""
        copy_path = locate_earlier(private_folder / path.name)
        shutil.copyfile(path, self.add(copy_path, is_private=True))
        return copy_path

    def remove(self, path: Path) -> None:
        self._plan(path.parent, path.name, adds=False, removes=True)

    def _plan(self, folder: Path, name: str, *, adds: bool, removes: bool) -> Path:
        work = folder.resolve() / self._work_name
        if work not in self._works:
            with explain_write_errors(folder / name):
                entry = os.fsencode(os.path.relpath(work, self._lock.parent)) + b"\0"
                while entry:
                    entry = entry[os.write(self._fd, entry) :]
                work.mkdir(0o700)
                (work / _NEW).mkdir()
            self._works[work] = len(self._works)
        self._steps.append(_Step(self._works[work], name, adds, removes))
        return work / _NEW / name

    def commit(self) -> None:
        works = list(self._works)
        steps = [part for step in self._steps for part in _expand(works, step)]
        if not steps:
            return
        write_atomic(works[0] / _PLAN, json.dumps(steps).encode())
        for number, step in enumerate(steps):
            work = works[step.work]
            path = work.parent / step.name
            with explain_write_errors(path):
                if not step.removes:
                    _check_free(path)
                elif step is not steps[-1] and lexists(path):
                    _take_out(path, works[0] / str(number), work / str(number))
                if step.adds:
                    os.replace(work / _NEW / step.name, path)


@contextmanager
def change_files(output: Path) -> Iterator[Change]:
    """Locks a command's main output, and makes the block's changes at its end.

    Raises DanceError if another command has the lock, or a file cannot be written.
    """
    with ExitStack() as stack:
        # By default these signals would end the process without any cleanup.
        deadly_signals = [number for number in STOP_SIGNALS if signal.getsignal(number) is signal.SIG_DFL]
        handlers = dict.fromkeys(map(int, deadly_signals), lambda number, _: sys.exit(128 + number))
        stack.callback(set_signal_handlers, set_signal_handlers(handlers))
        stack.enter_context(explain_write_errors(output))
        lock = locate_lock(output)
        stack.enter_context(_make_folders(lock.parent, 0o777))
        fd = _acquire(lock, output)
        stack.callback(os.close, fd)
        try:
            _settle(lock, fd)
            change = Change(lock, fd, stack)
            yield change
            change.commit()
        except DanceError as error:
            error.args = (re.sub(f"/{_WORK}/{_NEW}", "", str(error)),)  # users know only the final paths
            raise
        finally:
            with ExitStack() as deferrals:
                for number in STOP_SIGNALS:
                    deferrals.enter_context(defer_interrupt(number))
                _settle(lock, fd)
                lock.unlink()


def locate_lock(output: Path) -> Path:
    """Returns a file that exists only while a command changes ``output``, or after it was killed.

    It lies within a folder that exists, whose parent may be read-only.
    """
    path = output.resolve() if os.path.isdir(output) else output.parent.resolve() / output.name
    outer_lock = path.parent / f".{path.name}{LOCK}"
    return path / LOCK if os.path.isdir(path) and not lexists(outer_lock) else outer_lock


def _acquire(lock: Path, output: Path) -> int:
    while True:
        fd = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o666)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise DanceError(f"{output} is in use by another command; wait for its end") from None
        except OSError as error:
            say(f"{output}: no locks there ({error.strerror}); make sure that no other command writes to it")
        if os.fstat(fd).st_nlink > 0:
            return fd
        os.close(fd)  # the former command has just deleted the file


@contextmanager
def _make_folders(folder: Path, mode: int) -> Iterator[None]:
    """Removes those again that stay empty."""
    new_folders = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        with explain_write_errors(folder):
            folder.mkdir(mode, parents=True, exist_ok=True)
        yield
    finally:
        for path in new_folders:
            with suppress(OSError):
                path.rmdir()


def _check_free(path: Path) -> None:
    if lexists(path):
        raise DanceError(f"{path} exists; choose another --out, or remove it first")


def _expand(works: Sequence[Path], step: _Step) -> list[_Step]:
    """Subfolders come first, and numbered files before a README, so descriptions follow their content."""
    if step.name:
        return [step]
    paths = sorted((works[step.work] / _NEW).iterdir(), key=lambda path: (path.is_file(), path.name))
    return [step._replace(name=path.name) for path in paths]


def _take_out(path: Path, far_path: Path, near_path: Path) -> None:
    """Prefers the first work folder, so that a kill leaves no removed file hidden among the others."""
    try:
        os.rename(path, far_path)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        os.rename(path, near_path)


def _settle(lock: Path, fd: int) -> None:
    """Undoes an unfinished change, and deletes its work folders. It may itself be stopped, and repeated."""
    entries = os.pread(fd, os.fstat(fd).st_size, 0).split(b"\0")[:-1]
    paths = [lock.parent / os.fsdecode(entry) for entry in entries]
    works = [path for path in paths if re.fullmatch(_WORK, path.name)]
    if works and (plan := works[0] / _PLAN).exists():
        steps = [_Step(*step) for step in json.loads(plan.read_bytes())]
        if lexists(works[steps[-1].work] / _NEW / steps[-1].name):
            _undo(works, steps, plan.stat().st_mtime_ns)
        plan.unlink()
    for work in filter(lexists, works):
        shutil.rmtree(work)
    os.ftruncate(fd, 0)


def _undo(works: Sequence[Path], steps: Sequence[_Step], planned_ns: int) -> None:
    for number, step in reversed(list(enumerate(steps))):
        work = works[step.work]
        path, new_path = work.parent / step.name, work / _NEW / step.name
        old_path = next(filter(lexists, (works[0] / str(number), work / str(number))), None)
        is_added = step.adds and new_path.parent.is_dir() and not lexists(new_path) and lexists(path)
        if is_added and all(each.lstat().st_mtime_ns <= planned_ns for each in (path, *path.rglob("*"))):
            os.rename(path, new_path)
        if (is_added or old_path) and lexists(path):
            raise DanceError(
                f"{os.path.abspath(path)} has changed since a command was stopped halfway; move it away, and "
                "repeat the command"
            )
        if old_path:
            os.rename(old_path, path)
