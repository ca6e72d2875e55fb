"""What `dance fit` loses against one process, and what its batch size, gossip and lag change.

    python -m benchmarks.fitting.settings
    python -m benchmarks.fitting.settings --data brains --no-turn    # has SITE/train and SITE/test

Each way changes one setting of `dance fit` with an automatic lag. Other batch sizes take as many steps as
cost about the same CPU time, and all other ways have equal updates and images. Held-out images score 300
samples of each site by DINOv2.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean
from unittest import mock

import torch
import tyro
from torch import Tensor

import dance
from benchmarks.findings import RESULTS, describe_machine
from benchmarks.fitting.single import SingleProcess
from benchmarks.fitting.varied_rank import OPTIONS_VARIABLE
from benchmarks.generators.sites import score, split_cells, write_images
from benchmarks.markdown import table, write_page
from dance.gan.fitting import local

_FILE = RESULTS / "fit_settings.json"
_SAMPLES = 300
_SINGLE = "one process"


@dataclass(frozen=True)
class Way:
    options: dict[str, int | str] = field(default_factory=dict)  # of `gan.attach`
    batch_size: int = 4
    step_factor: float = 1.0


WAYS = {
    _SINGLE: Way(),
    "dance fit": Way(),
    "batch 2": Way(batch_size=2, step_factor=1.5),
    "batch 8": Way(batch_size=8, step_factor=0.6),
    "gossip 2": Way({"every": 2}),
    "lag 0, no gossip": Way({"pipeline": 0, "every": 10**6}),
    "lag 0": Way({"pipeline": 0}),
    "lag 2": Way({"pipeline": 2}),
}


@dataclass(frozen=True)
class Outcome:
    data: str
    way: str
    seed: int
    steps: int
    cpu_s: float
    kid: float
    coverage: float
    processor: str


def _train_single(train: Sequence[Tensor], steps: int, seed: int, turn: bool) -> list[Tensor]:
    torch.manual_seed(seed)
    process = SingleProcess(train)
    for _ in range(steps):
        process.step(turns=turn)
    noise = torch.randn(_SAMPLES, process.average.noise_size)
    return [process.average(noise, torch.full((_SAMPLES,), site)).clamp(-1, 1) for site in range(len(train))]


def _train_product(train: Sequence[Tensor], way: Way, steps: int, seed: int, turn: bool) -> list[Tensor]:
    os.environ[OPTIONS_VARIABLE] = json.dumps({"pipeline": "auto"} | way.options)
    with (
        tempfile.TemporaryDirectory() as root,
        mock.patch.object(local, "RANK_MODULE", "benchmarks.fitting.varied_rank"),
    ):
        folders = [Path(root, f"site-{site}") for site in range(len(train))]
        for images, folder in zip(train, folders, strict=True):
            write_images(images, folder)
        settings = {"steps": steps, "batch_size": way.batch_size, "seed": seed, "turn": turn}
        run = dance.gan.fit(folders, out=Path(root, "run"), evaluate=False, **settings)
        return [dance.gan.load_generator(run, site=folder.name).sample(_SAMPLES) for folder in folders]


def _load_sites(data: Path, split: str) -> list[Tensor]:
    return [dance.data.load(site / split, dance.data.Fit(size=64)).images for site in sorted(data.iterdir())]


def _store(outcome: Outcome) -> None:
    stored = [Outcome(**row) for row in json.loads(_FILE.read_text())] if _FILE.exists() else []
    by_run = {(each.data, list(WAYS).index(each.way), each.seed): each for each in (*stored, outcome)}
    outcomes = [by_run[key] for key in sorted(by_run)]
    _FILE.write_text(json.dumps([asdict(each) for each in outcomes], indent=1) + "\n")
    columns = ["data", "way", "seed", "steps", "CPU seconds", "KID", "coverage", "processor"]
    rows = [
        [
            x.data,
            x.way,
            str(x.seed),
            str(x.steps),
            f"{x.cpu_s:.0f}",
            f"{x.kid:.2f}",
            f"{x.coverage:.2f}",
            x.processor,
        ]
        for x in outcomes
    ]
    origin = "`python -m benchmarks.fitting.settings`. CPU times compare only on one processor."
    method = str(__doc__).split("\n\n")[-1].strip()
    write_page(_FILE, "The settings of dance fit", origin, method, table(columns, rows, left=2))


def main(
    ways: tuple[str, ...] = tuple(WAYS),
    seeds: tuple[int, ...] = (0,),
    steps: int = 500,
    data: Path | None = None,
    turn: bool = True,
) -> None:
    torch.set_flush_denormal(True)
    train, held_out = (_load_sites(data, "train"), _load_sites(data, "test")) if data else split_cells()
    processor, _, _ = describe_machine().partition(",")
    for seed in seeds:
        for name in ways:
            way_steps = round(steps * WAYS[name].step_factor)
            start_s = sum(os.times()[:4])
            if name == _SINGLE:
                samples = _train_single(train, way_steps, seed, turn)
            else:
                samples = _train_product(train, WAYS[name], way_steps, seed, turn)
            cpu_s = sum(os.times()[:4]) - start_s
            kids, coverages = score(samples, held_out)
            data_name = data.name if data else "cells"
            _store(Outcome(data_name, name, seed, way_steps, cpu_s, fmean(kids), fmean(coverages), processor))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
