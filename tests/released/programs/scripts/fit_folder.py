"""Runs `dance fit` on one site, or draws from that run and resumes it. A random ResNet stands in."""

import json
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from safetensors.torch import save_file

import dance.gan

SETTINGS = {"out": "run", "image_size": 32, "labels": True, "turn": True, "evaluate": False, "device": "cpu"}


def write_resnet():
    layers = [("conv1", "bn1", 3, 64, 7)]
    for stage, (before, after) in enumerate(((64, 64), (64, 128), (128, 256)), 1):
        for block, number in ((0, 1), (0, 2), (1, 1), (1, 2)):
            name = f"layer{stage}.{block}"
            width = before if (block, number) == (0, 1) else after
            layers.append((f"{name}.conv{number}", f"{name}.bn{number}", width, after, 3))
        layers.append((f"layer{stage}.0.downsample.0", f"layer{stage}.0.downsample.1", before, after, 1))
    weights = {}
    for conv, norm, before, after, kernel in layers:
        weights[f"{conv}.weight"] = torch.randn(after, before, kernel, kernel) / (before * kernel**2) ** 0.5
        for name, value in (("weight", 1.0), ("bias", 0.1), ("running_mean", 0.0), ("running_var", 1.0)):
            weights[f"{norm}.{name}"] = torch.full((after,), value)
    Path("networks/resnet18.a1_in1k").mkdir(parents=True)
    save_file(weights, "networks/resnet18.a1_in1k/model.safetensors")
    os.environ["DANCE_PRETRAINED"] = "networks"


def write_site():
    for index in range(16):
        folder = Path("site", ("dark", "light")[index % 2])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((32, 32), 150 * (index % 2) + index, "uint8")).save(folder / f"{index}.png")


def draw():
    generator = dance.gan.load_generator("run")
    noise = torch.from_numpy(np.random.RandomState(0).randn(2, generator.noise_size)).float()
    return generator(noise, torch.arange(2))


write_resnet()
write_site()
if sys.argv[1] == "train":
    dance.gan.fit("site", steps=10, **SETTINGS)
    description = json.loads(Path("run/fit.json").read_text())
    Path("run/fit.json").write_text(json.dumps(description | {"folders": ["site"]}))
    for path in (*Path("run/private").iterdir(), Path("run/fit.log")):
        path.write_text(path.read_text().replace(f"{Path.cwd()}/", ""))
    for name in ("samples.png", "generator.pt2"):
        Path("run", name).unlink()
    for name in ("networks", "site"):
        shutil.rmtree(name)
else:
    before = draw()
    dance.gan.fit("site", steps=12, **SETTINGS)
    assert 0 < (draw() - before).abs().mean() < 0.5
    results = {"steps": [dance.gan.load_generator("run").round], "samples": before.flatten()[::37].tolist()}
