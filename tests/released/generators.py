"""Runs of experts and moments, files of `dance by-hand`, privacy ledgers, and what the generators draw."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import torch

from dance import cli
from dance.gan import load_generator

NODES = ("node-1", "node-2")
SMALL = ("--rounds", 8, "--g-widths", 8, "--d-widths", 8, "--latent", 8)
RUNS = ("experts", "distilled", "moments", "joined", "joined-private", "gaussians")


def dance(*words: object) -> int:
    return cli.main([str(word) for word in words])


def write_photos() -> None:
    """Writes photos/NODE/CLASS/*.png: 120 grey images of 4 x 4 pixels in each of two classes and nodes."""
    from PIL import Image

    random = np.random.RandomState(0)  # its stream never changes
    for node in NODES:
        for label in (0, 1):
            folder = Path("photos", node, str(label))
            folder.mkdir(parents=True)
            for k, image in enumerate(random.randint(100, size=(120, 4, 4)) + 150 * label):
                Image.fromarray(image.astype(np.uint8)).save(folder / f"{k}.png")


def inputs(noise_size: int, *, labelled: bool) -> tuple[torch.Tensor, ...]:
    noise = torch.from_numpy(np.random.RandomState(1).randn(8, noise_size)).float()
    return (noise, torch.arange(8) % 2) if labelled else (noise,)


def drawn(run: str | Path) -> Any:
    """What the generator of a run makes of fixed noise."""
    generator = load_generator(run)
    with torch.no_grad():
        return generator(*inputs(generator.noise_size, labelled=bool(generator.class_names))).numpy()


def write(folder: Path) -> None:
    """Runs everything in the current directory, which is empty, and copies the results to ``folder``."""
    write_photos()
    data = ("--data", "photos", "--partition", "folders", "--d-nodes", 2)
    train = ("train", "--simulate", *data, "--evaluate-images", 100)
    experts = (*train, "--algorithm", "experts", *SMALL, "--checkpoint-every", 8)
    own = {node: ("--data", f"photos/{node}") for node in NODES}
    commands = [
        (*experts, "--out", "experts"),
        (*experts, "--experts.distil", 8, "--out", "distilled"),
        (*train, "--epsilon", 2, "--out", "moments"),
        (*train, "--algorithm", "gaussians", "--out", "gaussians"),
        *(("by-hand", "summary", *own[node], "--name", node) for node in NODES),
        ("by-hand", "plan", "node-1.summary", "node-2.summary", "--out", ".", *SMALL),
        *(("by-hand", "train", *own[node], "--plan", f"{node}.plan") for node in NODES),
        ("by-hand", "join", "node-1.generator", "node-2.generator", "--out", "joined"),
        *(("by-hand", "private", *own[node], "--name", node, "--epsilon", 2) for node in NODES),
        ("by-hand", "join", "node-1.private", "node-2.private", "--out", "joined-private"),
        ("data", "spent", "photos/node-1", "--limit", 3.2),
    ]
    for words in commands:
        assert dance(*words) == 0, words
    np.savez("drawn.npz", **{run: drawn(run) for run in RUNS})
    for node in NODES:
        Path("photos", node, "privacy.json").rename(f"{node}.privacy.json")
    shutil.copytree(".", folder, ignore=shutil.ignore_patterns("photos", "*.run", "*.png", "*.pt2", ".*"))
    shutil.copy("experts/generator.pt2", folder / "experts")
