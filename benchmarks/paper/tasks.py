"""The images of each race, their division among the sites, and the networks that learn them."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, one_hot

from benchmarks.own_gan.gans import Gan
from benchmarks.own_gan.images import Images, load_dataset
from benchmarks.own_gan.networks import CLASSES, NOISE_SIZE, make_dcgan
from dance.gan.builtin.nodes.augment import augment_images

BATCH = 8  # images of a site in a step
_TEST_IMAGES = 2000
_GREY_SIDE = 28
_COLOUR_SIDE = 32
_COLOUR_WIDTH = 24  # gives the generator 8 weights for each value of a site's batch
_TITLES = {"mnist": "MNIST", "fashion-mnist": "Fashion-MNIST", "cifar10": "CIFAR-10"}


@dataclass(frozen=True, kw_only=True)
class Task:
    data: str
    sites: int
    site_images: int
    is_sorted: bool
    """Whether the images are sorted by class before they are divided."""
    has_labels: bool = False
    is_dyed: bool = False
    """Whether each grey image is enlarged, and gets a random colour."""

    @property
    def is_colour(self) -> bool:
        return self.is_dyed or self.data == "cifar10"

    def divide(self) -> list[Images]:
        return divide_images(self)

    def make_nets(self, learning_rate: float, *, augments: bool) -> Gan:
        return Dcgan(self, learning_rate, augments=augments)

    def draw_batch(self, images: Images) -> Images:
        return images.draw(BATCH)

    def __str__(self) -> str:
        division = "sorted by class" if self.is_sorted else "drawn at random"
        images = "labelled " * self.has_labels + "dyed " * self.is_dyed + "images"
        return f"{self.sites} sites have {self.site_images} {images} of {_TITLES[self.data]} each, {division}"


@cache
def divide_images(task: Task) -> list[Images]:
    data = load_dataset(task.data)
    assert data.labels is not None
    count = task.sites * task.site_images
    rows = data.labels[:count].argsort(stable=True) if task.is_sorted else torch.arange(count)
    images = Images(data.images, data.labels).select(rows)
    return (dye(images, seed=0) if task.is_dyed else images).split(task.sites)


def load_test_images(task: Task) -> Images:
    data = load_dataset(task.data)
    assert data.test_labels is not None
    images = Images(data.test_images[:_TEST_IMAGES], data.test_labels[:_TEST_IMAGES])
    return dye(images, seed=1) if task.is_dyed else images


def dye(images: Images, seed: int) -> Images:
    """The brightest channel of each image keeps its grey values."""
    colours = torch.rand(len(images), 3, 1, 1, generator=torch.Generator().manual_seed(seed))
    colours /= colours.amax(1, keepdim=True)
    pixels = interpolate(images.pixels, _COLOUR_SIDE, mode="bilinear")
    return Images((pixels + 1) * colours - 1, images.conditions)


def bleach(pixels: Tensor) -> Tensor:
    """Returns dyed images in grey, at their first size."""
    grey: Tensor = interpolate(pixels.amax(1, keepdim=True), _GREY_SIDE, mode="bilinear")
    return grey


class Dcgan(Gan):
    """With labels, the discriminator has a score for each class, besides a common one."""

    def __init__(self, task: Task, learning_rate: float = 0.0, *, augments: bool = False) -> None:
        classes = CLASSES if task.has_labels else 0
        if task.is_colour:
            g, d = make_dcgan(channels=3, side=_COLOUR_SIDE, width=_COLOUR_WIDTH, classes=classes)
        else:
            g, d = make_dcgan(classes=classes)
        for network in (g, d):
            network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # faster on a CPU
        super().__init__(_LabelledGenerator(g) if task.has_labels else g, d, learning_rate)
        self._task = task
        self._augments = augments

    def _make_inputs(self, conditions: Tensor) -> tuple[Tensor, ...]:
        noise = self.randn(len(conditions), NOISE_SIZE)
        return (noise, conditions) if self._task.has_labels else (noise,)

    def _judge(self, pixels: Tensor, conditions: Tensor) -> Tensor:
        if self._augments:
            kinds = ("colour", "shift") if self._task.is_colour else ("shift",)
            pixels = augment_images(pixels, kinds, seed=int(torch.randint(2**31, ())))
        logits: Tensor = self.d(pixels)
        if not self._task.has_labels:
            return logits
        return logits[:, :1] + logits.gather(1, 1 + conditions[:, None])


class _LabelledGenerator(nn.Module):
    def __init__(self, layers: nn.Module) -> None:
        super().__init__()
        self.layers = layers

    def forward(self, noise: Tensor, labels: Tensor) -> Tensor:
        codes = NOISE_SIZE**0.5 * one_hot(labels, CLASSES)  # as long as the noise
        pixels: Tensor = self.layers(torch.cat([noise, codes], 1))
        return pixels
