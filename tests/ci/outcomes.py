"""Records the latest outcome of each test, with its commit.

`pytest --measure` appends to build/outcomes.tsv, and `make durations` merges the rows of slow tests into
tests/outcomes.tsv.
"""

from __future__ import annotations

import csv
import subprocess
from collections.abc import Collection, Iterable
from datetime import datetime, timezone
from pathlib import Path
from typing import NamedTuple

import pytest

STORED = Path("tests/outcomes.tsv")
MEASURED = Path("build/outcomes.tsv")
NEVER = datetime.min.replace(tzinfo=timezone.utc)
LEFT_OUT = "left out"  # the reason with which a budget skips a test; that is no outcome


class Outcome(NamedTuple):
    """``result`` is "passed", "failed" or "skipped". Only a skip has a ``reason``."""

    test: str
    result: str
    commit: str
    time: datetime
    reason: str = ""


def read(*paths: Path) -> dict[str, Outcome]:
    """Returns the latest outcome of each node ID in those files that exist."""
    outcomes = []
    for path in filter(Path.exists, paths):
        with path.open(newline="") as file:
            rows = [row for row in csv.reader(file, delimiter="\t") if tuple(row) != Outcome._fields]
        for test, result, commit, time, reason in rows:
            outcomes.append(Outcome(test, result, commit, datetime.fromisoformat(time), reason))
    outcomes.sort(key=lambda outcome: outcome.time)
    return {outcome.test: outcome for outcome in outcomes}


def _write(path: Path, mode: str, rows: Iterable[Iterable[object]]) -> None:
    with path.open(mode, newline="") as file:
        csv.writer(file, delimiter="\t", lineterminator="\n").writerows(rows)


def merge(root: Path, node_ids: Collection[str]) -> None:
    """Stores the latest outcome of each of ``node_ids``, and drops all other rows."""
    outcomes = read(root / STORED, root / MEASURED)
    rows = sorted(outcomes[node_id] for node_id in outcomes.keys() & node_ids)
    _write(root / STORED, "w", [Outcome._fields, *rows])


def get_skip_reason(report: pytest.TestReport) -> str:
    if not isinstance(report.longrepr, tuple):
        return "expected failure"
    return report.longrepr[-1].removeprefix("Skipped: ")


def _read_commit(root: Path) -> str:
    """Returns the commit, with "-dirty" if files differ from it."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


class Recorder:
    """A plugin of `pytest --measure`. It writes each outcome at once, so that Ctrl-C loses none."""

    def __init__(self, root: Path) -> None:
        self._path = root / MEASURED
        self._path.parent.mkdir(exist_ok=True)
        self._commit = _read_commit(root)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.passed and report.when != "call":
            return
        reason = get_skip_reason(report) if report.skipped else ""
        if reason == LEFT_OUT:
            return
        now = datetime.now(timezone.utc).replace(microsecond=0)
        _write(self._path, "a", [Outcome(report.nodeid, report.outcome, self._commit, now, reason)])
