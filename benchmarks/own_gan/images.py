"""Fashion-MNIST at 14 pixels: 800 training images, their division over sites, and the test images."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache

import torch
from torch import Tensor
from torch.nn import functional

import dance.data

SIDE = 14
CLASSES = 10
_SHARDS = 16  # each has two classes
_TRAIN_IMAGES = 25  # per shard and class
_TEST_IMAGES = 125  # per shard and class
_FIRST_TEST_IMAGE = 4000  # of each class


@cache
def load_dataset() -> tuple[Tensor, Tensor]:
    """Returns all images and their labels."""
    data = dance.data.load("fashion-mnist")
    assert data.labels is not None
    return functional.avg_pool2d(data.images, 2), data.labels


def divide_train_images(sites: int) -> list[Tensor]:
    """Returns the images of each site: a shard at 16 sites, or else a part of the images sorted by class."""
    images, labels = load_dataset()
    rows = _select_rows(first=0, stride=2 * _TRAIN_IMAGES, count=_TRAIN_IMAGES)
    if sites != _SHARDS:
        rows = rows[labels[rows].argsort(stable=True)]
    return [images[part] for part in rows.tensor_split(sites)]


def select_test_images() -> Tensor:
    """Returns images that no site has, with the class shares of the training images."""
    images, _ = load_dataset()
    return images[_select_rows(first=_FIRST_TEST_IMAGE, stride=_TEST_IMAGES, count=_TEST_IMAGES)]


def draw_batches(images: Tensor, size: int, steps: int) -> Iterator[Tensor]:
    for _ in range(steps):
        yield images[torch.randint(len(images), (size,))]


def _select_rows(*, first: int, stride: int, count: int) -> Tensor:
    _, labels = load_dataset()
    parts = []
    for shard in range(_SHARDS):
        start = first + shard * stride
        for label in (shard, 3 * shard + 1 + shard // CLASSES * 2):
            (class_rows,) = torch.where(labels == label % CLASSES)
            parts.append(class_rows[start : start + count])
    return torch.cat(parts)
