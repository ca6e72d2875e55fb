"""Training curves over rounds, bytes and seconds: the mean of the seeds, with a band for their range."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from dance.base.charts import Curve
from dance.gan.builtin.compare.folder import Finished, by_label

# A point that costs a little more than a budget still counts for it: rounds and averages are indivisible.
_BUDGET_TOLERANCE = 0.03
# A run that has spent less than this share of a budget says nothing about it.
_MIN_BUDGET_SHARE = 0.8
_MAX_BUDGETS = 8


class Point(NamedTuple):
    x: float
    y: float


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


def extract_points(lines: Iterable[Mapping[str, Any]], metric: str, axis: Axis) -> list[Point]:
    """Returns a run's finite values of a metric, in order of x.

    Several evaluations can have the same x, since a round may cost no bytes. The last of them counts.
    """
    y_by_x: dict[float, float] = {}
    for line in lines:
        x = line.get(axis.key)
        y = line.get(metric)
        if x is not None and y is not None and math.isfinite(x) and math.isfinite(y):
            y_by_x[float(x) * axis.scale] = float(y)
    return [Point(x, y) for x, y in sorted(y_by_x.items())]


def curves_of(runs: Sequence[Finished], metric: str, axis: Axis) -> list[Curve]:
    """Returns a curve for each method that has points."""
    curves = []
    for label, method_runs in by_label(runs).items():
        points_by_seed = [extract_points(run.lines, metric, axis) for run in method_runs]
        points_by_seed = [points for points in points_by_seed if points]
        if points_by_seed:
            curves.append(_average_seeds(label, points_by_seed))
    return curves


def _average_seeds(label: str, points_by_seed: Sequence[Sequence[Point]]) -> Curve:
    """Returns the curve of one method, over the range of x that its seeds share.

    Seeds that were evaluated at different x, as with seconds, are interpolated. If they share no range, the
    curve is a single point: the mean of their last points.
    """
    start = max(points[0].x for points in points_by_seed)
    end = min(points[-1].x for points in points_by_seed)
    if start <= end:
        grid = _choose_grid(points_by_seed, start, end)
        rows = []
        for points in points_by_seed:
            xs, ys = zip(*points, strict=True)
            rows.append(np.interp(grid, xs, ys))
        values = np.array(rows)
    else:
        last_points = [points[-1] for points in points_by_seed]
        grid = [statistics.fmean(point.x for point in last_points)]
        values = np.array([[point.y] for point in last_points])
    return Curve(
        label=label,
        x=tuple(grid),
        mean=tuple(values.mean(0).tolist()),
        low=tuple(values.min(0).tolist()),
        high=tuple(values.max(0).tolist()),
    )


def _choose_grid(points_by_seed: Sequence[Sequence[Point]], start: float, end: float) -> list[float]:
    """Returns `start`, `end`, and between them the x values of the seed that has the most there."""
    densest_xs: list[float] = []
    for points in points_by_seed:
        xs = [point.x for point in points if start <= point.x <= end]
        if len(xs) > len(densest_xs):
            densest_xs = xs
    return sorted({start, end, *densest_xs})


def metric_at_budget(
    lines: Iterable[Mapping[str, Any]], metric: str, axis: Axis, budget: float
) -> float | None:
    """Returns the metric of the last evaluation that cost at most `budget`, in the unit of the axis.

    The result is None if there is no such evaluation, or if the run ended far below the budget.
    """
    points = extract_points(lines, metric, axis)
    max_cost = budget * (1 + _BUDGET_TOLERANCE)
    affordable_points = [point for point in points if 0 < point.x <= max_cost]
    if not affordable_points or points[-1].x < _MIN_BUDGET_SHARE * budget:
        return None
    return affordable_points[-1].y


def choose_budgets(runs: Sequence[Finished], axis: Axis) -> list[float]:
    """Returns budgets from the series 1, 2, 5, 10, ... that at least two methods have reached.

    They span at most two decades, because smaller values would reflect only control messages.
    """
    final_costs: dict[str, float] = {}  # by method
    first_costs = []
    for run in runs:
        costs = [point.x for point in extract_points(run.lines, "fid", axis) if point.x > 0]
        if costs:
            final_costs[run.label] = max(final_costs.get(run.label, 0.0), costs[-1])
            first_costs.append(costs[0])
    if len(final_costs) < 2:
        return []

    max_budget = sorted(final_costs.values())[-2]
    min_budget = max(min(first_costs), max_budget / 100)
    min_exponent = math.floor(math.log10(min_budget))
    max_exponent = math.ceil(math.log10(max_budget))
    budgets = []
    for exponent in range(min_exponent, max_exponent + 1):
        for digit in (1, 2, 5):
            budget = digit * 10.0**exponent
            if min_budget <= budget <= max_budget:
                budgets.append(budget)
    return budgets[-_MAX_BUDGETS:]
