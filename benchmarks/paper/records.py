"""The stored result of each run, and the curves of quality that they give."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from benchmarks.findings import Findings


@dataclass(frozen=True, kw_only=True)
class Scores:
    distances: list[float]
    """Of each snapshot. The other scores are those of one."""
    distance: float
    kid: float
    copies: float
    preview: str
    """The first samples, as `encode_preview` returns them."""


@dataclass(frozen=True, kw_only=True)
class Record(Scores):
    """A run, with the fields of its `Course`."""

    race: str
    method: str
    """With its settings."""
    seed: int
    steps: int
    nbytes: int
    cpu_share: float
    times_s: list[float]


@dataclass(frozen=True)
class Curve:
    """A distance from the real images over time."""

    times_s: list[float]
    distances: list[float]

    def find_first_s(self, distance: float) -> float | None:
        """Returns when the curve first is at most ``distance``, or None if it never is."""
        index = next((index for index, value in enumerate(self.distances) if value <= distance), None)
        if index is None:
            return None
        if index == 0:
            return self.times_s[0]
        before, after = self.distances[index - 1 : index + 1]
        return float(np.interp(distance, [after, before], [self.times_s[index], self.times_s[index - 1]]))


def average_curves(records: Sequence[Record]) -> Curve:
    return Curve(records[0].times_s, np.mean([record.distances for record in records], 0).tolist())


def compute_time_share(ours: Sequence[Record], theirs: Sequence[Record]) -> float | None:
    """Returns our time to a rival's least distance, divided by its own, or None if we do not reach it."""
    rival = average_curves(theirs)
    least_distance, their_s = min(zip(rival.distances, rival.times_s, strict=True))
    our_s = average_curves(ours).find_first_s(least_distance)
    return None if our_s is None else our_s / their_s


def read_records(findings: Findings) -> list[Record]:
    return [Record(**fields) for fields in findings.records]
