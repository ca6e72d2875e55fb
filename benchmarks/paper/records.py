"""The stored result of each run, and the curves of quality that they give."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.findings import load
from benchmarks.paper.methods import METHODS


@dataclass(frozen=True, kw_only=True)
class Record:
    """A run. Its lists have a value for each of ``steps``."""

    race: str
    method: str
    seed: int
    steps: list[int]
    distances: list[float]
    nbytes: list[float]
    """The bytes that all nodes have sent, divided by the sites."""
    times_s: list[float]
    kid: float | None
    """After the last step."""
    copies: float | None
    """The share of the last samples that copy a training image."""
    lag: float | None
    overhead_ms: float | None
    preview: str
    """Samples after the last step, as `encode_preview` returns them."""


@dataclass(frozen=True, kw_only=True)
class Point:
    distance: float
    time_s: float
    nbytes: float


class Curve:
    """The mean of some runs of a method."""

    def __init__(self, records: Sequence[Record]) -> None:
        self.distances = np.mean([record.distances for record in records], 0)
        self.times_s = np.mean([record.times_s for record in records], 0)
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


def group_runs(records: Sequence[Record], race: str) -> dict[str, list[Record]]:
    """Returns the runs of each method in ``race``, in the order of seeds."""
    runs: dict[str, list[Record]] = {method: [] for method in METHODS}
    for record in sorted(records, key=lambda record: record.seed):
        if record.race == race:
            runs[record.method].append(record)
    return {method: seeds for method, seeds in runs.items() if seeds}
