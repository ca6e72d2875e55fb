"""Generators of photographs and clothes, trained and scored by the commands that users run.

    python -m benchmarks.generators.pictures --flowers FOLDER --cars cars.npz              all cases: hours
    python -m benchmarks.generators.pictures --flowers FOLDER --cases flower --seeds 0 --flags="--rounds 800"
    python -m benchmarks.generators.pictures --cases fashion --flags="--algorithm gaussians"

FOLDER has train/KIND and val/KIND, as made from TensorFlow's flower_photos. The cases are

    flower   one node with one kind, at 64 pixels
    kinds    each kind alone, then three nodes with one kind each and one joined generator
    small    one node with 60 photographs of that kind
    few      8 nodes with 30 photographs each: alone, and together by AC-GAN, MD-GAN and FL-GAN
    cars     one node with the cars of CIFAR-10
    fashion  Fashion-MNIST, 8 nodes of two classes, the default algorithm
    ac-gan   the same by AC-GAN with the painter

The photographs also have rows for the Gaussians, and for real images as WebP at equal bytes.
Scores are those of `dance evaluate`. CPU seconds are of the whole `dance train`, with its start and export.
Finished runs in --out are not trained again; a sheet of unchosen images lies beside them.
"""

from __future__ import annotations

import json
import resource
import shlex
import shutil
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import tyro

from benchmarks.generators.webp import as_webp
from benchmarks.markdown import table
from dance.base.write_text import hash_text
from dance.data import Fit, load

Case = Literal["flower", "kinds", "small", "few", "cars", "fashion", "ac-gan"]
Row = list[str]
COLUMNS = ("", "kB per node", "CPU s", "KID", "coverage", "recall", "copies", "in features")
SCORES = {"kid": ".2f", "coverage": ".2f", "recall": ".2f", "copies": ".3f", "feature_copies": ".3f"}
# The built-in scores are not wanted, so they should cost little.
QUIET = "--simulate --evaluate-every 0 --evaluate-images 100 --evaluate-accuracy off --resume auto"
# Rounds of the painter within the CPU seconds that a case is allowed: 400 for a flower, and 150 for cars.
ROUNDS = {"flower": 3300, "kinds": 700, "small": 1600, "few": 400, "cars": 1200, "ac-gan": 120}
FASHION = "--data fashion-mnist --partition classes:2 --d-nodes 8"


@dataclass(frozen=True, kw_only=True)
class Config:
    flowers: Path | None = None
    """Photographs in train/KIND and val/KIND."""
    kind: str = "sunflowers"
    """The kind of the case flower."""
    image_size: int = 64
    """Pixels a side of the flowers."""
    cars: Path | None = None
    """The images of one class of CIFAR-10 with a test split, in any form that dance reads."""
    cases: tuple[Case, ...] = get_args(Case)
    seeds: tuple[int, ...] = (0, 1, 2)
    methods: tuple[str, ...] = ("experts", "ac-gan", "md-gan", "fl-gan")
    """The algorithms of the case few."""
    flags: str = ""
    """Further flags of every `dance train`, such as other rounds."""
    out: Path = Path("runs/pictures")


def dance(*words: object, capture: bool = False) -> str:
    """Runs a command, whose output goes to standard error unless it is captured."""
    given = [*map(str, words)]
    print("$ dance", shlex.join(given), file=sys.stderr, flush=True)
    out = subprocess.PIPE if capture else sys.stderr
    done = subprocess.run([sys.executable, "-m", "dance", *given], stdout=out, text=True, check=False)
    if done.returncode:
        raise SystemExit(done.returncode)
    return done.stdout


def cpu_seconds() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def trained(config: Config, name: str, flags: Sequence[object]) -> list[Path]:
    """Returns the folder of a run for each seed; cost.json has its CPU seconds and its kB per node."""
    # A flag about rounds would make a network the default.
    quiet = QUIET.replace("--evaluate-every 0", "") if name == "fashion" else QUIET
    words = [*map(str, flags), *quiet.split(), *shlex.split(config.flags)]
    runs = [config.out / f"{name}-{hash_text(' '.join(words))}" / f"seed-{seed}" for seed in config.seeds]
    for seed, run in zip(config.seeds, runs, strict=True):
        if not (run / "cost.json").exists():
            before = cpu_seconds()
            dance("train", *words, "--seed", seed, "--out", run)
            sent = json.loads((run / "summary.json").read_text())["bytes_per_node"]
            (run / "cost.json").write_text(json.dumps({"kB": sent / 1e3, "cpu_s": cpu_seconds() - before}))
    return runs


def cell(values: Sequence[float | None], form: str) -> str:
    """Returns the mean over seeds, and for several their range."""
    known = [value for value in values if value is not None]
    if not known:
        return "-"
    span = f" ({min(known):{form}} to {max(known):{form}})"
    return f"{statistics.mean(known):{form}}" + span * (f"{min(known):{form}}" != f"{max(known):{form}}")


def judged(
    name: str, runs: Sequence[Path], data: object, *, sources: Sequence[Path] = (), count: int = 1000
) -> tuple[Row, Row, float]:
    """Returns the rows of real images and of the runs, or of their samples `sources`, and the mean KID."""
    sheet = runs[0].parent / f"{Path(str(data)).stem}.png"
    flags = "--data", data, "--count", count, "--sheet", sheet, "--json"
    found: dict[str, Any] = json.loads(dance("evaluate", *(sources or runs), *flags, capture=True))
    costs = [json.loads((run / "cost.json").read_text()) for run in runs]
    real = [f"real {Path(str(data)).stem}", "", "", *(cell([found["real"][k]], f) for k, f in SCORES.items())]
    row = [name, *(cell([cost[key] for cost in costs], ",.0f") for key in ("kB", "cpu_s"))]
    row += [cell([each[key] for each in found["rows"].values()], form) for key, form in SCORES.items()]
    return real, row, statistics.mean(each["kid"] for each in found["rows"].values())


def nodes(config: Config, kinds: Sequence[str]) -> list[object]:
    """Copies the photographs to a node for each kind, and returns the flags that train on them.

    The hub has no real images. Each kind is also laid out by itself, with its held-out images, in data/KIND.
    """
    assert config.flowers is not None
    root = config.out / "nodes" / "+".join(kinds)
    for number, kind in enumerate(kinds, start=1):
        for other in kinds:
            (root / f"node-{number}" / other).mkdir(parents=True, exist_ok=True)
        places = [("train", root / f"node-{number}" / kind)]
        places += [(part, config.out / "data" / kind / part) for part in ("train", "val")]
        for part, place in places:
            shutil.copytree(config.flowers / part / kind, place, dirs_exist_ok=True)
    images = "--image-size", config.image_size, "--image-channels", 3
    return ["--data", root, "--partition", "folders", "--d-nodes", len(kinds), *images]


def alone(config: Config, kind: str, case: Case) -> tuple[Row, Row, float]:
    runs = trained(config, kind, [*nodes(config, [kind]), "--rounds", ROUNDS[case]])
    return judged(f"{kind} alone, {ROUNDS[case]} rounds", runs, config.out / "data" / kind)


def subset(config: Config, count: int) -> Path:
    """Returns a folder with `count` evenly spaced training photographs of the kind, and all held out."""
    assert config.flowers is not None
    root = config.out / "data" / f"{config.kind}-{count}"
    files = sorted((config.flowers / "train" / config.kind).iterdir())
    shutil.copytree(config.flowers / "val" / config.kind, root / "val", dirs_exist_ok=True)
    (root / "train").mkdir(exist_ok=True)
    for number in range(count):
        shutil.copy(files[number * len(files) // count], root / "train")
    return root


def rivals(config: Config, data: Path, size: int | None, d_nodes: int, count: int = 1000) -> Iterator[Row]:
    """Yields the rows of the Gaussians, and of as many real images as fit into their bytes as WebP."""
    flags = ["--data", data, "--d-nodes", d_nodes, "--algorithm", "gaussians", "--mirror"]
    runs = trained(config, f"{data.stem}-gaussians", [*flags, *(["--image-size", size] if size else [])])
    yield judged(f"{data.stem}: Gaussians", runs, data, count=count)[1]
    images, nbytes = as_webp(load(data, Fit(size=size)).images, 250_000 * d_nodes)
    (folder := config.out / f"{data.stem}-webp" / "all").mkdir(parents=True, exist_ok=True)
    np.savez(folder / "images.npz", images=((images + 1) * 127.5).round().byte().permute(0, 2, 3, 1).numpy())
    (folder / "cost.json").write_text(json.dumps({"kB": nbytes / d_nodes / 1e3, "cpu_s": None}))
    name = f"{data.stem}: {len(images)} images as WebP"
    yield judged(name, [folder], data, sources=[folder / "images.npz"], count=count)[1]


def few(config: Config) -> Iterator[Row]:
    data = subset(config, 8 * 30)
    for algorithm in config.methods:
        flags = ["--data", data, "--image-size", config.image_size, "--d-nodes", 8, "--rounds", ROUNDS["few"]]
        runs = trained(config, f"few-{algorithm}", [*flags, "--algorithm", algorithm])
        yield from judged(f"8 nodes of 30: {algorithm}", runs, data)[:2]
    yield from rivals(config, data, config.image_size, 8)


def joined(config: Config) -> Iterator[Row]:
    assert config.flowers is not None
    kinds = sorted(path.name for path in (config.flowers / "train").iterdir() if path.is_dir())[:3]
    runs = trained(config, "joined", [*nodes(config, kinds), "--conditional", "--rounds", ROUNDS["kinds"]])
    for kind in kinds:
        *rows, kid_alone = alone(config, kind, "kinds")
        samples = [run / f"{kind}.npz" for run in runs]
        for run, file in zip(runs, samples, strict=True):
            if not file.exists():
                dance("sample", run, "--classes", kind, "-n", 1000, "--out", file)
        _, row, kid = judged(kind, runs, config.out / "data" / kind, sources=samples)
        yield from (*rows, [f"{kind} joined: {kid / kid_alone:.2f} x the KID alone", *row[1:]])
        yield from rivals(config, config.out / "data" / kind, config.image_size, 1)


def rows_of(case: Case, config: Config) -> Sequence[Row]:
    if case == "flower":
        rows = alone(config, config.kind, case)[:2]
        return [*rows, *rivals(config, config.out / "data" / config.kind, config.image_size, 1)]
    if case in ("kinds", "few"):
        return [*(joined if case == "kinds" else few)(config)]
    if case == "small":
        data = subset(config, 60)
        flags = ["--data", data, "--image-size", config.image_size, "--d-nodes", 1, "--rounds", ROUNDS[case]]
        rows = judged("one node of 60", trained(config, case, flags), data)[:2]
        return [*rows, *rivals(config, data, config.image_size, 1)]
    if case == "cars":
        assert config.cars is not None
        runs = trained(config, case, ["--data", config.cars, "--d-nodes", 1, "--rounds", ROUNDS[case]])
        return [*judged(case, runs, config.cars, count=500)[:2], *rivals(config, config.cars, None, 1, 500)]
    own = f" --algorithm ac-gan --model painter --rounds {ROUNDS[case]}" if case == "ac-gan" else ""
    return judged(case, trained(config, case, (FASHION + own).split()), "fashion-mnist")[:2]


def main(config: Config) -> None:
    for flag, cases in (("flowers", {"flower", "kinds", "small", "few"}), ("cars", {"cars"})):
        if getattr(config, flag) is None and (asked := cases & {*config.cases}):
            raise SystemExit(f"the case {min(asked)} needs --{flag}; give it, or choose other --cases")
    rows: dict[str, Row] = {}
    try:
        for case in config.cases:
            rows |= {row[0]: row for row in rows_of(case, config)}
    finally:  # also what was done before a failure or Ctrl-C
        print(table(COLUMNS, [*rows.values()], left=1))


if __name__ == "__main__":
    main(tyro.cli(Config, description=__doc__))
