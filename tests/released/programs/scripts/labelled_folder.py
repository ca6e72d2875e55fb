"""Reads folders of images whose labels are in a table, or trains a conditional GAN on one and resumes it."""

import json
import sys
from pathlib import Path

import numpy as np
from PIL import Image

import dance.data
from dance.cli import main

TABLES = {
    "sources": ("meta.csv", "dataset", ["mnist", "svhn", "usps"]),
    "grades": ("skin_folds.csv", "grade", [0, 1, 2, 3]),
    "tumours": ("train_test.csv", "malignant", [0, 1]),
    "animals": ("labels.csv", "label", ["cat", "dog"]),
}
TRAIN = (
    "--data sources --conditional --simulate --d-nodes 2 --rounds 2 --batch-size 8 --g-widths 8 --d-widths 8 "
    "--latent 8 --evaluate-every 0 --out run"
)


def write_folder(name):
    table, heading, labels = TABLES[name]
    Path(name).mkdir()
    lines = [f"file,{heading}"]
    for index in range(48):
        Image.fromarray(np.full((8, 8), 5 * index, "uint8")).save(f"{name}/{index:03}.png")
        lines.append(f"{index:03}.png,{labels[index % len(labels)]}")
    Path(name, table).write_text("\n".join(lines))


if sys.argv[1] == "read":
    for name in TABLES:
        write_folder(name)
        print(f"{name}: {dance.data.load(name).num_classes} classes")
elif sys.argv[1] == "train":
    write_folder("sources")
    assert main(["train", *TRAIN.split()]) == 0
    for path in [*Path("run").glob("*.png"), *Path("run").glob("*.pt2"), *Path("run").glob("*.html")]:
        path.unlink()
else:
    assert main(["train", "--resume", "run", "--rounds", "4"]) == 0
    results = {"steps": [json.loads(Path("run/summary.json").read_text())["rounds"]]}
