"""The FID over bytes and over seconds: the mean of a method's seeds, with a band for their range."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np

from dance.base.charts import Curve
from dance.gan.builtin.compare.folder import Finished
from dance.gan.common.curves import Chart, draw_charts

Cost = Literal["bytes", "time"]
COSTS: dict[Cost, str] = {"bytes": "MB that a site has sent and received", "time": "seconds"}


def _list_points(run: Finished, cost: Cost) -> list[tuple[float, float]]:
    """Of several evaluations at one cost, the last counts."""
    has_clock = run.config.simulate and (run.config.links or run.config.compute)
    key, unit = ("bytes_per_node", 1e6) if cost == "bytes" else ("virtual_s" if has_clock else "wall_s", 1)
    lines = [line for line in run.lines if line.get(key) and math.isfinite(line.get("fid") or math.nan)]
    return sorted({line[key] / unit: line["fid"] for line in lines}.items())


def average_seeds(label: str, runs: Sequence[Finished], cost: Cost) -> Curve | None:
    """Returns the curve over the costs that the seeds share, or else one point, the mean of their last."""
    seeds = [np.array(points).T for run in runs if (points := _list_points(run, cost))]
    if not seeds:
        return None
    start = max(x[0] for x, _ in seeds)
    end = min(x[-1] for x, _ in seeds)
    if start <= end:
        grid = np.unique([start, end, *max((x for x, _ in seeds), key=len).clip(start, end)])
        fids = np.array([np.interp(grid, x, y) for x, y in seeds])
    else:
        grid = np.mean([x[-1:] for x, _ in seeds], 0)
        fids = np.array([y[-1:] for _, y in seeds])
    mean, low, high = tuple(fids.mean(0)), tuple(fids.min(0)), tuple(fids.max(0))
    return Curve(label=label, x=tuple(grid), mean=mean, low=low, high=high)


def measure_cost_ratio(curve: Curve, rival: Curve) -> float:
    """Returns what ``curve`` has spent when it reaches the rival's best FID, divided by what that has."""
    target, rival_cost = min(zip(rival.mean, rival.x, strict=True))
    for index, fid in enumerate(curve.mean):
        if fid <= target:
            last = max(index - 1, 0)
            return float(
                np.interp(target, [fid, curve.mean[last]], [curve.x[index], curve.x[last]]) / rival_cost
            )
    return math.inf


def draw_picture(methods: Mapping[str, Sequence[Finished]]) -> bytes:
    """Returns a PNG file with a chart for each cost."""
    charts = []
    for cost, title in COSTS.items():
        curves = [curve for label, runs in methods.items() if (curve := average_seeds(label, runs, cost))]
        charts.append(Chart(title, "FID (lower is better)", curves, is_linear=cost == "time"))
    return draw_charts(charts, list(methods))
