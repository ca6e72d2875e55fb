"""Reads, writes and locks ledgers: the files that record the private runs on some images, and their limit.

A ledger lies at FOLDER/privacy.json, or at FILE.privacy.json beside the file (docs/train/privacy.md).
"""

from __future__ import annotations

import fcntl
import json
import math
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from dance.base.files import write_atomic
from dance.base.write_text import escape_invisible
from dance.data.common.folder_tree import LEDGER
from dance.errors import DanceError

_VERSION = 1


class Limit(NamedTuple):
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
    noise: float
    files: frozenset[str] | None = None


@dataclass(frozen=True)
class Ledger:
    """The ledger of a folder or file. limit: the epsilon and delta that each image may reach, or None."""

    place: str
    runs: tuple[RunRecord, ...] = ()
    limit: Limit | None = None


def ledger_path(place: str) -> str:
    return os.path.join(place, LEDGER) if os.path.isdir(place) else f"{place}.{LEDGER}"


def read_ledger(place: str) -> Ledger | None:
    """Returns the ledger of a folder or file, None if it has none. Raises DanceError for a damaged one."""
    path = ledger_path(place)
    if not os.path.lexists(path):
        return None
    try:
        document = json.loads(Path(path).read_text(encoding="utf-8"))
        if document["version"] != _VERSION:
            raise ValueError(f"version {document['version']}")
        runs = tuple(_parse_record(**fields) for fields in document["runs"])
        limit = document["limit"]
        if not all(0 < run.noise < math.inf for run in runs):
            raise ValueError("a run without noise")
        if limit is None:
            return Ledger(place, runs)
        return Ledger(place, runs, Limit(float(limit["epsilon"]), float(limit["delta"])))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DanceError(
            f"{escape_invisible(path)} cannot be read ({error}), so the budget of these images is unknown; "
            f"restore it from a copy"
        ) from None


def _parse_record(
    run: str, date: str, epsilon: float, delta: float, noise: float, files: Iterable[str] | None = None
) -> RunRecord:
    """Converts the fields of a run in a file. Damaged ones raise TypeError or ValueError."""
    file_names = None if files is None else frozenset(map(str, files))
    return RunRecord(str(run), str(date), float(epsilon), float(delta), float(noise), file_names)


def write_ledger(ledger: Ledger) -> None:
    """Replaces the file. Raises DanceError if that is not possible."""
    limit = None if ledger.limit is None else ledger.limit._asdict()
    runs = []
    for record in ledger.runs:
        fields = asdict(record)
        if record.files is None:
            del fields["files"]
        else:
            fields["files"] = sorted(record.files)
        runs.append(fields)
    text = json.dumps({"version": _VERSION, "limit": limit, "runs": runs}, indent=1)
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
