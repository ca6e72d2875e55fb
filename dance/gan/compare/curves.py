"""Curves over rounds, bytes and seconds: the mean over seeds with a band from minimum to maximum."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from dance.base.charts import Curve
from dance.gan.compare.folder import Finished, by_label

# A point that costs a little more than a mark still counts for it: rounds and averages are indivisible.
TOLERANCE = 0.03


@dataclass(frozen=True, kw_only=True)
class Axis:
    """The x axis of a curve; `scale` turns the value in metrics.jsonl into the unit of `title`."""

    key: str
    title: str
    short: str
    scale: float = 1.0


ROUNDS = Axis(key="round", title="rounds", short="rounds")
MEGABYTES = Axis(key="bytes_per_node", title="MB per D-Node, sent and received", short="bytes", scale=1e-6)
VIRTUAL = Axis(key="virtual_s", title="seconds on the links (virtual clock)", short="seconds")
WALL = Axis(key="wall_s", title="seconds of training on this machine", short="seconds")


def points(lines: Iterable[Mapping[str, Any]], metric: str, axis: Axis) -> list[tuple[float, float]]:
    """Returns (x, y) of evaluations in order of x; of equal x the last, since a round may cost no byte."""
    found: dict[float, float] = {}
    for line in lines:
        x, y = line.get(axis.key), line.get(metric)
        if x is not None and y is not None and math.isfinite(x) and math.isfinite(y):
            found[float(x) * axis.scale] = float(y)
    return sorted(found.items())


def curves_of(runs: Sequence[Finished], metric: str, axis: Axis) -> list[Curve]:
    """Returns a curve for each label that has points, over the x range that its seeds share.

    Seeds that were evaluated at different x, as with seconds, are interpolated. If they share no range, the
    curve is a single point: the mean of their last points.
    """
    curves = []
    for label, own in by_label(runs).items():
        series = [found for found in (points(run.lines, metric, axis) for run in own) if found]
        if not series:
            continue
        first, last = max(s[0][0] for s in series), min(s[-1][0] for s in series)
        if first <= last:
            most = max(series, key=lambda s: sum(first <= x <= last for x, _ in s))
            # Add the ends of the range, which need not be points of that seed.
            grid = sorted({first, last, *(x for x, _ in most if first <= x <= last)})
            values = np.array([np.interp(grid, [x for x, _ in s], [y for _, y in s]) for s in series])
        else:
            grid = [statistics.fmean(s[-1][0] for s in series)]
            values = np.array([[s[-1][1]] for s in series])
        curves.append(
            Curve(
                label=label,
                x=tuple(grid),
                mean=tuple(values.mean(0).tolist()),
                low=tuple(values.min(0).tolist()),
                high=tuple(values.max(0).tolist()),
                seeds=len(series),
            )
        )
    return curves


def at_most(lines: Iterable[Mapping[str, Any]], metric: str, axis: Axis, limit: float) -> float | None:
    """Returns the metric of the last evaluation that cost at most `limit` (in the axis' unit, and 3 % more).

    None before the first, or where the run ended far from there: at less than 0.8 of the limit.
    """
    found = points(lines, metric, axis)
    within = [y for x, y in found if 0 < x <= limit * (1 + TOLERANCE)]
    return within[-1] if within and found[-1][0] >= 0.8 * limit else None


def marks_of(runs: Sequence[Finished], axis: Axis, most: int = 8) -> list[float]:
    """Returns round numbers (1, 2, 5, 10, ...) that at least two methods have reached, two decades at most.

    Smaller values would reflect only control messages.
    """
    ends: dict[str, float] = {}
    begins: list[float] = []
    for run in runs:
        found = [x for x, _ in points(run.lines, "fid", axis) if x > 0]
        if found:
            ends[run.label] = max(ends.get(run.label, 0.0), found[-1])
            begins.append(found[0])
    if len(ends) < 2:
        return []
    upper = sorted(ends.values())[-2]
    lower = max(min(begins), upper / 100)
    marks: list[float] = []
    for exponent in range(math.floor(math.log10(lower)), math.ceil(math.log10(upper)) + 1):
        marks += [m * 10.0**exponent for m in (1, 2, 5) if lower <= m * 10.0**exponent <= upper]
    return marks[-most:]
