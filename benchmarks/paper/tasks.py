"""The images of each race, their division among the sites, and the networks that learn them."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor

from benchmarks.paper.gans import Gan
from benchmarks.paper.images import Images, load_dataset
from benchmarks.paper.networks import make_dcgan
from dance.gan.builtin.data.augment import augment_images

BATCH = 8  # images of a site in a step
_TEST_IMAGES = 2000
DATA = "fashion-mnist"


@dataclass(frozen=True, kw_only=True)
class Task:
    sites: int
    site_images: int
    is_sorted: bool
    """Whether the images are sorted by class before they are divided."""

    def divide(self) -> list[Images]:
        return divide_images(self)

    def make_nets(self, learning_rate: float, *, augments: bool) -> Gan:
        return Dcgan(learning_rate, augments=augments)

    def draw_batch(self, images: Images) -> Images:
        return images.draw(BATCH)

    def __str__(self) -> str:
        division = "sorted by class" if self.is_sorted else "drawn at random"
        return f"{self.sites} sites have {self.site_images} images of Fashion-MNIST each, {division}"


@cache
def divide_images(task: Task) -> list[Images]:
    data = load_dataset(DATA)
    assert data.labels is not None
    count = task.sites * task.site_images
    rows = data.labels[:count].argsort(stable=True) if task.is_sorted else torch.arange(count)
    images = Images(data.images, data.labels).select(rows)
    return images.split(task.sites)


def load_test_images() -> Images:
    data = load_dataset(DATA)
    assert data.test_labels is not None
    return Images(data.test_images[:_TEST_IMAGES], data.test_labels[:_TEST_IMAGES])


class Dcgan(Gan):
    def __init__(self, learning_rate: float = 0.0, *, augments: bool = False) -> None:
        g, d = make_dcgan()
        for network in (g, d):
            network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # faster on a CPU
        super().__init__(g, d, learning_rate)
        self._augments = augments

    def _judge(self, pixels: Tensor, conditions: Tensor) -> Tensor:
        if self._augments:
            pixels = augment_images(pixels, ("shift",), seed=int(torch.randint(2**31, ())))
        return super()._judge(pixels, conditions)
