"""Short runs of the GANs of `dance train`, and one whose labels come from a table."""

from __future__ import annotations

import pickle
import shutil
from pathlib import Path

import numpy as np
from PIL import Image
from released import contents, run_states
from released.generators import dance

from dance.gan import AcganConfig, RunConfig, load_generator, run

RUNS = {
    "model-parallel": {},
    "adaptive": {
        "layout": "adaptive",
        "partition": "classes:5",
        "acgan": AcganConfig(sync_period=2, switch_after=2, switch_above=0.0),
    },
    "data-parallel": {"layout": "data-parallel", "acgan": AcganConfig(sync_period=2)},
    "md-gan": {"algorithm": "md-gan"},
    "fl-gan": {"algorithm": "fl-gan", "codecs": {"model": "sign"}},
    "gossip-gan": {"algorithm": "gossip-gan"},
}
LABELS = ["mnist", "svhn", "usps"]
_UNREAD = shutil.ignore_patterns("*.png", "*.pt2", "*.html")


def write(folder: Path) -> None:
    """Trains in the current directory, and copies the runs and a pickled generator to ``folder``."""
    # Batches of which four make an epoch, so that the rivals exchange models, too.
    small = {"d_nodes": 2, "rounds": 8, "batch_size": 256, "g_widths": (8,), "d_widths": (8,), "latent": 8}
    every = {"evaluate_every": 8, "evaluate_images": 100, "checkpoint_every": 8}
    for name, settings in RUNS.items():
        run(RunConfig(simulate=True, out=name, **small, **every, **settings))
        shutil.copytree(name, folder / "runs" / name, ignore=_UNREAD)
    (folder / "generator.pickle").write_bytes(pickle.dumps(load_generator("adaptive")))


def write_labelled(folder: Path) -> None:
    """Trains in the current directory, and copies the images in sources/ and their run/ to ``folder``."""
    Path("sources").mkdir()
    lines = ["file,dataset"]
    for index in range(48):
        Image.fromarray(np.full((8, 8), 5 * index, "uint8")).save(f"sources/{index:03}.png")
        lines.append(f"{index:03}.png,{LABELS[index % len(LABELS)]}")
    Path("sources/meta.csv").write_text("\n".join(lines))
    data = ("--data", "sources", "--conditional", "--simulate", "--d-nodes", 2, "--batch-size", 8)
    small = ("--rounds", 2, "--g-widths", 8, "--d-widths", 8, "--latent", 8, "--evaluate-every", 0)
    assert dance("train", *data, *small, "--out", "run") == 0
    shutil.copytree("sources", folder / "sources")
    shutil.copytree("run", folder / "run", ignore=_UNREAD)


def find_losses(folder: Path, again: Path) -> list[str]:
    """Resumes a copy ``again`` of a run of experts without training. Returns what its checkpoint lacks."""
    newest = max(folder.glob("checkpoints/round-*"))
    rounds = int(newest.name.removeprefix("round-"))
    shutil.copytree(folder, again)
    assert dance("train", "--resume", again, "--rounds", rounds) == 0
    stored = {path.stem: contents.read(path) for path in newest.glob("node-*.safetensors")}
    loaded = {f"node-{rank:03}": state for rank, state in run_states.read_present(again).items()}
    loaded["node-000"] = contents.read(again / "checkpoints" / newest.name / "finished.safetensors")
    loaded["plans"] = [contents.read(path)["objects"]["plan"] for path in again.rglob("rank-*.safetensors")]
    return contents.find_losses(contents.list_leaves(stored), contents.list_leaves(loaded))
