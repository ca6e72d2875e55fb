"""What a race shows: when each strategy is as good as DDP, and what it kept of DDP's gain."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dance.race.running import Point

_SMOOTHED = 3  # tests in a row, whose mean has to reach the target
_MARGIN = 0.01  # below DDP's accuracy at its end

COLUMNS = ("", "as accurate as DDP after", "fewer bytes", "accuracy at the end", "of DDP's gain")

Curves = Mapping[str, Sequence[Sequence[Point]]]
"""The points of every strategy, by its name and for each seed."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """A line of the table: means over the seeds.

    seconds: until the target is reached, None where a seed missed it. fewer: DDP's bytes by those of the
    strategy. gain: the share that is kept of what DDP gains over training alone, by loss at the end. spread:
    its standard deviation over the seeds, None for one.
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
    """Returns the accuracy to reach: DDP's at its end, less one point. None without DDP."""
    ends = [points[-1].accuracy for points in curves.get("DDP", ()) if points]
    return statistics.fmean(ends) - _MARGIN if ends else None


def seconds_to(points: Sequence[Point], target: float) -> float | None:
    """Returns when the mean of three tests in a row first reaches ``target``, or else the last test."""
    for last in range(_SMOOTHED, len(points) + 1):
        if statistics.fmean(each.accuracy for each in points[last - _SMOOTHED : last]) >= target:
            return points[last - 1].seconds
    return points[-1].seconds if points and points[-1].accuracy >= target else None


def outcomes(curves: Curves) -> list[Outcome]:
    """Returns a line for each strategy, the fastest first."""
    target = target_of(curves)
    losses = {
        name: statistics.fmean(points[-1].loss for points in own) for name, own in curves.items() if own
    }
    gained = losses.get("alone", 0.0) - losses.get("DDP", 0.0) if {"alone", "DDP"} <= losses.keys() else 0.0
    megabytes = {
        name: 1e-6 * statistics.fmean(points[-1].bytes_sent for points in own) for name, own in curves.items()
    }
    found = []
    for name, own in curves.items():
        reached = [None if target is None else seconds_to(points, target) for points in own]
        times = [each for each in reached if each is not None]
        ends = [points[-1] for points in own]
        found.append(
            Outcome(
                name=name,
                seconds=statistics.fmean(times) if len(times) == len(own) else None,
                end_seconds=statistics.fmean(end.seconds for end in ends),
                megabytes=megabytes[name],
                fewer=megabytes["DDP"] / megabytes[name] if megabytes[name] and "DDP" in megabytes else None,
                accuracy=statistics.fmean(end.accuracy for end in ends),
                loss=losses[name],
                gain=(losses["alone"] - losses[name]) / gained if gained > 0 else None,
                spread=statistics.stdev(end.loss for end in ends) / gained
                if len(own) > 1 and gained > 0
                else None,
            )
        )
    late = float("inf")
    return sorted(found, key=lambda each: (each.seconds or late, -each.accuracy))


def in_words(seconds: float | None) -> str:
    """Returns when a strategy reached the target."""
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
