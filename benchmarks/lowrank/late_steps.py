"""What a late step of "lowrank" is worth: the steps that wait for everything, for the same held-out loss.

    python -m benchmarks.lowrank.late_steps        ten CPU minutes; nothing is timed

The rule of dance/lowrank/wait_choice.py rests on it. The learning rate falls to zero with the steps.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import torch.distributed as dist

from benchmarks.findings import RESULTS, Findings, findings, heading, say
from benchmarks.lowrank import training
from benchmarks.lowrank.tasks import FromScratch, TimedTask, UnderSgd
from benchmarks.markdown import table, write_page
from benchmarks.testbed import launch
from dance.cli.parsing import parse

MODULE = "benchmarks.lowrank.late_steps"
_FLOOR = "lowrank:bits=1"  # of all these models


@dataclass(frozen=True)
class _Trial:
    make_task: Callable[[], TimedTask]
    steps: int
    rate: float
    late_bits: tuple[float, ...]


_TRIALS = {
    "Llama, 256 tokens": _Trial(
        partial(FromScratch, batch=4, window=64), 400, 3e-3, (1.0, 0.5, 0.25, 0.125, 0.0625)
    ),
    "Llama, 2,048 tokens": _Trial(partial(FromScratch, batch=32, window=64), 160, 3e-3, (1.0,)),
    "CNN under SGD": _Trial(UnderSgd, 300, 0.05, (1.0,)),
}


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    seed: int = 1
    """Initial weights and batches."""
    jobs: int = 1
    """Runs at a time."""
    out: Path = RESULTS / "lowrank_late_steps.json"
    """Where results go; the table is written beside it."""


def measure(trial: _Trial, codec: str, steps: int, seed: int) -> float:
    task = trial.make_task()

    def train_at(rank: int) -> float:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=2, rank=rank)
        held_out = task.held_out.chunk(2)[rank]
        clock = training.StepCounter()
        curve = training.train(
            task, codec, clock, held_out=held_out, seconds=steps, rate=trial.rate, seed=seed, num_points=1
        )
        return curve.losses[-1]

    with tempfile.TemporaryDirectory() as folder:
        return fmean(launch.side_by_side([partial(train_at, rank) for rank in range(2)]))


def _format_rows(results: Findings) -> list[list[str]]:
    """The worth is read off the line through the two prompt runs, with the steps on a logarithmic scale."""
    rows = []
    for record in results.records:
        prompt_runs = results.of(trial=record["trial"], codec=_FLOOR)
        line = np.polyfit(
            [run["loss"] for run in prompt_runs], np.log([run["steps"] for run in prompt_runs]), 1
        )
        worth = np.exp(np.polyval(line, record["loss"])) / record["steps"]
        rows.append(
            [record["trial"], record["codec"], str(record["steps"]), f"{record['loss']:.3f}", f"{worth:.2f}"]
        )
    return rows


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    torch.set_num_threads(1)
    with findings(MODULE, config.out) as results:
        runs = []
        for name, trial in _TRIALS.items():
            runs += [(name, _FLOOR, trial.steps), (name, _FLOOR, trial.steps // 2)]
            runs += [(name, f"lowrank:bits={bits:g},wait=0.125", trial.steps) for bits in trial.late_bits]
        for start in range(0, len(runs), config.jobs):
            batch = runs[start : start + config.jobs]
            jobs = [
                partial(measure, _TRIALS[name], codec, steps, config.seed) for name, codec, steps in batch
            ]
            for (name, codec, steps), loss in zip(batch, launch.side_by_side(jobs), strict=True):
                results.records.append({"trial": name, "codec": codec, "steps": steps, "loss": loss})
                say(f"{name}, {codec}, {steps} steps: {loss:.3f}")
    if not results.complete:
        return 1
    parts = (
        heading(results),
        table(("task", "codec", "steps", "loss", "worth"), _format_rows(results), left=2),
    )
    print(*parts, sep="\n\n")
    write_page(config.out, "The worth of a late step", *parts)
    return 0


if __name__ == "__main__":
    sys.exit(main())
