"""Patches of tensors and of checkpoints, a packet of the codec `lossless`, and a publisher's folder."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file

import dance
from dance import cli
from dance.patches import Publisher, diff

VERSIONS = 4
_CHANGED = {"bfloat16": 0.01, "float16": 0.1, "float32": 1.0, "int64": 0.1}


def weights(version: int) -> dict[str, torch.Tensor]:
    """Tensors of which a hundredth, a tenth or everything changes with each version, and a tied one."""
    random, found = np.random.RandomState(0), {}  # its stream never changes
    for dtype, share in _CHANGED.items():
        values = random.randint(-(2**15), 2**15, size=(20, 30))
        moves = random.randint(-500, 500, size=(9, 20, 30)) * (random.rand(9, 20, 30) < share)
        found[dtype] = torch.from_numpy((values + moves[:version].sum(0)) / 64).to(getattr(torch, dtype))
    return {**found, "tied": found["bfloat16"]}


def write(folder: Path) -> None:
    """Writes into ``folder``. Its old/ and new/ are checkpoints of versions 1 and 2."""
    folder.mkdir()
    (folder / "tensors.patch").write_bytes(diff(weights(1), weights(2)).to_bytes())
    (folder / "full.patch").write_bytes(diff({}, weights(2)).to_bytes())
    (folder / "lossless.packet").write_bytes(dance.encode(weights(1)["bfloat16"], "lossless").to_bytes())
    for version, name in enumerate(("old", "new"), 1):
        (folder / name).mkdir()
        (folder / name / "config.json").write_text(f'{{"version": {version}}}\n')
        save_file({key: weights(version)[key] for key in _CHANGED}, folder / name / "model.safetensors")
    assert (
        cli.main(["diff", str(folder / "old"), str(folder / "new"), "-o", str(folder / "files.patch")]) == 0
    )
    live = weights(1)
    publisher = Publisher(live, folder / "published", full_every=2)
    for version in range(1, VERSIONS + 1):
        for name, values in weights(version).items():
            live[name].copy_(values)
        publisher.publish()
