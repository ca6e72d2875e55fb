"""The speeds and the table of `benchmarks.lowrank.fixed_batch`."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.findings import Findings
from benchmarks.lowrank.methods import ALONE
from benchmarks.lowrank.runs import UNLIMITED
from benchmarks.markdown import table

Record = Mapping[str, Any]

CORES = "cores"  # in place of a method, in the records of cores.py
GLOBAL_BATCH = 64
_COLUMNS = (
    "link",
    "method",
    "seconds",
    "steps",
    "final loss by seed",
    "throughput",
    "speed",
    "by seed",
    "MB",
    "most steps at bits",
)
_LEGEND = """\
The reference is one rank with the look-ahead, whose step of {batch} examples takes {step_ms:.0f} ms beside a
busy core. A link is named by the lone steps that a message takes at the floor. *Throughput* is examples per
second relative to the reference. *Speed* is how many times as long the reference needs for the same final
loss; its steps are interpolated between its runs of the same seeds.

Without any message, two ranks that wait for each other have a throughput of {limit:.2f} on this machine.
Beside an idle core, one rank is {idle_gain:.2f} times as fast as beside a busy one."""


@dataclass(frozen=True)
class Speed:
    """``bound`` is "<" or ">" for a loss beyond those of the lone runs."""

    factor: float
    bound: str = ""

    def __str__(self) -> str:
        return f"{self.bound} {self.factor:.2f}".strip()


def find_lone_step_s(results: Findings, **wanted: object) -> float:
    runs = results.of(method=ALONE, global_batch=GLOBAL_BATCH, **wanted)
    return fmean(run["times_s"][-1] for run in runs) / fmean(run["steps"] for run in runs)


def find_speed(results: Findings, runs: Sequence[Record]) -> Speed:
    """Returns the time in which the reference reaches the mean loss of ``runs``, relative to their own."""
    seeds = {run["seed"] for run in runs}
    lone_runs = [run for run in results.of(method=ALONE, global_batch=GLOBAL_BATCH) if run["seed"] in seeds]
    lengths = sorted(group_seeds(lone_runs), key=_average_loss)
    losses = [_average_loss(length) for length in lengths]
    log_steps = [fmean(math.log(run["steps"]) for run in length) for length in lengths]
    loss = _average_loss(runs)
    lone_s = math.exp(np.interp(loss, losses, log_steps)) * find_lone_step_s(results)
    factor = lone_s / fmean(run["times_s"][-1] for run in runs)
    if loss < losses[0]:
        return Speed(factor, ">")
    return Speed(factor) if loss <= losses[-1] else Speed(factor, "<")


def group_seeds(records: Sequence[Record]) -> list[list[Record]]:
    """Returns the runs that differ only in their seed, by link, and with the lowest loss first."""
    groups = defaultdict(list)
    for run in records:
        if run["method"] != CORES:
            groups[run["link"], name_run(run), run["seconds"]].append(run)
    return sorted(groups.values(), key=lambda runs: (runs[0]["link"], _average_loss(runs[:1])))


def is_lone(run: Record) -> bool:
    return name_run(run).startswith(ALONE)


def name_run(run: Record) -> str:
    batch = "" if run["global_batch"] == GLOBAL_BATCH else f", batch of {run['global_batch']}"
    return f"{run['method']}{batch}"


def _average_loss(runs: Sequence[Record]) -> float:
    return fmean(run["losses"][-1] for run in runs)


def _format_row(results: Findings, runs: Sequence[Record]) -> list[str]:
    first = runs[0]
    steps = fmean(run["steps"] for run in runs)
    seconds = fmean(run["times_s"][-1] for run in runs)
    lone_s = steps * first["global_batch"] / GLOBAL_BATCH * find_lone_step_s(results)
    settings = sum((Counter(run["settings"]) for run in runs), Counter())
    link = "unlimited" if first["link"] == UNLIMITED else f"{first['link']:g} ({first['mbps']:.3g} Mbit/s)"
    return [
        "" if is_lone(first) else link,
        name_run(first),
        f"{seconds:.1f}",
        f"{steps:.0f}",
        ", ".join(f"{run['losses'][-1]:.3f}" for run in runs),
        f"{lone_s / seconds:.2f}",
        str(find_speed(results, runs)),
        ", ".join(str(find_speed(results, [run])) for run in runs) if len(runs) > 1 else "",
        f"{fmean(run['nbytes'] for run in runs) / 1e6:.1f}",
        max(settings, key=settings.__getitem__, default=""),
    ]


def format_table(results: Findings) -> list[str]:
    probes = results.of(method=CORES)
    legend = _LEGEND.format(
        batch=GLOBAL_BATCH,
        step_ms=1e3 * find_lone_step_s(results),
        limit=fmean(2 * probe["busy_s"] / probe["slower_s"] for probe in probes),
        idle_gain=fmean(probe["busy_s"] / probe["idle_s"] for probe in probes),
    )
    groups = sorted(group_seeds(results.records), key=lambda runs: not is_lone(runs[0]))
    return [legend, table(_COLUMNS, [_format_row(results, runs) for runs in groups], left=2)]
