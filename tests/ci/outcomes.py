"""Records the outcome of each test with its commit: `pytest --record` appends to build/outcomes.tsv."""

from __future__ import annotations

import csv
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest

PATH = Path("build/outcomes.tsv")


class Outcome(NamedTuple):
    """``result`` is "passed", "failed" or "skipped". Only a skip has a ``reason``."""

    test: str
    result: str
    commit: str
    time: datetime
    reason: str = ""


def read(root: Path) -> dict[str, Outcome]:
    """Returns the latest outcome of each node ID that has run in this clone."""
    if not (root / PATH).exists():
        return {}
    latest = {}
    with (root / PATH).open(newline="") as file:
        for test, result, commit, time, reason in csv.reader(file, delimiter="\t"):
            latest[test] = Outcome(test, result, commit, datetime.fromisoformat(time), reason)
    return latest


def _get_skip_reason(report: pytest.TestReport) -> str:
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
    """The plugin of `pytest --record`. It writes each outcome at once, so that Ctrl-C loses none."""

    def __init__(self, root: Path) -> None:
        self._path = root / PATH
        self._path.parent.mkdir(exist_ok=True)
        self._commit = _read_commit(root)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.passed and report.when != "call":
            return
        reason = _get_skip_reason(report) if report.skipped else ""
        now = datetime.now(UTC).replace(microsecond=0)
        outcome = Outcome(report.nodeid, report.outcome, self._commit, now, reason)
        with self._path.open("a", newline="") as file:
            csv.writer(file, delimiter="\t", lineterminator="\n").writerow(outcome)
