"""Counts the failed runs of `dance fit`, and reports the worst run beside the median.

    python -m benchmarks.fitting.collapses cells.npz
    python -m benchmarks.fitting.collapses cells.npz --cases "30 images" --python OTHER_VENV/bin/python

The file has classes, in the format of `benchmarks.fitting.teaching`. Finished runs are stored, and skipped.

The first two cases have one class of the first site, and the three sites have no labels. The rare class has 8
images, beside up to 100 of each other class at one site. Rows of 1,200 steps have the default flags. The
others run with `--steps 600 --no-evaluate`, as all do under `--brief`.
DINOv2 compares 100 samples of each site or class with up to 100 real images that the run has
never read. A run's **coverage** and **KID** are means over its sites or classes. It has **failed** if the
coverage of any of these is below half of its median over the seeds. It has **warned** if its last line says
that it has failed or is getting worse.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median
from threading import Lock

import numpy as np
import torch
import tyro
from torch import Tensor

import dance
from benchmarks.findings import RESULTS, cpu_name, read_rows, say, write_rows
from benchmarks.fitting.teaching import Task, load_task
from benchmarks.generators.sites import ask_version, score, write_images
from benchmarks.markdown import table, write_page
from benchmarks.paper.previews import draw_previews, encode_preview
from dance.gan.styled.students import Examples, from_bytes

_FILE = RESULTS / "fit_collapses.json"
_CASES = ("30 images", "160 images", "three sites", "a rare class")
_SAMPLES = 100
_PREVIEW_SAMPLES = 12
_CLASS_IMAGES = 100
_RARE_IMAGES = 8
_SHORT_FLAGS = ("--no-evaluate", "--steps=600")  # a collapse shows within 400 steps


@dataclass(frozen=True)
class Group:
    """A site or one of its classes."""

    site: str
    label: int | None
    train: Tensor
    test: Tensor


@dataclass(frozen=True)
class Case:
    groups: Sequence[Group]
    flags: Sequence[str] = ()


@dataclass(frozen=True)
class Outcome:
    data: str
    case: str
    version: str
    seed: int
    steps: int
    kids: list[float]  # by group
    coverages: list[float]
    has_warned: bool
    preview: str  # of the group with the least coverage
    processor: str


def _select(examples: Examples, label: int | None, count: int | None) -> Tensor:
    images = examples.images if label is None else examples.images[examples.targets == label]
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    return from_bytes(images[order[:count]])


def build_case(task: Task, name: str) -> Case:
    def make_group(site: int, label: int | None, count: int | None) -> Group:
        train = _select(task.train[site], label, count)
        return Group(f"site{site}", label, train, _select(task.test[site], label, _SAMPLES))

    if name == "three sites":
        return Case([make_group(site, None, None) for site in range(3)], _SHORT_FLAGS)
    if name == "a rare class":
        counts = [_CLASS_IMAGES] * (task.num_classes - 1) + [_RARE_IMAGES]
        return Case([make_group(0, *pair) for pair in enumerate(counts)], [*_SHORT_FLAGS, "--labels"])
    return Case([make_group(0, 0, int(name.split()[0]))])


def _fit(case: Case, seed: int, root: Path, python: str) -> str:
    """Returns the last line."""
    for group in case.groups:
        write_images(group.train, root / group.site / ("" if group.label is None else f"class{group.label}"))
    sites = dict.fromkeys(group.site for group in case.groups)
    command = [python, "-I", "-m", "dance", "fit", *sites, *case.flags, f"--seed={seed}", "--out=run"]
    printed = subprocess.check_output(command, cwd=root, text=True)
    (root / "printed.txt").write_text(printed)
    return printed.splitlines()[-1]


def _draw(run: Path, group: Group) -> Tensor:
    generator = dance.gan.load_generator(run, site=group.site, allow_copies=True)
    classes = [generator.class_names.index(f"class{group.label}")] if generator.class_names else []
    return generator.sample(_SAMPLES, classes=classes)


def count_failures(runs: Sequence[Outcome]) -> int:
    coverages = np.array([run.coverages for run in runs])
    return int((coverages < np.median(coverages, 0) / 2).any(1).sum())


def _format_row(runs: Sequence[Outcome]) -> list[str]:
    first = runs[0]
    coverages = [fmean(run.coverages) for run in runs]
    kids = [fmean(run.kids) for run in runs]
    least = min(min(run.coverages) for run in runs)
    counts = [len(runs), count_failures(runs), sum(run.has_warned for run in runs)]
    figures = [median(coverages), min(coverages), least, median(kids), max(kids)]
    cells = [f"{first.steps:,}", *map(str, counts), *(f"{figure:.2f}" for figure in figures)]
    return [first.data, first.case, first.version, *cells]


def write_outcomes(outcomes: Sequence[Outcome], path: Path) -> None:
    """Keeps only the samples of each row's worst run."""
    rows: dict[str, list[Outcome]] = {}
    for run in sorted(outcomes, key=lambda x: (x.data, _CASES.index(x.case), x.version, x.seed)):
        rows.setdefault(f"{run.data}, {run.case}, {run.version}", []).append(run)
    worst_runs = {title: min(runs, key=lambda run: min(run.coverages)) for title, runs in rows.items()}
    records = [x if x is worst_runs[title] else replace(x, preview="") for title in rows for x in rows[title]]
    write_rows(path, records)
    draw_previews({title: run.preview for title, run in worst_runs.items()}, path.with_suffix(".jpg"))
    columns = ["images", "case", "version", "steps", "seeds", "failed", "warned", "median coverage"]
    columns += ["worst run's", "worst site's or class's", "median KID", "worst run's"]
    processors = " or ".join(sorted({run.processor for run in outcomes}))
    write_page(
        path,
        "Failed runs of dance fit",
        f"`python -m benchmarks.fitting.collapses IMAGES.npz` on {processors}.",
        str(__doc__).split("\n\n")[-1].strip(),
        table(columns, [_format_row(runs) for runs in rows.values()], left=3),
        "[The images](../README.md#images-with-classes-and-masks) are public. Each row below has unselected "
        "samples of the worst site or class in any run.",
        f"![samples of the worst runs]({path.with_suffix('.jpg').name})",
    )


def main(
    data: Path,
    /,
    cases: tuple[str, ...] = _CASES,
    seeds: tuple[int, ...] = tuple(range(8)),
    brief: bool = False,
    jobs: int = 1,
    python: str = sys.executable,
    runs: Path = Path("runs/collapses"),
    out: Path = _FILE,
) -> None:
    if unknown_cases := set(cases) - set(_CASES):
        sys.exit(f"--cases: unknown {sorted(unknown_cases)}; choose from {_CASES}")
    task = load_task(data, turn=False)
    version = ask_version(python)
    lock = Lock()

    def measure(name: str, seed: int) -> None:
        say(f"{task.name}, {name}, seed {seed}")
        case = build_case(task, name)
        if brief and not case.flags:
            case = replace(case, flags=_SHORT_FLAGS)
        root = runs / f"{task.name}-{name}-{version}-{seed}"
        ending = _fit(case, seed, root, python)
        has_warned = "failed" in ending or "worse" in ending
        with lock:
            samples = [_draw(root / "run", group) for group in case.groups]
            kids, coverages = score(samples, [group.test for group in case.groups])
            preview = encode_preview(samples[int(np.argmin(coverages))][:_PREVIEW_SAMPLES])
            steps = dance.gan.load_generator(root / "run", all_classes=False, allow_copies=True).round
            outcome = Outcome(
                task.name, name, version, seed, steps, kids, coverages, has_warned, preview, cpu_name()
            )
            write_outcomes([*read_rows(out, Outcome), outcome], out)

    stored = read_rows(out, Outcome)
    finished = {(x.case, x.seed) for x in stored if (x.data, x.version) == (task.name, version)}
    missing = [(name, seed) for name in cases for seed in seeds if (name, seed) not in finished]
    with ThreadPoolExecutor(jobs) as pool:
        list(pool.map(lambda pair: measure(*pair), missing))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
