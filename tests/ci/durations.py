"""Measures how long tests take, and stores that in tests/durations.tsv.

`pytest --measure` appends to build/durations.tsv, and `make durations` merges that into the stored file.
A slow test has a row for its function. The smoke tests of a file share one row, and so do its other tests.
"""

from __future__ import annotations

import csv
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

STORED = Path("tests/durations.tsv")
MEASURED = Path("build/durations.tsv")
COLUMNS = ("test", "cases", "cpu_s", "wall_s")
SMOKE = " (smoke)"
_OUTLIER_CPU_S = 60  # so long a case says nothing about its neighbours


class Duration(NamedTuple):
    """The total time of some cases. ``cpu_s`` includes their processes, and hardly depends on the load."""

    cases: int
    cpu_s: float
    wall_s: float


_UNMEASURED = Duration(1, 2.0, 4.0)


def add(durations: Collection[Duration]) -> Duration:
    return Duration(*map(sum, zip(*durations, strict=True)))


def read(path: Path) -> dict[str, Duration]:
    """Returns the rows of a file by their test; of several rows the last counts."""
    with path.open(newline="") as file:
        rows = [row for row in csv.reader(file, delimiter="\t") if tuple(row) != COLUMNS]
    return {test: Duration(int(cases), float(cpu_s), float(wall_s)) for test, cases, cpu_s, wall_s in rows}


def _write(path: Path, mode: str, rows: Iterable[Iterable[object]]) -> None:
    with path.open(mode, newline="") as file:
        csv.writer(file, delimiter="\t", lineterminator="\n").writerows(rows)


def _format(durations: Mapping[str, Duration]) -> list[tuple[object, ...]]:
    rows = sorted(durations.items())
    return [(test, cases, f"{cpu_s:.1f}", f"{wall_s:.1f}") for test, (cases, cpu_s, wall_s) in rows]


def merge(root: Path, measured_paths: Iterable[Path]) -> None:
    """Updates the stored rows by the measured ones, and drops those of tests that no longer exist."""
    durations = read(root / STORED)
    for path in measured_paths:
        durations.update(read(path))
    existing = {test: duration for test, duration in durations.items() if _exists(root, test)}
    _write(root / STORED, "w", [COLUMNS, *_format(existing)])


def _exists(root: Path, test: str) -> bool:
    path, *names = test.removesuffix(SMOKE).split("::")
    return (root / path).exists() and (not names or f"def {names[-1]}(" in (root / path).read_text())


def estimate(function: str, durations: Mapping[str, Duration]) -> Duration:
    """Returns the time of one case of a slow test: as stored, or else the mean of its nearest neighbours."""
    path = function.partition("::")[0]
    slow_tests = [
        test for test, row in durations.items() if "::" in test and row.cpu_s < _OUTLIER_CPU_S * row.cases
    ]
    tests = [function] if function in durations else []
    for start in (f"{path}::", f"{Path(path).parent}/", ""):
        tests = tests or [test for test in slow_tests if test.startswith(start)]
    cases, cpu_s, wall_s = add([durations[test] for test in tests])
    return Duration(1, cpu_s / cases, wall_s / cases)


def _read_tree_cpu_s() -> float:
    """Returns the CPU time of this process and its descendants, also of those that have ended."""
    worker = psutil.Process()
    total_s = 0.0
    for process in (worker, *worker.children(recursive=True)):
        with suppress(psutil.Error):
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def _get_row_name(item: pytest.Item) -> str:
    is_slow = item.get_closest_marker("slow") or item.get_closest_marker("shaped")
    if is_slow:
        return item.nodeid.partition("[")[0]
    path = item.nodeid.partition("::")[0]
    return path + SMOKE if item.get_closest_marker("smoke") else path


class Stopwatch:
    """The plugin of `pytest --measure`. Workers time the tests, and the main process writes the file."""

    def __init__(self) -> None:
        self._cases: dict[str, list[Duration]] = defaultdict(list)
        self._not_passed: set[str] = set()
        self._read_cpu_s = time.process_time
        self._start_cpu_s = 0.0
        self._start_s = 0.0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Begins with the longest files, which would leave a core idle at the end."""
        if config.getoption("--budget") is not None:  # it has an order of its own
            return
        stored = read(config.rootpath / STORED)
        file_times_s: dict[Path, float] = defaultdict(float)
        for item in items:
            row = stored.get(_get_row_name(item), _UNMEASURED)
            file_times_s[item.path] += max(row.cpu_s, row.wall_s) / row.cases
        items.sort(key=lambda item: (-file_times_s[item.path], item.path))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> None:
        # Finding the descendants takes longer than most tests without any.
        self._read_cpu_s = _read_tree_cpu_s if item.get_closest_marker("processes") else time.process_time
        self._start_cpu_s = self._read_cpu_s()
        self._start_s = time.monotonic()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            cpu_s = max(0.0, self._read_cpu_s() - self._start_cpu_s)  # an orphan takes its time with it
            report.measured = (_get_row_name(item), cpu_s, time.monotonic() - self._start_s)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._not_passed:
            test, cpu_s, wall_s = report.measured
            self._cases[test].append(Duration(1, cpu_s, wall_s))

    def pytest_terminal_summary(self, config: pytest.Config) -> None:
        if hasattr(config, "workerinput"):
            return
        path = config.rootpath / MEASURED
        path.parent.mkdir(exist_ok=True)
        _write(path, "a", _format({test: add(cases) for test, cases in self._cases.items()}))


if __name__ == "__main__":
    merge(Path.cwd(), map(Path, sys.argv[1:] or [MEASURED]))
