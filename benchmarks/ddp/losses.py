"""The final loss of two tasks under DDP on two ranks, by codec and learning rate. It depends on no link.

    apt-get install wordnet-base dataset-fashion-mnist
    pip install hivemind==1.1.12 bitsandbytes==0.50.2 'numpy==2.2.*'
    python -m benchmarks.ddp.losses    4 CPU seconds for each run

Each method has three seeds at float32's best learning rate, at half of it and at twice it. While its best
rate is its lowest or its highest, it gets a further one. Adds the runs that
benchmarks/results/ddp_losses.json lacks, and writes the tables beside it.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.ddp.tasks import TASKS
from benchmarks.ddp.training import FLOAT32, METHODS, SEEDS, Run
from benchmarks.findings import RESULTS, Findings, findings, heading, save, say
from benchmarks.markdown import table, write_page
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, Parent, at_rank, bed_of, trial

MODULE = "benchmarks.ddp.losses"
PATH = RESULTS / "ddp_losses.json"
_FACTORS = (0.5, 1.0, 2.0)  # of float32's best learning rate
_TIMEOUT_S = 120  # for each run


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured; the defaults are those of the published tables."""

    methods: tuple[str, ...] = METHODS
    """Codecs, with the words that `benchmarks.ddp.training` knows."""
    out: Path = PATH
    """Where the JSON and its tables go."""


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank: the runs; tells a record for each."""
    for name, method, rate, seed in work["runs"]:
        run = Run(TASKS[name], method, rate, seed)
        run.train(TASKS[name].steps)
        measured = {"loss": run.evaluate(), "bits": run.count_bits()}
        parent.tell({"task": name, "method": method, "rate": rate, "seed": seed, **measured})


def find_best_rate(found: Findings, task: str, method: str) -> float:
    """Returns the learning rate with the least mean loss."""
    rates = {record["rate"] for record in found.of(task=task, method=method)}
    losses = {rate: statistics.mean(_list_losses(found, task, method, rate)) for rate in rates}
    return float(min(losses, key=losses.__getitem__))


def _list_losses(found: Findings, task: str, method: str, rate: float) -> list[float]:
    records = found.of(task=task, method=method, rate=rate)
    return [record["loss"] for record in sorted(records, key=lambda record: record["seed"])]


def list_missing_runs(found: Findings, methods: Sequence[str]) -> list[tuple[str, str, float, int]]:
    """Returns the task, method, learning rate and seed of the runs that are needed next."""
    runs = []
    for task, method in product(TASKS, methods):
        centres = {TASKS[task].rate}
        if found.of(task=task, method=method):
            centres.add(find_best_rate(found, task, method))
        rates = sorted({centre * factor for centre in centres for factor in _FACTORS})
        for rate, seed in product(rates, SEEDS):
            if not found.of(task=task, method=method, rate=rate, seed=seed):
                runs.append((task, method, rate, seed))
    return runs


def _format_task(found: Findings, task: str) -> str:
    rates = [factor * TASKS[task].rate for factor in _FACTORS]
    exact = {rate: _list_losses(found, task, FLOAT32, rate) for rate in rates}
    rows = []
    for method in sorted(found.values("method")):
        best_rate = find_best_rate(found, task, method)
        bits = statistics.mean(run["bits"] for run in found.of(task=task, method=method, rate=best_rate))
        row = [method, f"{bits:.2f}"]
        for rate in rates:
            losses = _list_losses(found, task, method, rate)
            if method == FLOAT32:
                row.append(_format_seeds(losses, ".3f"))
            else:
                row.append(_format_seeds([a - b for a, b in zip(losses, exact[rate], strict=True)], "+.3f"))
        best_loss = statistics.mean(_list_losses(found, task, method, best_rate))
        rows.append([*row, f"{best_loss:.3f} at {best_rate:g}"])
    return f"## {task}\n\n" + table(
        ["method", "bits", *(f"rate {rate:g}" for rate in rates), "best"], rows, 1
    )


def _format_seeds(values: Sequence[float], form: str) -> str:
    return f"{statistics.mean(values):{form}} ({min(values):{form}}..{max(values):{form}})"


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    with findings(MODULE, config.out, resume=True) as found:
        while runs := list_missing_runs(found, list(dict.fromkeys([FLOAT32, *config.methods]))):
            timeout_s = _TIMEOUT_S * len(runs)
            with (
                bed_of(LOOPBACK, 2) as bed,
                trial(MODULE, bed, {"runs": runs}, timeout_s=timeout_s) as records,
            ):
                for record in records:
                    say("{task}, {method}, rate {rate:g}, seed {seed}: {loss:.3f}".format(**record))
                    found.records.append(record)
                    save(found, config.out)
    if not found.complete:
        return 1
    about = (
        "float32 has its held-out loss after 200 steps, and the others their loss minus that of float32 with "
        "the same seed and learning rate. Figures are means of three seeds, with their range. Bits are all "
        "that a rank has sent over TCP, per weight and step. "
        "[The manual](../../docs/results.md) has the tasks."
    )
    tables = [_format_task(found, task) for task in TASKS]
    write_page(config.out, "The final loss under DDP, by codec", heading(found), about, *tables)
    return 0


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
