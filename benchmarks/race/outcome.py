"""The results of a race: a table, and the curves in the terminal and as SVG."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from matplotlib.axes import Axes

from benchmarks.race.running import Point
from dance.base.charts import Curve, plot_curves, render_svg
from dance.base.write_text import escape_invisible

_SMOOTHED = 3  # consecutive evaluations whose mean must reach the target
_MARGIN = 0.01  # the target is this far below DDP's final accuracy

COLUMNS = ("", "as accurate as DDP after", "fewer bytes", "accuracy at the end", "of DDP's gain")

Curves = Mapping[str, Sequence[Sequence[Point]]]
"""The points of every strategy, by its name and for each seed."""
_BLOCKS = " ▁▂▃▄▅▆▇█"
Range = tuple[float, float]  # least and greatest


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """A row of the result table: means over the seeds.

    seconds: time to the target, None if a seed missed it. fewer: DDP's bytes divided by the strategy's. gain:
    its share of DDP's improvement in final loss over training alone. spread: the standard deviation of that
    share over the seeds, None for one seed.
    """

    name: str
    seconds: float | None
    end_seconds: float
    megabytes: float
    fewer: float | None
    accuracy: float
    loss: float
    gain: float | None
    spread: float | None = None


def target_of(curves: Curves) -> float | None:
    """Returns the target: DDP's final accuracy minus one percentage point. None without DDP."""
    ends = [points[-1].accuracy for points in curves.get("DDP", ()) if points]
    return fmean(ends) - _MARGIN if ends else None


def seconds_to(points: Sequence[Point], target: float) -> float | None:
    """Returns when the mean of three consecutive evaluations, or else the last one, reaches ``target``."""
    for last in range(_SMOOTHED, len(points) + 1):
        if fmean(each.accuracy for each in points[last - _SMOOTHED : last]) >= target:
            return points[last - 1].seconds
    return points[-1].seconds if points and points[-1].accuracy >= target else None


def outcomes(curves: Curves) -> list[Outcome]:
    """Returns a line for each strategy, the fastest first."""
    target = target_of(curves)
    losses = {name: fmean(points[-1].loss for points in own) for name, own in curves.items() if own}
    gained = losses.get("alone", 0.0) - losses.get("DDP", 0.0) if {"alone", "DDP"} <= losses.keys() else 0.0
    megabytes = {name: 1e-6 * fmean(points[-1].bytes_sent for points in own) for name, own in curves.items()}
    found = []
    for name, own in curves.items():
        reached = [None if target is None else seconds_to(points, target) for points in own]
        times = [each for each in reached if each is not None]
        ends = [points[-1] for points in own]
        found.append(
            Outcome(
                name=name,
                seconds=fmean(times) if len(times) == len(own) else None,
                end_seconds=fmean(end.seconds for end in ends),
                megabytes=megabytes[name],
                fewer=megabytes["DDP"] / megabytes[name] if megabytes[name] and "DDP" in megabytes else None,
                accuracy=fmean(end.accuracy for end in ends),
                loss=losses[name],
                gain=(losses["alone"] - losses[name]) / gained if gained > 0 else None,
                spread=stdev(end.loss for end in ends) / gained if len(own) > 1 and gained > 0 else None,
            )
        )
    return sorted(found, key=lambda each: (each.seconds or math.inf, -each.accuracy))


def in_words(seconds: float | None) -> str:
    return "never" if seconds is None else f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"


def cells(outcome: Outcome) -> list[str]:
    """Returns the line of the table, whose columns are `COLUMNS`."""
    has_gain = outcome.gain is not None and not math.isnan(outcome.gain)
    spread = "" if outcome.spread is None else f" ± {100 * outcome.spread:.0f}"
    return [
        outcome.name,
        in_words(outcome.seconds),
        "" if outcome.fewer is None else f"{outcome.fewer:,.0f} x",
        "diverged" if math.isnan(outcome.loss) else f"{outcome.accuracy:.1%}",
        f"{outcome.gain:.0%}{spread}" if has_gain else "",
    ]


def last_line(found: Sequence[Outcome]) -> str:
    """Returns the result in one sentence."""
    by_name = {each.name: each for each in found}
    ddp, first = by_name.get("DDP"), found[0]
    if ddp is None:
        return "no target: it is DDP's accuracy less one point, so DDP has to take part"
    if ddp.seconds is None or first.seconds is None:
        return "DDP itself does not stay at its accuracy at the end: take more steps"
    if first is ddp:
        return f"DDP is the fastest on this link: {in_words(ddp.seconds)}"
    fewer = f" with 1/{ddp.megabytes / first.megabytes:.0f} of its bytes" if first.megabytes else ""
    times = ddp.seconds / first.seconds
    when = f"{in_words(first.seconds)}, not {in_words(ddp.seconds)}"
    return f"{first.name} is as accurate as DDP {times:.1f} times sooner ({when}){fewer}"


def strip(points: Sequence[Point], seconds: Range, accuracy: Range, width: int) -> str:
    """Returns a sparkline of ``width`` characters: accuracy over the logarithm of time."""
    first, last = map(math.log, seconds)
    text = ""
    for column in range(width):
        until = math.exp(first + (last - first) * (column + 1) / width)
        past = [point.accuracy for point in points if point.seconds <= until * 1.0001]
        if not past or points[-1].seconds < math.exp(first + (last - first) * column / width):
            text += " "
            continue
        height = (past[-1] - accuracy[0]) / (accuracy[1] - accuracy[0])
        text += _BLOCKS[max(1, min(8, round(8 * height)))]
    return text


def svg_of(curves: Curves, title: str) -> str:
    """Returns a chart of the test error over seconds, with the names of the strategies beside it."""
    drawn = [_curve(name, own) for name, own in curves.items() if own and own[0]]
    labels = [curve.label for curve in drawn]

    def plot(axes: Axes) -> None:
        plot_curves(drawn, labels, "seconds (modelled)", "test error, %", axes)
        axes.figure.suptitle(escape_invisible(title), x=0.01, ha="left", fontsize=10)
        names = map(escape_invisible, labels)
        axes.legend(axes.lines, names, loc="upper left", bbox_to_anchor=(1, 1), frameon=False)

    return render_svg(plot, 9, max(4.5, 1 + len(drawn) / 4)).decode()


def _curve(name: str, own: Sequence[Sequence[Point]]) -> Curve:
    """Returns the mean over seeds at each test; the clock is the same for all of them, up to packet sizes."""
    rows = [*zip(*own, strict=True)]
    wrong = [[100 * (1 - point.accuracy) for point in row] for row in rows]
    # A moving average, as one evaluation on a few hundred images is noisy.
    near = [wrong[max(0, k - 1) : k + 2] for k in range(len(wrong))]
    values = [[max(0.1, fmean(each)) for each in zip(*some, strict=True)] for some in near]
    return Curve(
        label=name,
        x=tuple(row[0].seconds for row in rows),
        mean=tuple(fmean(each) for each in values),
        low=tuple(map(min, values)),
        high=tuple(map(max, values)),
    )
