"""Augmentation of the discriminator's inputs, against overfitting on few images.

Real and generated images are augmented alike, and the generator learns through it (DiffAugment, Zhao et al.
2020), so nothing leaks into samples. Mirroring is different: it changes real images only.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

SHIFT = 1 / 8  # the largest shift, as a fraction of the image's side
HOLE = 1 / 2  # the side of the cutout, as a fraction of the image's side


def augmented(images: Tensor, kinds: Sequence[str], seed: int) -> Tensor:
    """Returns images (n, c, h, w) in [-1, 1], each augmented differentiably, at random by `seed`.

    kinds: colour (brightness, saturation and contrast), shift (by up to an eighth, over grey) and cutout (a
    grey rectangle of half the height and width).
    """
    random = torch.Generator().manual_seed(seed)
    # Always draw all numbers, so that enabling one kind does not change those of another.
    numbers = torch.rand(7, len(images), 1, 1, 1, generator=random).to(images.device)
    if "colour" in kinds:
        images = images + (numbers[0] - 0.5)
        grey = images.mean(1, keepdim=True)
        images = grey + (images - grey) * (2 * numbers[1])
        mean = images.mean((1, 2, 3), keepdim=True)
        images = mean + (images - mean) * (numbers[2] + 0.5)
    height, width = images.shape[2:]
    rows = torch.arange(height, device=images.device).view(1, 1, -1, 1)
    columns = torch.arange(width, device=images.device).view(1, 1, 1, -1)
    if "shift" in kinds:
        down = _whole(numbers[3], -round(height * SHIFT), round(height * SHIFT))
        right = _whole(numbers[4], -round(width * SHIFT), round(width * SHIFT))
        from_row, from_column = rows - down, columns - right
        inside = (from_row >= 0) & (from_row < height) & (from_column >= 0) & (from_column < width)
        places = from_row.clamp(0, height - 1) * width + from_column.clamp(0, width - 1)
        places = places.expand(-1, images.shape[1], -1, -1).flatten(2)
        images = images.flatten(2).gather(2, places).view_as(images) * inside
    if "cutout" in kinds:
        tall, wide = round(height * HOLE), round(width * HOLE)
        top = _whole(numbers[5], -(tall // 2), height - tall // 2)
        left = _whole(numbers[6], -(wide // 2), width - wide // 2)
        covered = (rows >= top) & (rows < top + tall) & (columns >= left) & (columns < left + wide)
        images = images * ~covered
    return images


def mirrored(images: Tensor, seed: int) -> Tensor:
    """Returns images of which about half are flipped horizontally."""
    random = torch.Generator().manual_seed(seed)
    turned = torch.rand(len(images), 1, 1, 1, generator=random) < 0.5
    return torch.where(turned.to(images.device), images.flip(3), images)


def _whole(numbers: Tensor, low: int, high: int) -> Tensor:
    """Maps uniform numbers in [0, 1) to uniform integers from `low` to `high`, inclusive."""
    return (low + numbers * (high - low + 1)).floor().long().clamp(max=high)
