"""Runs the tests that a change concerns most, as many as fit into a time: `pytest --budget SECONDS`."""

from __future__ import annotations

import math
import os
import random
import time
from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

import pytest

from ci import durations, outcomes
from ci.change import Priority, Relevance, has_same_sources, read_change
from ci.outcomes import LEFT_OUT
from ci.sampling import draw_turns, get_seed

_PLANNED_SHARE = 0.85  # the rest is for workers that finish early
_NATIVE_BUILD_S = 60  # the stored times of `native` tests lack the programs that a fresh clone compiles
_ROTATING_SHARE = 0.25  # of the time that the required tests leave


def choose(
    costs_s: Mapping[str, float],
    relevances: Mapping[str, Relevance],
    pass_times: Mapping[str, datetime],
    budget_s: float,
    seed: str,
) -> set[str]:
    """Returns the required tests, some of those with the oldest pass, and others by relevance.

    Among equals the oldest pass comes first, and every function gets one case before any gets a second.
    The seed decides the rest.
    """
    turns = draw_turns(costs_s, seed)
    node_ids = sorted(costs_s)
    random.Random(seed).shuffle(node_ids)
    node_ids.sort(key=lambda node_id: (pass_times.get(node_id, outcomes.NEVER), turns[node_id]))
    chosen = {node_id for node_id in node_ids if relevances[node_id].priority == Priority.REQUIRED}

    def fill(queue: list[str], share: float) -> None:
        left_s = share * (budget_s - sum(costs_s[node_id] for node_id in chosen))
        for node_id in queue:
            if node_id not in chosen and costs_s[node_id] <= left_s:
                chosen.add(node_id)
                left_s -= costs_s[node_id]

    fill(node_ids, _ROTATING_SHARE)
    fill(sorted(node_ids, key=relevances.__getitem__), 1.0)
    return chosen


class Budget:
    """The plugin. Tests may be slower than estimated, so only required ones start after the end."""

    def __init__(self, root: Path, budget_s: int) -> None:
        self._root = root
        self._budget_s = budget_s
        self._end_s = math.inf
        self._change = read_change(root)
        self._chosen: set[str] = set()
        self._required: set[str] = set()

    def pytest_report_header(self) -> str:
        return f"budget: {self._budget_s} s, DANCE_CI_BASE={self._change.base}"

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        costs_s = self._estimate_costs([item.nodeid for item in items])
        for item in items:
            if item.get_closest_marker("native") and self._budget_s < _NATIVE_BUILD_S:
                costs_s[item.nodeid] += _NATIVE_BUILD_S
        stored = outcomes.read(self._root / outcomes.STORED)
        relevances = {node_id: self._find_relevance(node_id, stored.get(node_id)) for node_id in costs_s}
        self._required = {node_id for node_id in costs_s if relevances[node_id].priority == Priority.REQUIRED}
        pass_times = {test: outcome.time for test, outcome in stored.items() if outcome.result == "passed"}
        self._chosen = choose(costs_s, relevances, pass_times, _PLANNED_SHARE * self._budget_s, get_seed())
        # A worker takes a whole file. The most relevant files begin first, and of those the longest.
        file_relevances = {item.path: Relevance(Priority.OTHER) for item in items}
        file_costs_s: Counter[Path] = Counter()
        for item in items:
            if item.nodeid in self._chosen:
                file_relevances[item.path] = min(file_relevances[item.path], relevances[item.nodeid])
                file_costs_s[item.path] += costs_s[item.nodeid]
        items.sort(key=lambda item: (file_relevances[item.path], -file_costs_s[item.path]))

    def _find_relevance(self, node_id: str, outcome: outcomes.Outcome | None) -> Relevance:
        """A test is no longer required once it has passed on the present sources."""
        relevance = self._change.find_relevance(node_id)
        if relevance.priority != Priority.REQUIRED or outcome is None or outcome.result != "passed":
            return relevance
        return (
            Relevance(Priority.OTHER) if has_same_sources(self._root, node_id, outcome.commit) else relevance
        )

    def pytest_collection_finish(self) -> None:
        self._end_s = time.monotonic() + self._budget_s

    def _estimate_costs(self, node_ids: list[str]) -> dict[str, float]:
        """Returns the seconds by which each test lengthens the run: it takes either cores or a worker."""
        stored = durations.read(self._root / durations.STORED)
        num_cores = len(os.sched_getaffinity(0))
        num_workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
        costs_s = {}
        for node_id in node_ids:
            duration = durations.estimate(node_id.partition("[")[0], stored)
            costs_s[node_id] = max(duration.cpu_s / num_cores, duration.wall_s / num_workers)
            if duration.wall_s > self._budget_s:  # no other worker can shorten it
                costs_s[node_id] = duration.wall_s
        return costs_s

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if item.nodeid in self._required:
            return
        if item.nodeid not in self._chosen or time.monotonic() > self._end_s:
            pytest.skip(LEFT_OUT)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        if report.skipped and outcomes.get_skip_reason(report) == LEFT_OUT:
            return LEFT_OUT, "-", LEFT_OUT.upper()
        return None

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        node_ids = sorted(report.nodeid for report in terminalreporter.stats.get(LEFT_OUT, []))
        if not node_ids:
            return
        terminalreporter.section(f"left out, to fit into {self._budget_s} s")
        for path, count in Counter(node_id.partition("::")[0] for node_id in node_ids).items():
            terminalreporter.line(f"{count:4} of {path}")
        terminalreporter.line(
            "`pytest FILE` runs all tests of a file, and `make test-slow` those of all files."
        )
