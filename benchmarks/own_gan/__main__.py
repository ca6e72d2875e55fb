"""Image quality and bytes of `dance.gan.attach`, beside central training, pooling, FL-GAN and MD-GAN.

    python -m benchmarks.own_gan                    about 75 minutes on one core; downloads DINOv2
    python -m benchmarks.own_gan --only labels --out labels.json      one study

Finished runs are kept in `--runs`, so the command resumes. Delete that folder after you change the code.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from benchmarks.findings import RESULTS, findings, save, say
from benchmarks.own_gan import report
from benchmarks.own_gan.runs import Run
from benchmarks.own_gan.studies import MAIN, STUDIES
from benchmarks.testbed.ranks import end_on_sigterm
from dance.cli.parsing import parse
from dance.data import cache_dir

MODULE = "benchmarks.own_gan"


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    only: tuple[str, ...] = tuple(STUDIES)
    """The studies to run."""
    seeds: tuple[int, ...] = ()
    """Seeds in place of those of each study."""
    steps: int | None = None
    """Steps of each site, on 32 images; None: those of each study."""
    runs: Path | None = None
    """The folder of finished runs; None: own_gan in dance's cache."""
    out: Path = RESULTS / "own_gan.json"
    """Where results go; the tables and the picture are written beside it."""


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    for name in config.only:
        if name not in STUDIES:
            sys.exit(f"--only: unknown study {name!r}; choose from {', '.join(STUDIES)}")
    end_on_sigterm()
    torch.set_num_threads(1)
    folder = config.runs or cache_dir() / "own_gan"
    with findings(MODULE, config.out) as results:
        for name in config.only:
            study = STUDIES[name]
            task = replace(study.task, steps=config.steps or study.task.steps)
            seeds = config.seeds or study.seeds
            runs = [Run(task, method, seed, folder) for seed in seeds for method in study.methods]
            for run in runs:
                say(f"{name}, seed {run.seed}: {run.method}")
                record = {"study": name, "method": run.method, "seed": run.seed, "steps": task.steps}
                results.records.append({**record, **run.score()})
                save(results, config.out)
            if name == MAIN:
                report.draw_picture(runs[: len(study.methods)], config.out.with_suffix(".png"))
    if results.records:
        results.seconds = round(sum(record["seconds"] for record in results.records))  # kept runs too
        save(results, config.out)
        report.write_tables(results, config.out)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
