"""Sites that lack classes: `dance learn` beside FedAvg, pooled images, and each site alone.

    python -m benchmarks.fitting.inputs cells
    python -m benchmarks.fitting.lacking cells.npz
    python -m benchmarks.fitting.inputs digits
    python -m benchmarks.fitting.lacking digits.npz --no-turn --layouts a

Finished runs are stored, and skipped. On one core, a layout takes ten minutes, and as long for each seed.

A layout takes classes away from the sites, which are then tested on all of them. In `a` each class is at two
sites, and in `b` one site has all classes and the others two. In `small` nothing is lacking, but each site
has at most 10 images of a class. Each layout has one generator, from `dance fit --labels --steps 1500`, with
`--turn` for cells. With each seed, each site then runs `dance learn`. The recipe was chosen on `a` and `b` of
the cells. The rivals train the same network for equally many steps and with the same augmentation, and also
vote over mirror images. A site's step has 16 real images, as under `dance learn`, and a pooled one 32. The
rivals also get the tenth of the images that `dance learn` holds out. FedAvg averages every ten steps. The
**tricks** are standardized colours and a softmax over the site's own classes. Figures are mean recalls in per
cent, over the pairs of site and class with five test images.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, product
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import tyro
from torch import nn

import dance
from benchmarks.findings import RESULTS, cpu_name, read_rows, say, write_rows
from benchmarks.fitting.teaching import Task, average_students, load_task, write_site
from benchmarks.markdown import table, write_page
from dance.gan.learning.colours import Colours
from dance.gan.learning.model import SiteModel, load_model
from dance.gan.learning.pools import EXCLUDED, Pool, join_batches, measure_colours, pool_site
from dance.gan.styled.crossing import describe_unlinked_sites
from dance.gan.styled.runs import SiteInfo
from dance.gan.styled.students import (
    Batch,
    Examples,
    Student,
    Symmetry,
    from_bytes,
    score_predictions,
    step_on_batches,
    weigh_evenly,
)

_FILE = RESULTS / "fit_lacking.json"
_OURS = "dance learn"
_WAYS = (_OURS, "pooled", "pooled, tricks", "FedAvg", "FedAvg, tricks", "alone")
_LAYOUTS = ("a", "b", "random 1", "random 2", "random 3", "random 4", "small")
_FIT_STEPS = 1500
_SITE_BATCH_SIZE = 16
_POOLED_BATCH_SIZE = 32
_AVERAGE_STEPS = 10
_SMALL_CLASS_IMAGES = 10
_MIN_IMAGES = 5  # of a class that a site has, or that counts in its test


@dataclass(frozen=True)
class Outcome:
    task: str
    layout: str
    way: str
    seed: int
    own: list[float]  # the recall of each pair of site and class
    lacking: list[float]
    processor: str


def choose_classes(task: Task, layout: str) -> list[list[int]]:
    """Returns the classes of each site. In a random layout each has two or three, and all are linked."""
    everything = list(range(task.num_classes))
    if layout == "small":
        return [everything] * len(task.train)
    if layout == "b":
        return [everything] + [[0, 1]] * (len(task.train) - 1)
    if layout == "a":
        if (len(task.train), task.num_classes) != (4, 5):
            sys.exit("--layouts: a needs four sites and five classes; name the others")
        return [[0, 2, 4], [1, 3, 4], [0, 3], [1, 2]]
    rng = np.random.default_rng(int(layout.split()[1]))
    offers = [(x.targets.bincount() >= _MIN_IMAGES).nonzero().flatten().numpy() for x in task.train]
    for _ in range(10_000):
        classes = [sorted(rng.permutation(offer)[: rng.integers(2, 4)].tolist()) for offer in offers]
        fields = {"channels": 3, "value_range": None, "holds_out": False}
        sites = [
            SiteInfo(name=str(n), class_names=list(map(str, x)), **fields) for n, x in enumerate(classes)
        ]
        if set().union(*classes) == set(everything) and describe_unlinked_sites(sites) is None:
            return classes
    sys.exit(f"--layouts: the sites of {task.name} are too few for a random layout of its classes")


def _take_classes(task: Task, layout: str) -> Task:
    count = _SMALL_CLASS_IMAGES if layout == "small" else None
    train = []
    for examples, classes in zip(task.train, choose_classes(task, layout), strict=True):
        rows = (
            torch.cat([(examples.targets == label).nonzero()[:count, 0] for label in classes]).sort().values
        )
        train.append(Examples(examples.images[rows], examples.targets[rows]))
    return replace(task, train=train)


def _learn_at_sites(task: Task, seed: int, root: Path) -> list[nn.Module]:
    folders = [write_site(examples, root / f"site{n}") for n, examples in enumerate(task.train)]
    if not (root / "run" / "generator.pt2").exists():
        flags = {"labels": True, "turn": task.symmetry.turns, "image_size": task.train[0].images.shape[2]}
        dance.gan.fit(folders, out=root / "run", steps=_FIT_STEPS, **flags)
    paths = [root / f"{folder.name}-seed{seed}.pt2" for folder in folders]
    for folder, path in zip(folders, paths, strict=True):
        if not path.exists():
            dance.gan.learn(root / "run", folder, out=path, seed=seed, compare=False, all_classes=True)
    return [load_model(path)[0] for path in paths]


def _draw(pools: Sequence[Pool], symmetry: Symmetry) -> Iterator[Batch]:
    count = min(_SITE_BATCH_SIZE, _POOLED_BATCH_SIZE // len(pools))
    while True:
        yield join_batches([x.draw(count, symmetry, changes_stain=True) for x in pools])


def _train_rival(task: Task, way: str) -> list[nn.Module]:
    _, channels, side, _ = task.train[0].images.shape
    has_tricks = way.endswith("tricks")
    colours = [measure_colours(x, weigh_evenly(x)) if has_tricks else Colours(channels) for x in task.train]
    offset = EXCLUDED if has_tricks else 0.0
    pools = [pool_site(*pair, task.num_classes, offset) for pair in zip(task.train, colours, strict=True)]
    groups = [pools] if way.startswith("pooled") else [[pool] for pool in pools]
    first = Student(channels, task.num_classes, segments=False)
    students = [copy.deepcopy(first) for _ in groups]
    steps = dance.gan.LearnConfig.steps
    loops = [
        step_on_batches(x, _draw(y, task.symmetry), steps) for x, y in zip(students, groups, strict=True)
    ]
    for step, _ in enumerate(zip(*loops, strict=True), 1):
        if way.startswith("FedAvg") and step % _AVERAGE_STEPS == 0:
            average_students(students)
    return [SiteModel(x, students[n % len(students)], task.symmetry, side) for n, x in enumerate(colours)]


@torch.no_grad()
def _test(task: Task, models: Sequence[nn.Module]) -> tuple[list[float], list[float]]:
    own_recalls: list[float] = []
    lacking_recalls: list[float] = []
    for model, train, test in zip(models, task.train, task.test, strict=True):
        classes = (test.targets.bincount() >= _MIN_IMAGES).nonzero().flatten().tolist()
        recalls = score_predictions(model(from_bytes(test.images)).argmax(1), test.targets, classes)
        for label, recall in zip(classes, recalls, strict=True):
            (own_recalls if label in train.targets else lacking_recalls).append(round(100 * (recall or 0), 2))
    return own_recalls, lacking_recalls


def _measure_recall(runs: Sequence[Outcome]) -> float:
    return fmean(fmean(run.own + run.lacking) for run in runs)


def _format_row(runs: Sequence[Outcome]) -> list[str]:
    own_recalls = [recall for run in runs for recall in run.own]
    lacking_recalls = [recall for run in runs for recall in run.lacking]
    figures = [f"{fmean(x):.1f}" if x else "" for x in (own_recalls, lacking_recalls)]
    by_seed = ", ".join(f"{_measure_recall([run]):.1f}" for run in runs)
    return [runs[0].task, runs[0].layout, runs[0].way, f"{_measure_recall(runs):.1f}", *figures, by_seed]


def _summarize(groups: Sequence[Sequence[Outcome]]) -> str:
    """The mean is over the layouts that lack classes, and in which all ways have run."""
    recalls: dict[str, dict[str, float]] = {}
    for runs in groups:
        recalls.setdefault(f"{runs[0].task}, {runs[0].layout}", {})[runs[0].way] = _measure_recall(runs)
    whole_rows = [row for title, row in recalls.items() if len(row) == len(_WAYS) and "small" not in title]
    if whole_rows:
        title = f"mean of {len(whole_rows)}, without small"
        recalls[title] = {way: fmean(row[way] for row in whole_rows) for way in _WAYS}

    def format_cell(row: dict[str, float], way: str) -> str:
        form = "**{:.1f}**" if row.get(way) == max(row.values()) else "{:.1f}"
        return form.format(row[way]) if way in row else ""

    rows = [[title, *(format_cell(row, way) for way in _WAYS)] for title, row in recalls.items()]
    return table(["layout", *_WAYS], rows, left=1)


def write_outcomes(outcomes: Sequence[Outcome], path: Path) -> None:
    outcomes = sorted(outcomes, key=lambda x: (x.task, x.layout, _WAYS.index(x.way), x.seed))
    write_rows(path, outcomes)
    groups = [list(runs) for _, runs in groupby(outcomes, lambda x: (x.task, x.layout, x.way))]
    columns = ["task", "layout", "way", "all classes", "own", "lacking", "by seed"]
    processors = " or ".join(sorted({run.processor for run in outcomes}))
    write_page(
        path,
        "Sites that lack classes",
        f"`python -m benchmarks.fitting.lacking TASK.npz` on {processors}.",
        str(__doc__).split("\n\n")[-1].strip(),
        _summarize(groups),
        table(columns, [_format_row(runs) for runs in groups], left=3),
        "[The tasks' images](../README.md#images-with-classes-and-masks) are public.",
    )


def main(
    data: Path,
    /,
    layouts: tuple[str, ...] = _LAYOUTS,
    ways: tuple[str, ...] = _WAYS,
    seeds: tuple[int, ...] = (0, 1, 2),
    turn: bool = True,
    runs: Path = Path("runs/lacking"),
    out: Path = _FILE,
) -> None:
    for flag, names, known_names in (("layouts", layouts, _LAYOUTS), ("ways", ways, _WAYS)):
        if unknown_names := set(names) - set(known_names):
            sys.exit(f"--{flag}: unknown {sorted(unknown_names)}; choose from {known_names}")
    torch.set_flush_denormal(True)
    whole = replace(load_task(data, turn), symmetry=Symmetry(mirrors=turn, turns=turn))
    finished = {(x.seed, x.layout, x.way) for x in read_rows(out, Outcome) if x.task == whole.name}
    for seed, layout, way in product(seeds, layouts, ways):
        if (seed, layout, way) in finished:
            continue
        say(f"layout {layout}, seed {seed}: {way}")
        task = _take_classes(whole, layout)
        torch.manual_seed(seed)
        root = runs / f"{task.name}-{layout}"
        models = _learn_at_sites(task, seed, root) if way == _OURS else _train_rival(task, way)
        outcome = Outcome(task.name, layout, way, seed, *_test(task, models), cpu_name())
        write_outcomes([*read_rows(out, Outcome), outcome], out)


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
