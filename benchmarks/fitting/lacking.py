"""Sites that lack classes: `dance learn` beside FedAvg and pooled images, on the README's laboratories.

    dance data fetch labs    # prints the command of `dance fit` that writes RUN
    python -m benchmarks.fitting.lacking RUN

Each seed takes about five CPU minutes. Outcomes in --out are skipped, so the same command resumes.

Barcelona trains on five classes of white blood cells. BCCD and Tecom each train on two, and are tested on
four. All seeds of `dance learn` share one generator. The rivals train the same network for equally many steps
and with the same augmentation, and also vote over mirror images. FedAvg averages the three sites' networks
every ten steps. A site's step has 16 real images, as under `dance learn`, and a pooled one 30. An
**equipped** rival also has the standardized colours of `dance learn`, and its softmax over a site's own
classes. Figures are mean recalls in per cent. No expert has checked Tecom's labels.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, product
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import tyro
from PIL import Image
from torch import nn

import dance
from benchmarks.findings import describe_machine, read_rows, say, write_rows
from benchmarks.markdown import table, write_page
from dance.data.sets.labs import TRAINED_CLASSES
from dance.data.sets.white_cells import CLASSES, SIDE
from dance.gan.learning.colours import Colours
from dance.gan.learning.model import SiteModel, load_model
from dance.gan.learning.pools import EXCLUDED, Pool, join_batches, measure_colours, pool_site
from dance.gan.styled.students import (
    Batch,
    Examples,
    Student,
    Symmetry,
    from_bytes,
    step_on_batches,
    weigh_evenly,
)

_OURS = "dance learn"
_WAYS = (_OURS, "equipped FedAvg", "equipped pooled images", "FedAvg", "pooled images")
_TESTED_SITES = ("bccd", "tecom")
_CLASSES = sorted(CLASSES)  # as a run numbers them
_SYMMETRY = Symmetry(mirrors=True, turns=True)
_CHANNELS = 3
_SITE_BATCH_SIZE = 16
_POOLED_BATCH_SIZE = 30
_AVERAGE_STEPS = 10


@dataclass(frozen=True)
class Outcome:
    site: str
    way: str
    seed: int
    recalls: dict[str, float]  # by class, in per cent
    machine: str


def _read_images(folder: Path) -> Examples:
    paths = sorted(folder.glob("*/*.png"))
    images = torch.from_numpy(np.stack([np.array(Image.open(path)) for path in paths]))
    targets = torch.tensor([_CLASSES.index(path.parent.name) for path in paths])
    return Examples(images.permute(0, 3, 1, 2), targets)


def _learn(run: Path, folder: Path, seed: int) -> nn.Module:
    path = run / "private" / f"{folder.name}-seed{seed}.pt2"
    if not path.exists():
        dance.gan.learn(run, folder, out=path, seed=seed, compare=False)
    return load_model(path)[0]


def _draw(pools: Sequence[Pool]) -> Iterator[Batch]:
    count = min(_SITE_BATCH_SIZE, _POOLED_BATCH_SIZE // len(pools))
    while True:
        yield join_batches([pool.draw(count, _SYMMETRY, changes_stain=True) for pool in pools])


def _average_students(students: Sequence[Student]) -> None:
    states = [student.state_dict() for student in students]
    mean = {name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]}
    for student in students:
        student.load_state_dict(mean)


def _train_rival(labs: Path, way: str) -> dict[str, nn.Module]:
    """Returns each site's model. They share one network, and differ in their colours."""
    sets = [_read_images(labs / site / "train") for site in TRAINED_CLASSES]
    is_equipped = way.startswith("equipped")
    colours = [measure_colours(x, weigh_evenly(x)) if is_equipped else Colours(_CHANNELS) for x in sets]
    offset = EXCLUDED if is_equipped else 0.0
    pools = [pool_site(*pair, len(_CLASSES), offset) for pair in zip(sets, colours, strict=True)]
    groups = [[pool] for pool in pools] if way.endswith("FedAvg") else [pools]
    first = Student(_CHANNELS, len(_CLASSES), segments=False)
    students = [copy.deepcopy(first) for _ in groups]
    steps = dance.gan.LearnConfig.steps
    loops = [step_on_batches(x, _draw(group), steps) for x, group in zip(students, groups, strict=True)]
    for step, _ in enumerate(zip(*loops, strict=True), 1):
        if step % _AVERAGE_STEPS == 0:
            _average_students(students)
    models = [SiteModel(colour, students[0], _SYMMETRY, SIDE) for colour in colours]
    return dict(zip(TRAINED_CLASSES, models, strict=True))


@torch.no_grad()
def _measure_recalls(model: nn.Module, test: Examples) -> dict[str, float]:
    is_right = model(from_bytes(test.images)).argmax(1) == test.targets
    labels = test.targets.unique().tolist()
    return {_CLASSES[x]: round(100 * is_right[test.targets == x].double().mean().item(), 2) for x in labels}


def format_row(runs: Sequence[Outcome]) -> list[str]:
    """Returns the means over the seeds of one site and way."""
    first = runs[0]
    recalls = {name: fmean(run.recalls[name] for run in runs) for name in first.recalls}
    trained = [name for name in recalls if name in TRAINED_CLASSES[first.site]]
    missing = [name for name in recalls if name not in trained]
    means = [f"{fmean(recalls[name] for name in names):.0f}" for names in (recalls, trained, missing)]
    by_seed = ", ".join(f"{fmean(run.recalls.values()):.0f}" for run in runs)
    return [first.site, first.way, *means, by_seed]


def write_outcomes(outcomes: Sequence[Outcome], path: Path) -> None:
    outcomes = sorted(outcomes, key=lambda x: (x.site, _WAYS.index(x.way), x.seed))
    write_rows(path, outcomes)
    rows = [format_row(list(runs)) for _, runs in groupby(outcomes, lambda x: (x.site, x.way))]
    columns = ["site", "way", "all classes", "own classes", "missing classes", "all, by seed"]
    machines = " or ".join(sorted({run.machine for run in outcomes}))
    write_page(
        path,
        "Sites that lack classes",
        f"`python -m benchmarks.fitting.lacking RUN` on {machines}.",
        str(__doc__).split("\n\n")[-1].strip(),
        table(columns, rows, left=2),
    )


def main(run: Path, /, seeds: tuple[int, ...] = (0, 1), out: Path = Path("fit_lacking.json")) -> None:
    torch.set_flush_denormal(True)
    labs = dance.data.fetch("labs")
    for seed, way in product(seeds, _WAYS):
        outcomes = read_rows(out, Outcome)
        if any((x.seed, x.way) == (seed, way) for x in outcomes):
            continue
        say(f"seed {seed}: {way}")
        torch.manual_seed(seed)
        if way == _OURS:
            models = {site: _learn(run, labs / site, seed) for site in _TESTED_SITES}
        else:
            models = _train_rival(labs, way)
        for site in _TESTED_SITES:
            recalls = _measure_recalls(models[site], _read_images(labs / site / "test"))
            outcomes.append(Outcome(site, way, seed, recalls, describe_machine()))
        write_outcomes(outcomes, out)


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
