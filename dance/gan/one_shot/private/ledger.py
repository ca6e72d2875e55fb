"""Reads, writes and locks ledgers: the files that record the private runs on some images, and their limit.

A ledger lies at FOLDER/privacy.json, or at FILE.privacy.json beside the file (csrc/spec/privacy.md).
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from dance.base.files import write_atomic
from dance.base.records import Positive, convert
from dance.base.write_text import escape_invisible
from dance.data.common.folder_tree import LEDGER
from dance.errors import DanceError


@dataclass(frozen=True)
class Limit:
    """The privacy loss that each image may reach over all runs."""

    epsilon: float
    delta: float


@dataclass(frozen=True)
class RunRecord:
    """A run in a ledger.

    run: a random name, made at the node. noise: the deviation of one message that reveals as much as all of
    the run's. files: those in the ledger's folder that the run read through links; None: all below it.
    """

    run: str
    date: str
    epsilon: float
    delta: float
    noise: Positive
    files: frozenset[str] | None = None


@dataclass(frozen=True)
class Ledger:
    """The ledger of a folder or file. limit: the epsilon and delta that each image may reach, or None."""

    place: str
    runs: tuple[RunRecord, ...] = ()
    limit: Limit | None = None


@dataclass(frozen=True)
class _Document:
    """The file of a ledger."""

    version: Literal[1]
    limit: Limit | None
    runs: tuple[RunRecord, ...]


def ledger_path(place: str) -> str:
    return os.path.join(place, LEDGER) if os.path.isdir(place) else f"{place}.{LEDGER}"


def read_ledger(place: str) -> Ledger | None:
    """Returns the ledger of a folder or file, None if it has none. Raises DanceError for a damaged one."""
    path = ledger_path(place)
    if not os.path.lexists(path):
        return None
    try:
        document = convert(json.loads(Path(path).read_text(encoding="utf-8")), _Document, strict=False)
        return Ledger(place, document.runs, document.limit)
    except (OSError, ValueError) as error:
        raise DanceError(
            f"{escape_invisible(path)} cannot be read ({error}), so the budget of these images is unknown; "
            f"restore it from a copy"
        ) from None


def write_ledger(ledger: Ledger) -> None:
    """Replaces the file. Raises DanceError if that is not possible."""
    document = asdict(_Document(1, ledger.limit, ledger.runs))
    for run in document["runs"]:
        if run["files"] is None:
            del run["files"]
    text = json.dumps(document, indent=1, default=sorted)
    path = ledger_path(ledger.place)
    try:
        write_atomic(Path(os.path.realpath(path)), f"{text}\n".encode())
    except DanceError as error:
        raise DanceError(
            f"{escape_invisible(path)} cannot be written ({error.__cause__}); get permission to write there"
        ) from error


@contextmanager
def lock_ledgers(places: Iterable[str]) -> Iterator[None]:
    """Keeps other processes from changing these ledgers, where the file system has locks."""
    folders = {os.path.dirname(ledger_path(place)) for place in places}
    with ExitStack() as stack:
        for folder in sorted(folders):  # all processes lock in one order, so they cannot deadlock
            try:
                handle = os.open(folder, os.O_RDONLY)
            except OSError as error:
                text = f"{escape_invisible(folder)} cannot be opened ({error.strerror}); check the path"
                raise DanceError(text) from None
            stack.callback(os.close, handle)
            with suppress(OSError):
                fcntl.flock(handle, fcntl.LOCK_EX)
        yield
