"""The stored result of each run, and the curves of quality that they give."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from benchmarks.findings import load
from benchmarks.paper.methods import METHODS, TASK, TUNING_SEED

TITLES = {"mnist": "MNIST", "fashion-mnist": "Fashion-MNIST"}


@dataclass(frozen=True, kw_only=True)
class Record:
    """A run. Its lists have a value for each of ``steps``."""

    data: str
    method: str
    seed: int
    learning_rate: float
    steps: list[int]
    distances: list[float]
    nbytes: list[float]
    """The bytes that all nodes have sent, divided by the sites."""
    times_s: dict[str, list[float]] = field(default_factory=dict)
    """By the name of the link. The first link is that of the plot."""
    kid: float
    """After the last step."""
    step_cpu_s: float
    cpu_s: float
    """Of all processes, with the scoring."""
    notes: list[str]
    preview: str
    """Samples after the last step, as `encode_preview` returns them."""


@dataclass(frozen=True, kw_only=True)
class Point:
    distance: float
    time_s: float
    nbytes: float


class Curve:
    """The mean of some runs of a method over ``link``."""

    def __init__(self, records: Sequence[Record], link: str) -> None:
        self.distances = np.mean([record.distances for record in records], 0)
        self.times_s = np.mean([record.times_s[link] for record in records], 0)
        self.nbytes = np.mean([record.nbytes for record in records], 0)

    def find_best(self) -> Point:
        return self._interpolate(float(self.distances.argmin()))

    def find_first(self, distance: float) -> Point | None:
        """Returns where the curve first is at most ``distance``, or None if it never is."""
        (indices,) = np.nonzero(self.distances <= distance)
        if len(indices) == 0:
            return None
        index = int(indices[0])
        if index == 0:
            return self._interpolate(0)
        before, after = self.distances[index - 1 : index + 1]
        return self._interpolate(index - (distance - after) / (before - after))

    def _interpolate(self, index: float) -> Point:
        indices = np.arange(len(self.distances))
        return Point(
            distance=float(np.interp(index, indices, self.distances)),
            time_s=float(np.interp(index, indices, self.times_s)),
            nbytes=float(np.interp(index, indices, self.nbytes)),
        )


def read_records(path: Path) -> list[Record]:
    findings = load(path)
    return [] if findings is None else [Record(**fields) for fields in findings.records]


def list_trials(records: Sequence[Record], method: str) -> list[Record]:
    """Returns the runs that choose the learning rate of ``method``, the best one first."""
    key = (TASK.data, METHODS[method].tuned_as or method, TUNING_SEED)
    trials = [record for record in records if (record.data, record.method, record.seed) == key]
    return sorted(trials, key=lambda trial: min(trial.distances))


def group_runs(records: Sequence[Record], data: str) -> dict[str, list[Record]]:
    """Returns the runs of each method on ``data`` at its chosen learning rate, in the order of seeds."""
    runs: dict[str, list[Record]] = {}
    for method in METHODS:
        chosen_rates = [trial.learning_rate for trial in list_trials(records, method)[:1]]
        for record in sorted(records, key=lambda record: record.seed):
            if (record.data, record.method) == (data, method) and record.learning_rate in chosen_rates:
                runs.setdefault(method, []).append(record)
    return runs
