"""Generators of photographs and clothes, trained and scored by the commands that users run.

    python -m benchmarks.pictures --flowers FOLDER --cars cars.npz              all cases: hours
    python -m benchmarks.pictures --flowers FOLDER --cases flower --seeds 0 --flags="--rounds 3000"
    python -m benchmarks.pictures --cases fashion --flags="--algorithm gaussians"

FOLDER has train/KIND and val/KIND, as made from TensorFlow's flower_photos. The cases are

    flower   one node with one kind, at 64 pixels
    kinds    each kind alone, then three nodes with one kind each and one joined generator
    cars     one node with the cars of CIFAR-10
    fashion  Fashion-MNIST, 8 nodes of two classes, the default algorithm
    ac-gan   the same by AC-GAN, with 10 MB a node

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
from typing import Any, Literal

import tyro

from benchmarks.markdown import table
from dance.base.write_text import digest

Case = Literal["flower", "kinds", "cars", "fashion", "ac-gan"]
Row = list[str]
COLUMNS = ("", "kB a node", "CPU s", "KID", "coverage", "recall", "copies", "in features")
SCORES = {"kid": ".2f", "coverage": ".2f", "recall": ".2f", "copies": ".3f", "feature_copies": ".3f"}
# The built-in scores are not wanted, so they should cost little.
QUIET = "--simulate --evaluate-every 0 --evaluate-images 100 --evaluate-accuracy off --resume auto"
EXPERTS = "--algorithm", "experts"  # the default, but for a single node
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
    cases: tuple[Case, ...] = ("flower", "kinds", "cars", "fashion", "ac-gan")
    seeds: tuple[int, ...] = (0, 1, 2)
    flags: str = ""
    """Further flags of every `dance train`, such as its rounds."""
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
    """Returns the folder of a run for each seed; cost.json has its CPU seconds and its kB a node."""
    words = [*map(str, flags), *QUIET.split(), *shlex.split(config.flags)]
    runs = [config.out / f"{name}-{digest(' '.join(words))}" / f"seed-{seed}" for seed in config.seeds]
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
    return ["--data", root, "--partition", "folders", "--d-nodes", len(kinds), *images, *EXPERTS]


def alone(config: Config, kind: str) -> tuple[Row, Row, float]:
    return judged(f"{kind} alone", trained(config, kind, nodes(config, [kind])), config.out / "data" / kind)


def joined(config: Config) -> Iterator[Row]:
    assert config.flowers is not None
    kinds = sorted(path.name for path in (config.flowers / "train").iterdir() if path.is_dir())[:3]
    runs = trained(config, "joined", [*nodes(config, kinds), "--conditional"])
    for kind in kinds:
        *rows, kid_alone = alone(config, kind)
        samples = [run / f"{kind}.npz" for run in runs]
        for run, file in zip(runs, samples, strict=True):
            if not file.exists():
                dance("sample", run, "--classes", kind, "-n", 1000, "--out", file)
        _, row, kid = judged(kind, runs, config.out / "data" / kind, sources=samples)
        yield from (*rows, [f"{kind} joined: {kid / kid_alone:.2f} x the KID alone", *row[1:]])


def rows_of(case: Case, config: Config) -> Sequence[Row]:
    if case == "flower":
        return alone(config, config.kind)[:2]
    if case == "kinds":
        return [*joined(config)]
    if case == "cars":
        runs = trained(config, case, ["--data", config.cars, "--d-nodes", 1, *EXPERTS])
        return judged(case, runs, config.cars, count=500)[:2]
    own = " --algorithm ac-gan --model painter --megabytes 10" if case == "ac-gan" else ""
    return judged(case, trained(config, case, (FASHION + own).split()), "fashion-mnist")[:2]


def main(config: Config) -> None:
    for flag, cases in (("flowers", {"flower", "kinds"}), ("cars", {"cars"})):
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
