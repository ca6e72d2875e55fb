"""Stores when each slow test last passed, in tests/passes.tsv.

`pytest --measure` appends to build/passes.tsv, and `make durations` merges that into the stored file.
A budget gives a part of its time to the oldest passes. The deadline of every test is the next release:
`python tests/ci/passes.py --check`, which `make freeze` runs, lists those without a pass since the last one.
"""

from __future__ import annotations

import argparse
import csv
import subprocess
import sys
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timezone
from pathlib import Path

import pytest

STORED = Path("tests/passes.tsv")
MEASURED = Path("build/passes.tsv")
NEVER = datetime.min.replace(tzinfo=timezone.utc)
_SLOW_MARKERS = ("slow", "shaped", "exhaustive")


def read(*paths: Path) -> dict[str, datetime]:
    """Returns the latest pass of each node ID in those files that exist."""
    times: dict[str, datetime] = {}
    for path in filter(Path.exists, paths):
        with path.open(newline="") as file:
            for node_id, time in csv.reader(file, delimiter="\t"):
                times[node_id] = max(datetime.fromisoformat(time), times.get(node_id, NEVER))
    return times


def _write(path: Path, mode: str, times: Mapping[str, datetime]) -> None:
    with path.open(mode, newline="") as file:
        csv.writer(file, delimiter="\t", lineterminator="\n").writerows(sorted(times.items()))


def merge(root: Path, measured_paths: Iterable[Path], node_ids: Collection[str]) -> None:
    """Keeps the latest pass of each of ``node_ids``, and drops all other rows."""
    times = read(root / STORED, *measured_paths)
    _write(root / STORED, "w", {node_id: times[node_id] for node_id in times.keys() & node_ids})


def list_overdue(root: Path, node_ids: Iterable[str]) -> list[str]:
    """Returns those whose stored or measured pass is older than the last release."""
    release = (root / ".ci" / "release").read_text().strip()
    printed = subprocess.check_output(["git", "log", "-1", "--format=%ct", release], cwd=root, text=True)
    release_time = datetime.fromtimestamp(int(printed), timezone.utc)
    times = read(root / STORED, root / MEASURED)
    return sorted(node_id for node_id in node_ids if times.get(node_id, NEVER) < release_time)


class Recorder:
    """A plugin of `pytest --measure`. A test that this machine skips counts too, as it can do no more."""

    def __init__(self, root: Path, left_out: str) -> None:
        self._path = root / MEASURED
        self._left_out = left_out
        self._not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed or (report.skipped and self._left_out in str(report.longrepr)):
            self._not_passed.add(report.nodeid)
        is_slow = any(marker in report.keywords for marker in _SLOW_MARKERS)
        if is_slow and report.when == "teardown" and report.nodeid not in self._not_passed:
            self._path.parent.mkdir(exist_ok=True)
            now = datetime.now(timezone.utc).replace(microsecond=0)
            _write(self._path, "a", {report.nodeid: now})  # at once, so that Ctrl-C loses none


def _collect_slow_tests() -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", " or ".join(_SLOW_MARKERS)]
    return [line for line in subprocess.check_output(command, text=True).splitlines() if "::" in line]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measured", nargs="*", type=Path, default=[MEASURED], help="the files to merge")
    parser.add_argument("--check", action="store_true", help="merge nothing, and fail if a test is overdue")
    options = parser.parse_args()
    node_ids = _collect_slow_tests()
    if not options.check:
        merge(Path.cwd(), options.measured, node_ids)
    overdue = list_overdue(Path.cwd(), node_ids)
    summary = f"{len(overdue)} of {len(node_ids)} slow tests have not passed since the last release"
    if options.check and overdue:
        sys.exit("\n".join([*overdue, f"{summary}; run them with `make test-overdue`"]))
    print(summary)


if __name__ == "__main__":
    main()
