"""The ledger file beside private images: the runs that have used them, and their owner's limit.

FOLDER/privacy.json, or FILE.privacy.json beside a file of arrays; docs/privacy.md has the format.
"""

from __future__ import annotations

import fcntl
import json
import math
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dance.base.files import write_atomic
from dance.base.write_text import visible
from dance.data.folder_tree import LEDGER
from dance.errors import DanceError

_VERSION = 1


@dataclass(frozen=True)
class Spent:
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
    runs: tuple[Spent, ...] = ()
    limit: tuple[float, float] | None = None


def path_of(place: str) -> str:
    """Returns where the ledger of a folder or file lies."""
    return os.path.join(place, LEDGER) if os.path.isdir(place) else f"{place}.{LEDGER}"


def read(place: str) -> Ledger | None:
    """Returns the ledger of a folder or file, None if it has none. Raises DanceError for a damaged one."""
    if not os.path.lexists(path := path_of(place)):
        return None
    try:
        found = json.loads(Path(path).read_text(encoding="utf-8"))
        if found["version"] != _VERSION:
            raise ValueError(f"version {found['version']}")
        runs, limit = tuple(_spent(**run) for run in found["runs"]), found["limit"]
        if not all(0 < run.noise < math.inf for run in runs):
            raise ValueError("a run without noise")
        return Ledger(
            place, runs, None if limit is None else (float(limit["epsilon"]), float(limit["delta"]))
        )
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DanceError(
            f"{visible(path)} cannot be read ({error}), so the budget of these images is unknown; restore it "
            "from a copy"
        ) from None


def _spent(run: Any, date: Any, epsilon: Any, delta: Any, noise: Any, files: Any = None) -> Spent:
    some = None if files is None else frozenset(map(str, files))
    return Spent(str(run), str(date), float(epsilon), float(delta), float(noise), some)


def write(ledger: Ledger) -> None:
    """Replaces the file. Raises DanceError if that is not possible."""
    limit = None if ledger.limit is None else dict(zip(("epsilon", "delta"), ledger.limit, strict=True))
    runs = [{name: value for name, value in vars(run).items() if value is not None} for run in ledger.runs]
    text = json.dumps({"version": _VERSION, "limit": limit, "runs": runs}, indent=1, default=sorted)
    path = path_of(ledger.place)
    try:
        write_atomic(Path(os.path.realpath(path)), f"{text}\n".encode())
    except DanceError as error:
        raise DanceError(
            f"{visible(path)} cannot be written ({error.__cause__}); get permission to write there"
        ) from error


@contextmanager
def locked(places: Iterable[str]) -> Iterator[None]:
    """Keeps other processes from changing these ledgers, where the file system has locks."""
    with ExitStack() as stack:
        for folder in sorted({os.path.dirname(path_of(place)) for place in places}):  # one order: no deadlock
            try:
                handle = os.open(folder, os.O_RDONLY)
            except OSError as error:
                text = f"{visible(folder)} cannot be opened ({error.strerror}); check the path"
                raise DanceError(text) from None
            stack.callback(os.close, handle)
            with suppress(OSError):
                fcntl.flock(handle, fcntl.LOCK_EX)
        yield
