"""`dance fit` beside an earlier release and `dance train`, on the cells of three laboratories.

    python -m benchmarks.generators.sites fit
    python -m benchmarks.generators.sites fit --python OTHER_VENV/bin/python
    python -m benchmarks.generators.sites train --steps 820    # as many rounds as take the same time

Two fifths of each site's images are kept from the programs, and score 100 samples of that site's last
generator. Both programs train on all eight mirrorings and turns. The CPU time is that of the whole command,
with its start and its own scores. The bytes are those of the loopback device.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Literal

import torch
import tyro
from PIL import Image
from torch import Tensor

import dance
from benchmarks.findings import RESULTS
from benchmarks.markdown import table, write_page
from dance.base.threads import count_usable_cores
from dance.data.sets.cells import SITES
from dance.gan.scores import features as dinov2
from dance.gan.scores.distances import measure_coverage, measure_kid

_FILE = RESULTS / "fit.json"
_SIDE = 64
_JUDGE_SIDE = 56
_SAMPLES = 100
_MAX_HELD_OUT = 120


@dataclass(frozen=True)
class Outcome:
    program: str
    seed: int
    steps: int
    cpu_s: float | None  # None if it was not measured
    megabytes: float  # per site
    kids: list[float]
    coverages: list[float]
    machine: str


def split_cells() -> tuple[list[Tensor], list[Tensor]]:
    """Returns the training and the held-out images of each site."""
    rng = torch.Generator().manual_seed(0)
    train = []
    held_out = []
    for site in SITES:
        images = dance.data.load(dance.data.fetch("cells") / site, dance.data.Fit(size=_SIDE)).images
        order = torch.randperm(len(images), generator=rng)
        count = len(images) * 2 // 5
        train.append(images[order[count:].sort().values])
        rest = images[order[:count].sort().values]
        held_out.append(rest[torch.randperm(count, generator=rng)[:_MAX_HELD_OUT]])
    return train, held_out


def write_images(images: Tensor, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for index, pixels in enumerate(
        (127.5 * (images + 1)).round().byte().permute(0, 2, 3, 1).squeeze(3).numpy()
    ):
        Image.fromarray(pixels).save(folder / f"{index:04d}.png")


def _prepare_command(program: str, train: Sequence[Tensor], steps: int, folder: Path) -> list[str]:
    if program == "fit":
        for site, images in zip(SITES, train, strict=True):
            write_images(images, folder / site)
        return ["fit", *(str(folder / site) for site in SITES), "--turn", f"--steps={steps}"]
    for node, images in enumerate(train, 1):
        turned = torch.cat([images.rot90(count, (2, 3)) for count in range(4)])
        write_images(turned, folder / "turned" / f"node-{node}")
    flags = f"--partition=folders --d-nodes={len(SITES)} --image-size={_SIDE} --mirror --rounds={steps}"
    return ["train", f"--data={folder / 'turned'}", *flags.split()]


def _draw_samples(program: str, run: Path, train: Sequence[Tensor]) -> list[Tensor]:
    """A sample of `dance train` belongs to the site that has the image of the nearest colour."""
    if program == "fit":
        return [
            dance.gan.load_generator(run, site=site).sample(_SAMPLES, seed=SITES.index(site))
            for site in SITES
        ]
    samples = dance.gan.load_generator(run).sample(10 * _SAMPLES)
    gaps = [torch.cdist(samples.mean((2, 3)), images.mean((2, 3))).amin(1) for images in train]
    owners = torch.stack(gaps).argmin(0)
    return [samples[owners == site][:_SAMPLES] for site in range(len(SITES))]


@torch.no_grad()
def score(samples: Sequence[Tensor], held_out: Sequence[Tensor]) -> tuple[list[float], list[float]]:
    """Returns KID and coverage by site, in features that are standardized over all held-out images."""
    network = dinov2.load_dinov2(dinov2.check_judge())
    reals = [dinov2.extract_features(network, images, _JUDGE_SIDE) for images in held_out]
    fakes = [dinov2.extract_features(network, images, _JUDGE_SIDE) for images in samples]
    std, mean = torch.std_mean(torch.cat(reals), 0)
    pairs = [((real - mean) / std, (fake - mean) / std) for real, fake in zip(reals, fakes, strict=True)]
    return [measure_kid(*pair)[0] for pair in pairs], [measure_coverage(*pair) for pair in pairs]


def _count_loopback_bytes() -> int:
    return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())


def count_children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def ask_version(python: str) -> str:
    """With -I, the package in the current folder cannot hide that of the interpreter."""
    command = [python, "-I", "-c", "import dance; print(dance.__version__)"]
    return subprocess.check_output(command, text=True).strip()


def _store(outcome: Outcome) -> None:
    stored = [Outcome(**row) for row in json.loads(_FILE.read_text())] if _FILE.exists() else []
    by_run = {(each.program, each.seed): each for each in (*stored, outcome)}
    outcomes = [by_run[key] for key in sorted(by_run)]
    _FILE.write_text(json.dumps([asdict(each) for each in outcomes], indent=1) + "\n")
    rows = []
    for program in dict.fromkeys(each.program for each in outcomes):
        runs = [each for each in outcomes if each.program == program]
        rows += [_format_row(str(run.seed), [run]) for run in runs]
        rows.append(_format_row("mean", runs))
    columns = [
        "program",
        "seed",
        "steps",
        "CPU seconds",
        "MB per site",
        "KID",
        "worst site's KID",
        "coverage",
    ]
    method = str(__doc__).split("\n\n")[-1].strip()
    origin = f"`python -m benchmarks.generators.sites PROGRAM --steps STEPS` on {outcome.machine}."
    write_page(_FILE, "dance fit and dance train on cells", origin, method, table(columns, rows, left=2))


def _format_row(seed: str, runs: Sequence[Outcome]) -> list[str]:
    times_s = [run.cpu_s for run in runs if run.cpu_s is not None]
    return [
        runs[0].program,
        seed,
        f"{fmean(run.steps for run in runs):.0f}",
        f"{fmean(times_s):.0f}" if times_s else "-",
        f"{fmean(run.megabytes for run in runs):.1f}",
        f"{fmean(fmean(run.kids) for run in runs):.2f}",
        f"{fmean(max(run.kids) for run in runs):.2f}",
        f"{fmean(fmean(run.coverages) for run in runs):.2f}",
    ]


def main(
    program: Literal["fit", "train"],
    /,
    steps: int = dance.gan.FitConfig.steps,
    seeds: tuple[int, ...] = (0, 1, 2),
    out: Path = Path("runs/cells"),
    python: str = sys.executable,
) -> None:
    train, held_out = split_cells()
    name = f"{program} {ask_version(python)}"
    command = [python, "-I", "-m", "dance", *_prepare_command(program, train, steps, out)]
    machine = f"{count_usable_cores()} CPU core(s) for each run, with torch {torch.__version__}"
    for seed in seeds:
        run = out / f"{name}-{steps}-{seed}"
        if run.exists():
            sys.exit(f"{run} exists, and would resume; remove it")
        start_nbytes = _count_loopback_bytes()
        start_s = count_children_cpu_s()
        subprocess.run([*command, f"--seed={seed}", f"--out={run}"], check=True)
        cpu_s = count_children_cpu_s() - start_s
        megabytes = (_count_loopback_bytes() - start_nbytes) / 1e6 / len(SITES)
        kids, coverages = score(_draw_samples(program, run, train), held_out)
        _store(Outcome(name, seed, steps, cpu_s, megabytes, kids, coverages, machine))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
