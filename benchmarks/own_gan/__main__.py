"""Image quality and bytes of `dance.gan.attach`, beside central training and pooling.

    python -m benchmarks.own_gan --photographs flower_photos     all missing runs; four hours of one core
    python -m benchmarks.own_gan --only dcgan --sites 4 --methods synchronous --seeds 0 --again
    python -m benchmarks.own_gan --report                        only the tables and the picture

Each finished run is added to `--out`, and is skipped from then on. Pass `--again` after you change the code.

It downloads DINOv2, and needs `dance data fetch fashion-mnist` and `dance data fetch mnist`. The study
`residual` takes the dandelions, roses and sunflowers of TensorFlow's flower_photos (CC BY 2.0): unpack
https://storage.googleapis.com/download.tensorflow.org/example_images/flower_photos.tgz and pass the folder.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

import torch
from torch.multiprocessing.spawn import ProcessException

from benchmarks.findings import RESULTS, say
from benchmarks.own_gan.images import MIN_PHOTOGRAPHS, list_photographs
from benchmarks.own_gan.records import COMMAND, read_records, store_record
from benchmarks.own_gan.report import write_report
from benchmarks.own_gan.runs import Run
from benchmarks.own_gan.studies import METHODS, STUDIES
from benchmarks.testbed.ranks import end_on_sigterm
from dance.cli.parsing import parse
from dance.data import cache_dir

_MIN_STEPS = 10


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    only: tuple[str, ...] = tuple(STUDIES)
    """The studies to run."""
    methods: tuple[str, ...] = tuple(METHODS)
    """The methods to run, in the studies that have them."""
    sites: tuple[int, ...] = (1, 4, 5, 10, 16, 64)
    """The numbers of sites to run, in the studies that have them; central training has 1."""
    seeds: tuple[int, ...] = ()
    """Seeds in place of those of each study."""
    steps: int | None = None
    """Steps in place of those of each study; such runs get tables of their own."""
    photographs: Path | None = None
    """The folder of flower_photos, for the study `residual`."""
    again: bool = False
    """Repeat and replace runs that are stored."""
    report: bool = False
    """Train nothing."""
    runs: Path | None = None
    """The folder of trained generators; None: own_gan in dance's cache."""
    out: Path = RESULTS / "own_gan.json"
    """The results file; the tables and the picture are written beside it."""


def main() -> int:
    config = parse(Config, COMMAND, __doc__, sys.argv[1:])
    _check_config(config)
    runs = sorted(_select_runs(config), key=lambda run: run.seed)
    if not runs:
        sys.exit(f"none of {config.only} has {config.methods} at {config.sites} sites; widen the selection")
    end_on_sigterm()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    try:
        successes = [] if config.report else [_measure(run, config) for run in runs]
    finally:
        torch.set_flush_denormal(False)
        write_report(config.out)
    return 0 if all(successes) else 1


def _check_config(config: Config) -> None:
    for study in config.only:
        if study not in STUDIES:
            sys.exit(f"--only: unknown study {study!r}; choose from {', '.join(STUDIES)}")
    for method in config.methods:
        if method not in METHODS:
            sys.exit(f"--methods: unknown method {method!r}; choose from {', '.join(METHODS)}")
    if config.steps is not None and config.steps < _MIN_STEPS:
        sys.exit(f"--steps: expected at least {_MIN_STEPS}, got {config.steps}")
    needs_photographs = any(STUDIES[study].task.data == "flowers" for study in config.only)
    if needs_photographs and not config.report:
        count = len(list_photographs(config.photographs)) if config.photographs else 0
        if count < MIN_PHOTOGRAPHS:
            sys.exit(
                f"--photographs: found {count} flowers in {config.photographs}, expected at least "
                f"{MIN_PHOTOGRAPHS:,}; pass the folder of flower_photos (see --help), or choose other "
                "studies with --only"
            )


def _select_runs(config: Config) -> Iterator[Run]:
    folder = config.runs or cache_dir() / "own_gan"
    for name, sites, method in product(config.only, config.sites, config.methods):
        study = STUDIES[name]
        if method in study.methods_by_sites.get(sites, ()):
            task = replace(study.task, sites=sites, steps=config.steps or study.task.steps)
            if task.data == "flowers":
                task = replace(task, photographs=config.photographs)
            for seed in config.seeds or study.list_seeds(method, sites):
                yield Run(name, task, method, seed, folder)


def _measure(run: Run, config: Config) -> bool:
    """Trains, scores and stores a run unless it is stored. Returns False if one of its ranks fails."""
    if run.key in read_records(config.out) and not config.again:
        return True
    say(run.name)
    try:
        outcome = run.train(again=config.again)
    except ProcessException as error:
        say(f"{run.name} failed: {error}")
        return False
    record = run.score(outcome)
    store_record(record, config.out)
    say(f"{record.scores}, {record.timings['cpu_s']:.0f} s of CPU")
    return True


if __name__ == "__main__":
    sys.exit(main())
