"""A resumed run reads a doubtful table of labels as it did when it began."""

from __future__ import annotations

import json

import numpy as np
import pytest
from PIL import Image

from dance.gan import RunConfig
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train

pytestmark = pytest.mark.medium


def write_table(folder, headings, cells):
    lines = [f"{index}.png,{cells[index % len(cells)]}" for index in range(24)]
    (folder / "meta.csv").write_text("\n".join([f"file,{headings}", *lines]))


def read_digests(run):
    [path] = run.glob("checkpoints/*/data-1.json")
    meta = json.loads(path.read_text())
    return meta["data"], meta["labels"]


@pytest.mark.parametrize(
    ("headings", "cells", "plain_headings", "settings"),
    [
        ("dataset", ["mnist", "svhn"], "label", {"conditional": True}),
        ("phase", ["train", "val"], "label", {"conditional": True}),
        ("phase", ["train", "val"], "label", {"partition": "classes:1"}),
        ("dataset", ["mnist", "svhn", ""], "split", {}),
        ("kind,is_train", ["cat,0", "dog,1", ",1"], "text,split", {}),
    ],
)
def test_the_checkpoint_decides(tmp_path, headings, cells, plain_headings, settings):
    """The plain headings give a first run the labels that a release has found under the doubtful ones."""
    folder = tmp_path / "images"
    folder.mkdir()
    for index, image in enumerate(np.random.default_rng(0).integers(0, 256, (24, 8, 8), np.uint8)):
        Image.fromarray(image).save(folder / f"{index}.png")
    run = tmp_path / "run"
    write_table(folder, plain_headings, cells)
    settings = {"d_nodes": 2, "batch_size": 4, "simulate": True, "evaluate_images": 100, **settings}
    train(RunConfig(data=str(folder), out=str(run), rounds=1, **settings))
    digests = read_digests(run)

    write_table(folder, headings, cells)
    train(RunConfig(resume=str(run), rounds=2))
    assert checkpoint.round_of(checkpoint.latest(run)) == 2
    assert read_digests(run) == digests
