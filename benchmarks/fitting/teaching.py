"""What the samples of `dance fit` teach, beside pooled images, FedAvg, lone sites and a generator per site.

    python -m benchmarks.fitting.teaching classes.npz --steps 2000
    python -m benchmarks.fitting.teaching tumours.npz --no-turn --ways pooled "dance fit"

The file has `images` in bytes (n, channels, side, side), `targets` with classes (n,) or masks (n, side,
side), `site` and `is_test`. Generators are kept in --runs, so the same command resumes.

The last site never takes part. Every way trains the same small network for 500 steps, with the same shifts,
mirrorings and changes of stain. FedAvg averages it every ten steps. A generator per site is `dance fit` on
one folder, with equal steps. Each generator gives 750 samples per site, and trains five networks. Figures are
balanced accuracies or Dice scores in per cent: the mean over the networks, and their standard deviation.
Generators of version 0.12 have nothing that prevents a collapse.
"""

from __future__ import annotations

import copy
import json
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, pstdev

import numpy as np
import torch
import tyro
from PIL import Image

import dance
from benchmarks.findings import RESULTS, describe_machine
from benchmarks.markdown import table, write_page
from dance.gan.styled.students import Examples, Student, Symmetry, score_predictions, step_student

_FILE = RESULTS / "fit_teaching.json"
_LONGER = "pooled, thrice the steps"
_WAYS = ("pooled", _LONGER, "FedAvg", "alone", "dance fit", "a generator per site")
_STUDENT_STEPS = 500
_AVERAGE_STEPS = 10
_NETWORKS = 5
_SAMPLES = 750
_MIN_TEST_IMAGES = 5  # of a class that counts


@dataclass(frozen=True)
class Task:
    name: str
    train: list[Examples]  # of the sites that take part
    test: list[Examples]
    unseen: Examples
    num_classes: int
    symmetry: Symmetry


@dataclass(frozen=True)
class Outcome:
    task: str
    way: str
    at_sites: list[float]  # of each network
    at_unseen: list[float]
    seed: int = 0
    steps: int = 0  # of the generators
    cpu_s: float = 0.0
    processor: str = ""
    version: str = ""  # of the generators


def load_task(path: Path, turn: bool) -> Task:
    arrays = {name: torch.from_numpy(array) for name, array in np.load(path).items()}

    def select(rows: torch.Tensor) -> Examples:
        return Examples(arrays["images"][rows], arrays["targets"][rows])

    *sites, unseen = (arrays["site"] == number for number in arrays["site"].unique())
    train = [select(rows & ~arrays["is_test"]) for rows in sites]
    test = [select(rows & arrays["is_test"]) for rows in sites]
    num_classes = int(arrays["targets"].max()) + 1
    return Task(path.stem, train, test, select(unseen), num_classes, Symmetry(mirrors=True, turns=turn))


def _pool(sets: Sequence[Examples]) -> Examples:
    return Examples(torch.cat([x.images for x in sets]), torch.cat([x.targets for x in sets]))


def train_network(task: Task, sets: Sequence[Examples], steps: int = _STUDENT_STEPS) -> Student:
    """With several sets, this is FedAvg."""
    first = Student(sets[0].images.shape[1], task.num_classes, segments=sets[0].segments)
    students = [copy.deepcopy(first) for _ in sets]
    loops = [step_student(*pair, steps, task.symmetry) for pair in zip(students, sets, strict=True)]
    for step, _ in enumerate(zip(*loops, strict=True), 1):
        if step % _AVERAGE_STEPS == 0:
            average_students(students)
    return students[0]


def average_students(students: Sequence[Student]) -> None:
    states = [student.state_dict() for student in students]
    mean = {name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]}
    for student in students:
        student.load_state_dict(mean)


def _score(student: Student, sets: Sequence[Examples]) -> float:
    scores = []
    for examples in sets:
        counts = examples.targets.flatten().bincount()
        classes = [x for x in range(examples.segments, len(counts)) if counts[x] >= _MIN_TEST_IMAGES]
        predictions = student.predict(examples.images, Symmetry())
        scores.append(fmean(x or 0 for x in score_predictions(predictions, examples.targets, classes)))
    return 100 * fmean(scores)


def _test_networks(
    task: Task, sets: Sequence[Examples], steps: int = _STUDENT_STEPS
) -> tuple[list[float], list[float]]:
    students = [train_network(task, sets, steps) for _ in range(_NETWORKS)]
    return [_score(x, task.test) for x in students], [_score(x, [task.unseen]) for x in students]


def _race_alone(task: Task) -> list[Outcome]:
    """Each site trains two networks."""
    students = [(site, train_network(task, [x])) for site, x in enumerate(task.train) for _ in range(2)]
    at_home = [_score(student, [task.test[site]]) for site, student in students]
    at_others = [_score(student, task.test[:site] + task.test[site + 1 :]) for site, student in students]
    at_unseen = [_score(student, [task.unseen]) for _, student in students]
    return [
        Outcome(task.name, "alone, at home", at_home, at_unseen),
        Outcome(task.name, "alone, at the others", at_others, at_unseen),
    ]


def write_site(examples: Examples, folder: Path) -> Path:
    for row, (image, target) in enumerate(zip(examples.images, examples.targets, strict=True)):
        pixels = image.permute(1, 2, 0).squeeze(2)
        files = (
            {"images": pixels, "masks": target.byte()} if examples.segments else {f"class{target}": pixels}
        )
        for name, array in files.items():
            (folder / name).mkdir(parents=True, exist_ok=True)
            Image.fromarray(array.numpy()).save(folder / name / f"{row}.png")
    return folder


def _fit(task: Task, sites: Sequence[int], steps: int, seed: int, root: Path) -> float:
    """Returns the CPU time, with that of the shorter runs which it continues."""
    folders = [write_site(task.train[site], root / f"site{site}") for site in sites]
    clock = root / "cpu_s.json"
    times_s = json.loads(clock.read_text()) if clock.exists() else {}
    if str(steps) not in times_s:
        segments = task.unseen.segments
        flags = {"masks": segments, "labels": not segments, "mirror": True, "turn": task.symmetry.turns}
        start_s = sum(os.times()[:4])
        dance.gan.fit(folders, out=root / "run", steps=steps, seed=seed, evaluate=False, **flags)
        times_s[str(steps)] = sum(os.times()[:4]) - start_s
        clock.write_text(json.dumps(times_s))
    return float(sum(times_s.values()))


def _draw(root: Path, count: int) -> Examples:
    path = root / "drawn.npz"
    path.unlink(missing_ok=True)
    arguments = ["sample", str(root / "run"), "-n", str(count), "--out", str(path), "--no-all-classes"]
    subprocess.run([sys.executable, "-m", "dance", *arguments], check=True)
    arrays = np.load(path)
    images = torch.from_numpy(arrays["images"]).view(*arrays["images"].shape[:3], -1).permute(0, 3, 1, 2)
    if "masks" in arrays:
        return Examples(images, torch.from_numpy(arrays["masks"]))
    names = arrays["class_names"].tolist()
    classes = torch.tensor([int(name.removeprefix("class")) for name in names])
    return Examples(images, classes[arrays["labels"]])


def _race_generators(task: Task, way: str, steps: int, seed: int, runs: Path) -> Outcome:
    numbers = list(range(len(task.train)))
    groups = {"all": numbers} if way == "dance fit" else {str(site): [site] for site in numbers}
    cpu_s = 0.0
    sets = []
    for name, sites in groups.items():
        root = runs / f"{task.name}-{name}-seed{seed}"
        cpu_s += _fit(task, sites, steps, seed, root)
        sets.append(_draw(root, _SAMPLES * len(sites)))
    torch.manual_seed(seed)
    processor, _, _ = describe_machine().partition(",")
    return Outcome(
        task.name, way, *_test_networks(task, [_pool(sets)]), seed, steps, cpu_s, processor, dance.__version__
    )


def _format_row(outcomes: Sequence[Outcome]) -> list[str]:
    def format_scores(scores: list[float]) -> str:
        return f"{fmean(scores):.1f} ± {pstdev(scores):.1f}"

    first = outcomes[0]
    at_sites = [score for outcome in outcomes for score in outcome.at_sites]
    at_unseen = [score for outcome in outcomes for score in outcome.at_unseen]
    row = [first.task, first.way, format_scores(at_sites), format_scores(at_unseen), str(len(at_sites))]
    if not first.steps:
        return [*row, "", "", "", ""]
    means = ", ".join(f"{fmean(outcome.at_sites):.1f}" for outcome in outcomes)
    makers = [re.split(r"\W", outcome.processor)[0] for outcome in outcomes]
    minutes = [f"{x.cpu_s / 60:.0f} ({maker})" for x, maker in zip(outcomes, makers, strict=True)]
    return [*row, means, f"{first.steps:,}", ", ".join(minutes), first.version]


def _store(*new_outcomes: Outcome) -> None:
    stored = [Outcome(**row) for row in json.loads(_FILE.read_text())] if _FILE.exists() else []
    outcomes = {(x.task, x.steps, x.way, x.version, x.seed): x for x in (*stored, *new_outcomes)}
    groups: dict[object, list[Outcome]] = {}
    for key in sorted(outcomes):
        groups.setdefault(key[:-1], []).append(outcomes[key])
    _FILE.write_text(json.dumps([asdict(outcome) for outcome in outcomes.values()], indent=1) + "\n")
    columns = [
        "task",
        "way",
        "at the sites",
        "at the unseen one",
        "networks",
        "by seed",
        "steps",
        "CPU minutes",
        "version",
    ]
    rows = [_format_row(group) for group in groups.values()]
    processors = " or ".join(sorted({outcome.processor for outcome in outcomes.values()} - {""}))
    origin = f"`python -m benchmarks.fitting.teaching TASK.npz --steps STEPS` on one core of {processors}."
    method = str(__doc__).split("\n\n")[-1].strip()
    sources = "[The tasks' images](../README.md#images-with-classes-and-masks) are public."
    write_page(_FILE, "What samples teach", origin, method, table(columns, rows, left=2), sources)


def main(
    data: Path,
    /,
    ways: tuple[str, ...] = _WAYS,
    steps: int = 1200,
    seeds: tuple[int, ...] = (0, 1),
    turn: bool = True,
    runs: Path = Path("runs/teaching"),
) -> None:
    if unknown_ways := set(ways) - set(_WAYS):
        sys.exit(f"--ways: unknown {sorted(unknown_ways)}; choose from {_WAYS}")
    torch.set_flush_denormal(True)
    task = load_task(data, turn)
    for way in ways:
        torch.manual_seed(0)
        if way == "alone":
            _store(*_race_alone(task))
        elif way == _LONGER:
            _store(Outcome(task.name, way, *_test_networks(task, [_pool(task.train)], 3 * _STUDENT_STEPS)))
        elif way in ("pooled", "FedAvg"):
            sets = [_pool(task.train)] if way == "pooled" else task.train
            _store(Outcome(task.name, way, *_test_networks(task, sets)))
        else:
            for seed in seeds:
                _store(_race_generators(task, way, steps, seed, runs))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
