"""The files of `dance fit` and of the commands that build on it, for two sites with classes and masks.

    north/, south/         the sites' images and masks
    north.csv, south.csv   the tables of --dry-run, in which the masks were then given names
    run/                   the run, with its teachers in the sites' checkpoints
    copy/                  what north has received with --share-generator; south has kept its style
    classifier.pt2, segmenter.pt2    networks of `dance learn`
    drawn/, verdicts/      a set with a copy for each site; north's verdict is applied, and south's is not
    generator.pickle       what `load_generator` returned for the run
    outputs.npz            what the generators and the learned networks make of fixed inputs

All functions work in the current directory.
"""

from __future__ import annotations

import csv
import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import tiny_dino
import tiny_resnet
import torch
from PIL import Image
from ports import reserved_port
from released.generators import dance

from dance import gan

STEPS = 4
FLAGS = ("--labels", "--masks", "--mirror", "--image-size", 32, "--device", "cpu")
CLASSES = {"north": ("cyst", "Solid mass"), "south": ("cyst", "007")}
MASK_NAMES = {"north": {1: "liver", 2: "tumour"}, "south": {3: "Gefäß", 7: "tumour"}}
TABLES = [f"{site}.csv" for site in CLASSES]
IMAGES_PER_CLASS = 30


def write_networks(folder: Path) -> None:
    """Writes networks with random weights, for DANCE_PRETRAINED=folder."""
    tiny_resnet.write(folder, width=64)
    tiny_dino.write(folder)


def draw(generator: Any) -> Any:
    """Returns what a generator makes of fixed noise, for the two classes of north."""
    noise = torch.from_numpy(np.random.RandomState(0).randn(2, generator.noise_size)).float()
    labels = torch.tensor([generator.class_names.index(name) for name in CLASSES["north"]])
    with torch.no_grad():
        return generator(noise, labels).numpy()


def compute_outputs() -> dict[str, Any]:
    outputs = {
        folder: draw(gan.load_generator(folder, all_classes=False)) for folder in ("run", "run/best", "copy")
    }
    outputs["south"] = draw(gan.load_generator("run", site="south", all_classes=True))
    images = torch.from_numpy(np.random.RandomState(1).rand(2, 3, 32, 32)).float()
    for name in ("classifier", "segmenter"):
        outputs[name] = torch.export.load(f"{name}.pt2").module()(images).detach().numpy()
    return outputs


def read_table(path: str | Path) -> list[dict[str, str]]:
    return list(csv.DictReader(Path(path).read_text("utf-8-sig").splitlines()))


def _write_site(site: str, seed: int) -> None:
    """Writes discs or rings, whose halves are two structures. A patient has two images."""
    random = np.random.RandomState(seed)
    y, x = np.mgrid[:32, :32]
    colours = np.array([(40, 100, 160), (190, 60, 90), (180, 170, 60)])
    for label, name in enumerate(CLASSES[site]):
        folder = Path(site, name)
        folder.mkdir(parents=True)
        for index in range(IMAGES_PER_CLASS):
            centre_y, centre_x = random.randint(8, 24, size=2)
            radii = np.hypot(y - centre_y, x - centre_x)
            is_inside = abs(radii - 7) < 2 if label else radii < 6
            structures = is_inside * (1 + (x > 15))
            texture = random.randint(-25, 25, size=(4, 4, 1)).repeat(8, 0).repeat(8, 1)
            mask = np.array([0, *MASK_NAMES[site]])[structures]
            stem = f"P{label}{index // 2:02}_{index % 2}"
            Image.fromarray((colours[structures] + texture).astype(np.uint8)).save(folder / f"{stem}.png")
            Image.fromarray(mask.astype(np.uint8)).save(folder / f"{stem}_mask.png")


def _write_tables(scratch: Path) -> None:
    assert dance("fit", *CLASSES, *FLAGS, "--patient-pattern", "P[0-9]+", "--dry-run", "--out", scratch) == 0
    for site, names in MASK_NAMES.items():
        rows = read_table(scratch / "private" / f"{site}.csv")
        rows[0]["mask values"] = " | ".join(f"{value}={name}" for value, name in names.items())
        with open(f"{site}.csv", "w", encoding="utf-8", newline="") as file:
            table = csv.DictWriter(file, rows[0])
            table.writeheader()
            table.writerows(rows)
        _remove_folders(Path(f"{site}.csv"), scratch)


def _share_generator(scratch: Path) -> None:
    with reserved_port() as port:
        assert dance("invite", f"127.0.0.1:{port}", *CLASSES, "--out", scratch) == 0
        parties = {
            "hub": ("--start-from", "run", "--share-generator", "--steps", 2, "--out", scratch / "hub"),
            "north": ("north.csv", "--share-generator", "--out", "copy"),
            "south": ("south.csv", "--out", scratch / "south"),
        }
        processes = []
        for name, words in parties.items():
            command = (sys.executable, "-m", "dance", "fit", *words, *FLAGS)
            invitation = scratch / f"{name}.invitation"
            processes.append(subprocess.Popen([*map(str, command), "--invitation", invitation]))
        assert [process.wait() for process in processes] == [0, 0, 0]
    shutil.rmtree("copy/checkpoints")  # they are of no use without those of the hub


def _write_verdicts() -> None:
    assert dance("sample", "run", "-n", 12, "--all-classes", "--out", "drawn") == 0
    samples = sorted(Path("drawn/imagesTr").iterdir())
    for site, sample in zip(CLASSES, (samples[3], samples[8]), strict=True):
        trained = next(row for row in read_table(f"{site}.csv") if row["split"] == "train")
        shutil.copy(trained["path"], sample)
    for table in TABLES:
        gan.check("drawn", table, run="run", out="verdicts")
    gan.clear("drawn", ["verdicts/north.json"])


def _remove_folders(path: Path, scratch: Path) -> None:
    content = path.read_bytes().replace(f"{Path.cwd()}/".encode(), b"")
    path.write_bytes(content.replace(str(scratch).encode(), b"elsewhere"))


def write(scratch: Path) -> None:
    """``scratch`` is an empty folder for what is not kept."""
    write_networks(scratch)
    os.environ["DANCE_PRETRAINED"] = str(scratch)
    for seed, site in enumerate(CLASSES):
        _write_site(site, seed)
    _write_tables(scratch / "dry")
    assert dance("fit", *TABLES, *FLAGS, "--steps", STEPS, "--out", "run") == 0
    _share_generator(scratch)
    gan.learn("run", "north.csv", out="classifier.pt2", masks=False, steps=2, compare=False)
    gan.learn("run", "north.csv", out="segmenter.pt2", steps=2, compare=False)
    _write_verdicts()
    Path("generator.pickle").write_bytes(pickle.dumps(gan.load_generator("run", all_classes=False)))
    np.savez("outputs.npz", **compute_outputs())
    for older in sorted(Path("run").glob("checkpoints/*/*"))[:-1]:
        shutil.rmtree(older)
    for path in [*Path().glob("*/private/**/*"), *Path().glob("*/fit.log")]:
        if path.is_file():
            _remove_folders(path, scratch)
    for path in [*Path().glob("*/report.html"), *Path().glob("**/samples.png")]:
        path.unlink()  # no program reads these pictures
