"""Runs `dance fit`, `sample` and `learn` on two tiny sites in an empty folder. It needs the extra fit."""

from __future__ import annotations

import csv
import tempfile
from pathlib import Path

import numpy as np
from PIL import Image
from uses import run

SITES = ("north", "south")
CLASSES = ("dark", "light")
IMAGES_PER_CLASS = 30  # enough for a site to hold some out, and so to be scored


def write_sites(folder: Path) -> None:
    rng = np.random.default_rng(0)
    for site in SITES:
        for label, name in enumerate(CLASSES):
            (folder / site / name).mkdir(parents=True)
            for number in range(IMAGES_PER_CLASS):
                pixels = 128 * label + rng.integers(0, 128, (32, 32, 3), dtype=np.uint8)
                Image.fromarray(pixels).save(folder / site / name / f"{number}.png")


def try_commands(folder: Path) -> None:
    write_sites(folder)
    run("dance fit", "python -m dance fit north south --labels --steps 4 --out run", folder)
    assert (folder / "run/generator.pt2").is_file()

    run("dance sample", "python -m dance sample run -n 4 --out drawn.npz", folder)
    assert len(np.load(folder / "drawn.npz")["images"]) == 4

    learn = "python -m dance learn run north --steps 20 --no-compare --out model.pt2"
    run("dance learn", learn, folder)
    run("a prediction by the stored network", f"{learn} --predict south", folder)
    with open(folder / "model_south.csv", encoding="utf-8-sig", newline="") as file:
        predictions = [row["predicted class"] for row in csv.DictReader(file)]
    assert len(predictions) == len(CLASSES) * IMAGES_PER_CLASS
    assert set(predictions) <= set(CLASSES)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        try_commands(Path(scratch))
