"""The images of each task, and their division over sites."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor
from torch.nn import functional

import dance.data
from benchmarks.own_gan.tasks import Task

FLOWERS = ("dandelion", "roses", "sunflowers")
MIN_PHOTOGRAPHS = 2000
_FLOWER_SIDE = 24
_HELD_OUT_FLOWERS = 1000
_TRAIN_IMAGES = 3200
_TEST_IMAGES = 2000
_DIRICHLET_IMAGES = 3000
_MIN_EDGE = 1.0  # the range of the 2 x 2 pixels at an edge, in images from -1 to 1


@dataclass(frozen=True)
class Images:
    """Pixels in [-1, 1], each image with its condition: its class, or the drawing that it is made from."""

    pixels: Tensor
    conditions: Tensor

    def __len__(self) -> int:
        return len(self.pixels)

    def select(self, rows: Tensor) -> Images:
        return Images(self.pixels[rows], self.conditions[rows])

    def draw(self, count: int) -> Images:
        return self.select(torch.randint(len(self), (count,)))

    def split(self, parts: int) -> list[Images]:
        return [self.select(rows) for rows in torch.arange(len(self)).tensor_split(parts)]


def join_images(parts: Sequence[Images]) -> Images:
    return Images(torch.cat([part.pixels for part in parts]), torch.cat([part.conditions for part in parts]))


def divide_train_images(task: Task) -> list[Images]:
    """Returns the images of each site: equal parts of the images sorted by class, or Dirichlet shares."""
    train, _ = _load_images(task.data, task.photographs)
    if task.data != "mnist-dirichlet":
        return train.split(task.sites)
    parts = dance.data.partition(train.conditions, "dirichlet:0.1", task.sites, seed=0)
    return [train.select(torch.as_tensor(rows)) for rows in parts]


def load_test_images(task: Task) -> Images:
    """Returns images that no site has, sorted by class."""
    _, test = _load_images(task.data, task.photographs)
    return test


@cache
def load_dataset(name: str) -> dance.data.ImageData:
    return dance.data.load(name)


def list_photographs(folder: Path) -> list[Path]:
    """Returns the files of the three kinds of flowers, at any depth, in the order of their names."""
    files = [file for file in folder.rglob("*.jpg") if file.parent.name in FLOWERS]
    return sorted(files, key=lambda file: file.name)


@cache
def _load_images(name: str, photographs: Path | None) -> tuple[Images, Images]:
    if name == "flowers":
        assert photographs is not None
        return _load_flowers(photographs)
    data = load_dataset("mnist" if name.startswith("mnist") else "fashion-mnist")
    assert data.labels is not None
    assert data.test_labels is not None
    train = Images(data.images, data.labels)
    test = Images(data.test_images, data.test_labels)
    if name in ("mnist-dirichlet", "mnist-padded"):
        return _pad(_sort_first(train, _DIRICHLET_IMAGES)), _pad(_sort_first(test, len(test)))
    train = _sort_first(train, _TRAIN_IMAGES)
    test = _sort_first(test, _TEST_IMAGES)
    return (_trace_edges(train), _trace_edges(test)) if name == "edges" else (train, test)


def _load_flowers(folder: Path) -> tuple[Images, Images]:
    files = list_photographs(folder)
    pixels = torch.stack([_read_photograph(file) for file in files])
    labels = torch.tensor([FLOWERS.index(file.parent.name) for file in files])
    order = torch.randperm(len(files), generator=torch.Generator().manual_seed(0))
    train = Images(pixels, labels).select(order[_HELD_OUT_FLOWERS:])
    test = Images(pixels, labels).select(order[:_HELD_OUT_FLOWERS])
    return _sort_first(train, len(train)), _sort_first(test, len(test))


def _read_photograph(file: Path) -> Tensor:
    with Image.open(file) as image:
        square = ImageOps.fit(image.convert("RGB"), (_FLOWER_SIDE, _FLOWER_SIDE))
    return torch.from_numpy(np.array(square)).permute(2, 0, 1) / 127.5 - 1


def _sort_first(images: Images, count: int) -> Images:
    return images.select(images.conditions[:count].argsort(stable=True))


def _pad(images: Images) -> Images:
    return Images(functional.pad(images.pixels, [2] * 4, value=-1.0), images.conditions)


def _trace_edges(images: Images) -> Images:
    """Returns the images with drawings of their edges, in black and white, as conditions."""
    padded = functional.pad(images.pixels, [0, 1, 0, 1], value=-1.0)
    ranges = functional.max_pool2d(padded, 2, 1) + functional.max_pool2d(-padded, 2, 1)
    return Images(images.pixels, torch.where(ranges > _MIN_EDGE, 1.0, -1.0))
