"""The gate of a release: `python -m tests.ci.gate`, which `make freeze` runs, fails while a test is overdue.

A test is *overdue* unless its latest outcome is newer than the last release, and is either a pass or a skip
that skips.toml allows.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from . import outcomes

ALLOWED_SKIPS = tomllib.loads(Path(__file__).with_name("skips.toml").read_text())["skip"]


def _is_accepted(outcome: outcomes.Outcome) -> bool:
    if outcome.result != "skipped":
        return outcome.result == "passed"
    skips = [skip for skip in ALLOWED_SKIPS if outcome.test.startswith(tuple(skip["tests"]))]
    return any(outcome.reason.startswith(skip["reason"]) for skip in skips)


def _read_release_time(root: Path) -> datetime:
    release = (root / ".ci" / "release").read_text().strip()
    printed = subprocess.check_output(["git", "log", "-1", "--format=%ct", release], cwd=root, text=True)
    return datetime.fromtimestamp(int(printed), UTC)


def find_overdue(root: Path, node_ids: Iterable[str]) -> dict[str, str]:
    """Returns the overdue ones of these tests, each with the cause."""
    release_time = _read_release_time(root)
    latest = outcomes.read(root)
    causes = {}
    for node_id in node_ids:
        outcome = latest.get(node_id)
        if outcome is None or outcome.time < release_time:
            causes[node_id] = "has not run since the last release"
        elif not _is_accepted(outcome):
            causes[node_id] = f"{outcome.result} at {outcome.commit} {outcome.reason}".rstrip()
    return causes


class _Inventory:
    """A plugin that lists the tests. A file that skips as a whole counts as one test, which never runs."""

    def __init__(self) -> None:
        self.tests: list[str] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self.tests.append(report.nodeid)

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.tests.append(item.nodeid)


def main() -> None:
    inventory = _Inventory()
    status = pytest.main(["--collect-only", "-qq"], plugins=[inventory])
    if status != pytest.ExitCode.OK:
        sys.exit(status)
    overdue = find_overdue(Path.cwd(), inventory.tests)
    for node_id, cause in sorted(overdue.items()):
        print(f"{node_id}: {cause}")
    print(f"{len(overdue)} of {len(inventory.tests)} tests are overdue")
    if overdue:
        sys.exit("run them with `make test-overdue`; only those in tests/ci/skips.toml may skip")


if __name__ == "__main__":
    main()
