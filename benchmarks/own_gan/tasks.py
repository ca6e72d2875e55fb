"""The tasks: which networks learn which images, and how the sites divide them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Literal

import torch
from torch import Tensor

import dance.data

BATCH = 32
load_data = cache(dance.data.load)


@dataclass(frozen=True)
class Examples:
    images: Tensor
    labels: Tensor

    def __len__(self) -> int:
        return len(self.images)

    def select(self, rows: Tensor) -> Examples:
        return Examples(self.images[rows], self.labels[rows])

    def draw_batches(self, steps: int, size: int = BATCH) -> Iterator[Examples]:
        for _ in range(steps):
            yield self.select(torch.randint(len(self), (size,)))


@dataclass(frozen=True, kw_only=True)
class Task:
    """Unless ``is_iid`` is set, the images are sorted by class before they are cut into equal parts."""

    data: str = "fashion-mnist"
    network: Literal["dcgan", "mlp"] = "dcgan"
    sites: int = 4
    images_per_site: int | None = None
    is_iid: bool = False
    is_conditional: bool = False
    steps: int = 1000

    @property
    def scored_steps(self) -> tuple[int, ...]:
        """A GAN's scores swing from step to step, so those of three generators are averaged."""
        return self.steps * 8 // 10, self.steps * 9 // 10, self.steps

    def divide(self) -> list[Examples]:
        """Returns the examples of each site."""
        data = load_data(self.data)
        assert data.labels is not None
        random = torch.Generator().manual_seed(0)
        rows = torch.randperm(len(data.labels), generator=random)
        if self.images_per_site is not None:
            rows = rows[: self.sites * self.images_per_site]
        if not self.is_iid:
            rows = rows[data.labels[rows].argsort(stable=True)]
        examples = Examples(data.images, data.labels)
        return [examples.select(part) for part in rows.tensor_split(self.sites)]

    def gather(self) -> Examples:
        """Returns the examples of all sites."""
        parts = self.divide()
        images = torch.cat([part.images for part in parts])
        labels = torch.cat([part.labels for part in parts])
        return Examples(images, labels)
