"""What "lowrank" and local SGD keep of DDP's gain under transformers.Trainer, at DDP's best learning rate.

    python -m benchmarks.trainer_quality     two hours; downloads all-MiniLM-L6-v2 and distilgpt2

It needs peft and Debian's wordnet-base and dataset-fashion-mnist. tasks.py describes the tasks.

All ways take the same batches, clipping, and a linear schedule after 10 steps of warm-up. The gain
is the held-out loss of a rank that trains alone, at its own best rate, minus that of DDP. Bytes are the
kernel's TCP count at the busiest rank: all of dance's, and DDP's without its initial broadcast.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

from benchmarks.findings import RESULTS, Findings, findings, heading, load, save, say
from benchmarks.markdown import table, write_page
from benchmarks.testbed.ranks import Loopback, end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial
from benchmarks.trainer_quality.ways import (
    ALONE,
    DDP,
    FLOOR,
    LINE,
    LOCAL_SGD_TASKS,
    LOOK_AHEAD,
    ONCE,
    OPTIONS,
    RATES,
    SHORT,
    SHORT_SHARE,
)

MODULE = "benchmarks.trainer_quality"
_COLUMNS = ("task", "way", "ranks", "rate", "loss", "% of DDP's gain (least..most)", "MB", "of DDP's bytes")
_STEP_COLUMNS = ("task", "seeds", f"loss: {FLOOR}", LOOK_AHEAD, SHORT, "more steps for the same loss")


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    tasks: tuple[str, ...] = tuple(RATES)
    """The tasks."""
    ranks: tuple[Literal[2, 4], ...] = (2, 4)
    """Numbers of ranks."""
    seeds: tuple[int, ...] = (1, 2, 3)
    """Orders of the examples, and initial values of new layers."""
    ways: tuple[str, ...] = ()
    """Rows of the table, from ways.py; by default those of the manual. alone adds averaging once."""
    rates: tuple[float, ...] = ()
    """Learning rates to try, instead of the chosen ones."""
    resume: bool = False
    """Keep the runs that the results file has, and add the others."""
    features: Path = Path("build/trainer_quality")
    """Folder for the outputs of the frozen layers (300 MB), which are computed once."""
    out: Path = RESULTS / "trainer_quality.json"
    """Where results go; the table is written beside it."""


def list_default_ways(task: str, ranks: int, *, is_first_seed: bool) -> list[str]:
    ways = [ALONE, DDP]
    if task in LOCAL_SGD_TASKS:
        ways.append(LINE)
    if ranks == 4:
        ways.append(FLOOR)
        if is_first_seed:
            ways.extend([LOOK_AHEAD, SHORT])
    return ways


def runs(config: Config) -> list[dict[str, Any]]:
    """Returns all runs."""
    return [
        {"task": task, "way": way, "ranks": ranks, "rate": rate, "seed": seed, "options": OPTIONS.get(way)}
        for seed, task, ranks in product(config.seeds, config.tasks, config.ranks)
        if ranks in RATES[task]
        for way in config.ways or list_default_ways(task, ranks, is_first_seed=seed == config.seeds[0])
        for rate in config.rates or [RATES[task][1 if way == ALONE else ranks]]
    ]


def rows(found: Findings) -> list[list[str]]:
    """Returns a row for each task, number of ranks, way and rate; gains compare runs of the same seed."""
    lines, ways = [], (ALONE, ONCE, *OPTIONS, DDP)
    for task, ranks, way, rate in product(RATES, (2, 4), ways, sorted(found.values("rate"))):
        if not (own := found.of(task=task, ranks=ranks, way=way, rate=rate)):
            continue
        alone, ddp = (
            {r["seed"]: r for r in found.of(task=task, ranks=ranks, way=name, rate=RATES[task][count])}
            for name, count in ((ALONE, 1), (DDP, ranks))
        )
        known = [] if way in (ALONE, DDP) else [r for r in own if r["seed"] in alone.keys() & ddp.keys()]
        ends = [(alone[r["seed"]]["loss"], r["loss"], ddp[r["seed"]]["loss"]) for r in known]
        gains = [100 * (worst - loss) / (worst - best) for worst, loss, best in ends]
        nbytes, loss = max(r["nbytes"] for r in own), fmean(r["loss"] for r in own)
        gain = f"{fmean(gains):.0f} ({min(gains):.0f}..{max(gains):.0f})" if known else ""
        share = f"1/{max(1, ddp[known[0]['seed']]['nbytes'] // nbytes)}" if known else ""
        lines.append([task, way, str(ranks), f"{rate:g}", f"{loss:.3f}", gain, f"{nbytes / 1e6:,.1f}", share])
    return lines


def estimate_more_steps(results: Findings) -> list[list[str]]:
    """Returns for each task how many more steps the floor needs than DDP with the same look-ahead.

    DDP's loss is taken as linear in the logarithm of its steps, through its whole and its short run.
    """
    lines = []
    for task in RATES:
        losses = [
            {run["seed"]: run["loss"] for run in results.of(task=task, way=way, ranks=4, rate=RATES[task][4])}
            for way in (FLOOR, LOOK_AHEAD, SHORT)
        ]
        seeds = set.intersection(*map(set, losses))
        if not seeds:
            continue
        floor, whole, short = (fmean(by_seed[seed] for seed in seeds) for by_seed in losses)
        factor = SHORT_SHARE ** ((whole - floor) / (short - whole))
        figures = [f"{loss:.3f}" for loss in (floor, whole, short)]
        lines.append([task, str(len(seeds)), *figures, f"{100 * (factor - 1):.0f} %"])
    return lines


def describe_ways(results: Findings) -> str:
    """Returns a list with the call of each way that was measured."""
    lines = []
    for way, options in OPTIONS.items():
        if results.of(way=way):
            arguments = ", ".join(f"{name}={value!r}" for name, value in options.items())
            lines.append(f"- {way}: `attach(trainer, {arguments})`".replace("'", '"'))
    notes = (
        f"The way {FLOOR!r} is held at the lowest rate that it would choose. "
        f"{SHORT!r} takes {100 * SHORT_SHARE:.0f} % of the steps."
    )
    return "\n".join([*lines, "", notes.replace("'", '"')])


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    for names, known in ((config.tasks, [*RATES]), (config.ways, [ALONE, DDP, *OPTIONS])):
        for name in names:
            if name not in known:
                raise SystemExit(f"{MODULE}: {name!r} is unknown; choose from: {', '.join(known)}")
    end_on_sigterm()
    earlier = load(config.out) if config.resume else None
    with findings(MODULE, config.out) as found:
        found.records = [] if earlier is None else earlier.records
        for ranks in (2, 4):
            due = [each for each in runs(config) if each["ranks"] == ranks and not found.of(**each)]
            if not due:
                continue
            work = {"runs": due, "features": str(config.features)}
            with trial(MODULE, Loopback(ranks), work, timeout_s=4 * 3600) as records:
                for record in records:
                    found.records.append(record)
                    save(found, config.out)
                    say("{task}, {way}, {ranks} ranks, rate {rate}, seed {seed}: {loss:.4f}".format(**record))
    if earlier is not None:
        found.seconds += earlier.seconds
        save(found, config.out)
    parts = [heading(found), describe_ways(found), table(_COLUMNS, rows(found), left=2)]
    parts.append(table(_STEP_COLUMNS, estimate_more_steps(found), left=1))
    print(*parts, sep="\n\n")
    write_page(config.out, "Quality under transformers.Trainer", *parts)
    return 0 if found.complete else 1


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    from benchmarks.trainer_quality.ranks import run, task_of

    for each in work["runs"]:
        task = task_of(each["task"], work["features"])
        for result in run(task, each["way"], each["rate"], each["seed"]):
            parent.tell(each | result)


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
