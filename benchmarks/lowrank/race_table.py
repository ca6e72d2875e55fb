"""The table of `benchmarks.lowrank.wall_time`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.findings import Findings
from benchmarks.markdown import table

UNLIMITED = 0.0
ALONE = "one rank"
_COLUMNS = ("link", "method", "rate", "steps", "final loss by seed", "speed", "MB", "most steps at bits")
_LEGEND = """\
Each run lasts {seconds:g} s. On the link of one step each method is shown at the better of two learning
rates, which it keeps on the other links; the lone rank has the best of four.
*Speed* is how many times as long one rank needs for the same final loss. It is interpolated between lone runs
of three lengths, from the mean difference to the lone run of the same seed. A link is named by the steps that
a message takes at the floor. DDP and DiLoCo are left out where one message takes half of a run.
Four ranks take as many steps as they would with a core each; a run that mostly sleeps measures that time."""
Record = Mapping[str, Any]


def find_speed(runs: Sequence[Record], lone_runs: Sequence[Record]) -> str:
    """Returns the time in which one rank reaches the loss of ``runs``, relative to their own."""
    seconds = runs[0]["seconds"]
    lone_losses = {(run["seed"], run["seconds"]): run["losses"][-1] for run in lone_runs}
    difference = fmean(run["losses"][-1] - lone_losses[run["seed"], seconds] for run in runs)
    loss = lone_losses[1, seconds] + difference
    points = sorted(
        (lone_loss, length_s / seconds) for (seed, length_s), lone_loss in lone_losses.items() if seed == 1
    )
    losses, factors = zip(*points, strict=True)
    if loss < losses[0]:
        return f"> {factors[0]:g}"
    if not loss <= losses[-1]:
        return f"< {factors[-1]:g}"
    return f"{math.exp(np.interp(loss, losses, np.log(factors))):.2f}"


def choose_best_runs(records: Sequence[Record]) -> list[Record]:
    """Returns the runs at the learning rate that is best for seed 1."""
    best = min((run for run in records if run["seed"] == 1), key=lambda run: run["losses"][-1])
    return sorted((run for run in records if run["rate"] == best["rate"]), key=lambda run: run["seed"])


def _format_row(runs: Sequence[Record], lone_runs: Sequence[Record]) -> list[str]:
    first = runs[0]
    link = "unlimited" if first["link"] == UNLIMITED else f"{first['link']:g} ({first['mbps']:.3g} Mbit/s)"
    settings = sum((Counter(run["settings"]) for run in runs), Counter())
    return [
        "" if first["method"] == ALONE else link,
        first["method"],
        f"{first['rate']:g}",
        f"{fmean(run['steps'] for run in runs):.0f}",
        ", ".join(f"{run['losses'][-1]:.3f}" for run in runs),
        find_speed(runs, lone_runs),
        f"{fmean(run['nbytes'] for run in runs) / 1e6:.1f}",
        max(settings, key=settings.__getitem__, default=""),
    ]


def format_tables(results: Findings, seconds: float) -> list[str]:
    parts = [_LEGEND.format(seconds=seconds)]
    for task in results.values("task"):
        lone_rate = results.of(task=task, method=ALONE, seed=2)[0]["rate"]
        lone_runs = results.of(task=task, method=ALONE, rate=lone_rate)
        records = results.of(task=task, seconds=seconds)
        entries = dict.fromkeys((run["link"], run["method"]) for run in records)
        groups = [
            choose_best_runs(results.of(task=task, seconds=seconds, link=link, method=method))
            for link, method in entries
        ]
        groups.sort(key=lambda runs: (runs[0]["link"], runs[0]["method"] != ALONE, runs[0]["losses"][-1]))
        parts += [f"## {task}", table(_COLUMNS, [_format_row(runs, lone_runs) for runs in groups], left=2)]
    return parts
