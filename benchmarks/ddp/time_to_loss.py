"""The wall time until each codec reaches the final loss of float32, under DDP on two ranks over shaped links.

    python -m benchmarks.ddp.time_to_loss    as root, on an idle machine: 2 minutes, and 16 for the whole runs

It needs what `benchmarks.ddp.losses` needs, and takes each method's best learning rate from its results. The
target of a seed is float32's loss after the task's steps. A *whole run* trains to that target on the first
link; its steps depend on neither link nor load. A *pace* is the median time of a step on a link. Times are
steps times pace. Whole runs keep their own clock too, as a check on an idle machine.

Measures the paces anew, adds the whole runs that benchmarks/results/ddp_time.json lacks, and writes the
tables beside it.
"""

from __future__ import annotations

import math
import os
import statistics
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.ddp import losses
from benchmarks.ddp.tasks import TASKS
from benchmarks.ddp.training import FLOAT32, INT4, INT8, RACERS, SEEDS, Run
from benchmarks.findings import RESULTS, Findings, findings, heading, load, save, say
from benchmarks.markdown import table, write_page
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, bed_of, trial

MODULE = "benchmarks.ddp.time_to_loss"
_STEPS_PER_LOSS = 20
_UNTIMED_STEPS = 3  # DDP rebuilds its buckets, and first calls are slow
_PACE_STEPS = 20
_PATIENCE = 2  # times the steps of float32
_TIMEOUT_S = 300  # for each run

Record = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured; the defaults are those of the published tables."""

    links: tuple[str, ...] = ("20mbit", "1gbit")
    """Rates, or loopback."""
    out: Path = RESULTS / "ddp_time.json"
    """Where the JSON and its tables go."""


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank: tells a record for each entry."""
    for entry in work["runs"]:
        run = Run(TASKS[entry["task"]], entry["method"], entry["rate"], entry["seed"])
        measured = _time_steps(run) if entry["kind"] == "pace" else _train_to_target(run, entry)
        parent.tell({**entry, **measured, "bits": run.count_bits(), "load": round(os.getloadavg()[0], 1)})


def _time_steps(run: Run) -> Record:
    run.train(_UNTIMED_STEPS)
    start_cpu_s = time.process_time()
    run.train(_PACE_STEPS)
    cpu_s = (time.process_time() - start_cpu_s) / _PACE_STEPS
    return {"step_s": [round(seconds, 5) for seconds in run.step_times_s[_UNTIMED_STEPS:]], "cpu_s": cpu_s}


def _train_to_target(run: Run, entry: Record) -> Record:
    curve: dict[str, list[float]] = {"steps": [], "seconds": [], "losses": []}
    loss = math.inf
    while loss > entry["target"] and run.steps < _PATIENCE * TASKS[entry["task"]].steps:
        run.train(_STEPS_PER_LOSS)
        loss = run.evaluate()
        curve["steps"].append(run.steps)
        curve["seconds"].append(round(sum(run.step_times_s), 4))
        curve["losses"].append(loss)
    return curve


def find_crossing(run: Record, unit: str) -> float:
    """Returns the "steps" or "seconds" until the target, between the last two losses; infinity if missed."""
    before, after = run["losses"][-2:]
    if not after <= run["target"]:
        return math.inf
    start, end = run[unit][-2:]
    return float(start + (end - start) * (before - run["target"]) / (before - after))


def _list_whole_runs(found: Findings, task: str, method: str) -> list[dict[str, Any]]:
    return sorted(found.of(kind="whole", task=task, method=method), key=lambda run: run["seed"])


def list_times(found: Findings, link: str, task: str, method: str) -> list[float]:
    """Returns the seconds to the target, by seed."""
    (pace,) = found.of(kind="pace", link=link, task=task, method=method)
    pace_s = statistics.median(pace["step_s"])
    return [pace_s * find_crossing(run, "steps") for run in _list_whole_runs(found, task, method)]


def _list_entries(found: Findings, link: str, *, with_whole_runs: bool) -> list[dict[str, Any]]:
    """Returns all paces of a link, and then the missing whole runs."""
    tuning = load(losses.PATH)
    assert tuning is not None
    paces = []
    whole_runs = []
    for task, method in product(TASKS, RACERS):
        entry = {
            "link": link,
            "task": task,
            "method": method,
            "rate": losses.find_best_rate(tuning, task, method),
        }
        paces.append({"kind": "pace", **entry, "seed": SEEDS[0]})
        exact_rate = losses.find_best_rate(tuning, task, FLOAT32)
        for seed in SEEDS:
            (exact,) = tuning.of(task=task, method=FLOAT32, rate=exact_rate, seed=seed)
            if with_whole_runs and not found.of(kind="whole", task=task, method=method, seed=seed):
                whole_runs.append({"kind": "whole", **entry, "seed": seed, "target": exact["loss"]})
    return paces + whole_runs


def _format_race(found: Findings, link: str, task: str) -> str:
    rows = []
    for method in RACERS:
        times_s = list_times(found, link, task, method)
        (pace,) = found.of(kind="pace", link=link, task=task, method=method)
        step_s = statistics.median(pace["step_s"])
        row = [method, f"{1e3 * step_s:.1f}", f"{1e3 * pace['cpu_s']:.1f}", f"{statistics.mean(times_s):.2f}"]
        for rival in (INT8, INT4):
            rival_times_s = list_times(found, link, task, rival)
            worst = min(theirs / ours for theirs, ours in zip(rival_times_s, times_s, strict=True))
            row.append(f"{sum(rival_times_s) / sum(times_s):.2f} ({worst:.2f})")
        rows.append(row)
    load = max(pace["load"] for pace in found.of(kind="pace", link=link, task=task))
    columns = ["method", "ms a step", "of a rank's CPU", "seconds", "over int8", "over int4"]
    return f"## {task}, {link}\n\nThe machine's load was at most {load:g}.\n\n" + table(columns, rows, left=1)


def _format_whole_runs(found: Findings) -> str:
    rows = []
    for task, method in product(TASKS, RACERS):
        runs = _list_whole_runs(found, task, method)
        bits = statistics.mean(run["bits"] for run in runs)
        steps = [f"{find_crossing(run, 'steps'):.0f}" for run in runs]
        clocks = [f"{find_crossing(run, 'seconds'):.1f} ({run['load']:.0f})" for run in runs]
        rows.append([task, method, runs[0]["link"], f"{bits:.2f}", ", ".join(steps), ", ".join(clocks)])
    columns = ["task", "method", "link", "bits", "steps by seed", "seconds by seed (load)"]
    return "## Whole runs\n\n" + table(columns, rows, left=3)


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    with findings(MODULE, config.out, resume=True) as found:
        for link in config.links:
            found.records = [run for run in found.records if (run["kind"], run["link"]) != ("pace", link)]
            runs = _list_entries(found, link, with_whole_runs=link == config.links[0])
            timeout_s = _TIMEOUT_S * len(runs)
            with bed_of(link, 2) as bed, trial(MODULE, bed, {"runs": runs}, timeout_s=timeout_s) as records:
                for run in records:
                    say("{link}, {task}, {method}, seed {seed}: {kind}".format(**run))
                    found.records.append(run)
                    save(found, config.out)
    if not found.complete:
        return 1
    about = (
        "Seconds are the steps until float32's final loss, times the median of 20 steps on that link. They "
        "are means of three seeds, at each method's [best learning rate](ddp_losses.md). The last columns "
        "say how many times as soon a method is there, with its worst seed in brackets. At a load above 2, "
        "the times hold only under `chrt -r 5`. [The manual](../../docs/results.md) has the tasks."
    )
    tables = [_format_race(found, link, task) for link, task in product(found.values("link"), TASKS)]
    title = "The time to float32's loss under DDP"
    write_page(config.out, title, heading(found), about, *tables, _format_whole_runs(found))
    return 0


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
