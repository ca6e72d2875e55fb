"""Images with their conditions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor

import dance.data


@dataclass(frozen=True)
class Images:
    """Pixels in [-1, 1], each image with its condition: its class or its site."""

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


@cache
def load_dataset(name: str) -> dance.data.ImageData:
    return dance.data.load(name)
