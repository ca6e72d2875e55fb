"""Augmentation of the discriminator's inputs, against overfitting on few images.

Real and generated images are augmented alike, and the generator learns through it (DiffAugment, Zhao et al.
2020), so nothing leaks into samples. Mirroring is different: it changes real images only.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

_MAX_SHIFT = 1 / 8  # as a fraction of the image's side
_CUTOUT_SIDE = 1 / 2  # as a fraction of the image's side


def augment_images(images: Tensor, kinds: Sequence[str], seed: int) -> Tensor:
    """Augments each image differentiably and at random.

    Args:
        images: A batch (n, c, h, w) with values in [-1, 1].
        kinds: Any of "colour", "shift" and "cutout".
        seed: Determines the random draws, which are uniform in [0, 1) and of shape (n, 1, 1, 1).
    """
    generator = torch.Generator().manual_seed(seed)
    # Always draw all numbers, so that enabling one kind does not change those of another.
    draws = torch.rand(7, len(images), 1, 1, 1, generator=generator).to(images.device)
    brightness, saturation, contrast, shift_y, shift_x, cutout_y, cutout_x = draws
    if "colour" in kinds:
        images = _jitter_colour(images, brightness, saturation, contrast)
    if "shift" in kinds:
        images = _shift(images, shift_y, shift_x)
    if "cutout" in kinds:
        images = _cut_out(images, cutout_y, cutout_x)
    return images


def mirror_images(images: Tensor, seed: int) -> Tensor:
    """Flips each image horizontally with probability 1/2."""
    generator = torch.Generator().manual_seed(seed)
    flip_mask = torch.rand(len(images), 1, 1, 1, generator=generator) < 0.5
    return torch.where(flip_mask.to(images.device), images.flip(3), images)


def _jitter_colour(images: Tensor, brightness: Tensor, saturation: Tensor, contrast: Tensor) -> Tensor:
    """Changes the colours by three uniform draws per image; a draw of 0.5 changes nothing."""
    images = images + (brightness - 0.5)
    grey = images.mean(1, keepdim=True)
    images = grey + (images - grey) * (2 * saturation)
    mean = images.mean((1, 2, 3), keepdim=True)
    return mean + (images - mean) * (contrast + 0.5)


def _shift(images: Tensor, y_draws: Tensor, x_draws: Tensor) -> Tensor:
    """Moves each image by whole pixels, and fills the uncovered border with grey."""
    _, channels, height, width = images.shape
    rows, columns = _make_pixel_grid(images)
    max_dy = round(height * _MAX_SHIFT)
    max_dx = round(width * _MAX_SHIFT)
    source_rows = rows - _scale_to_integers(y_draws, -max_dy, max_dy)
    source_columns = columns - _scale_to_integers(x_draws, -max_dx, max_dx)
    is_inside = (source_rows >= 0) & (source_rows < height) & (source_columns >= 0) & (source_columns < width)
    indices = source_rows.clamp(0, height - 1) * width + source_columns.clamp(0, width - 1)
    indices = indices.expand(-1, channels, -1, -1).flatten(2)
    return images.flatten(2).gather(2, indices).view_as(images) * is_inside


def _cut_out(images: Tensor, y_draws: Tensor, x_draws: Tensor) -> Tensor:
    """Covers a rectangle of each image with grey. The rectangle may reach over the border."""
    height, width = images.shape[2:]
    rows, columns = _make_pixel_grid(images)
    hole_height = round(height * _CUTOUT_SIDE)
    hole_width = round(width * _CUTOUT_SIDE)
    top = _scale_to_integers(y_draws, -(hole_height // 2), height - hole_height // 2)
    left = _scale_to_integers(x_draws, -(hole_width // 2), width - hole_width // 2)
    hole_mask = (rows >= top) & (rows < top + hole_height) & (columns >= left) & (columns < left + hole_width)
    return images * ~hole_mask


def _make_pixel_grid(images: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the row and the column indices, shaped to broadcast against the images."""
    height, width = images.shape[2:]
    rows = torch.arange(height, device=images.device).view(1, 1, -1, 1)
    columns = torch.arange(width, device=images.device).view(1, 1, 1, -1)
    return rows, columns


def _scale_to_integers(draws: Tensor, low: int, high: int) -> Tensor:
    """Maps uniform numbers in [0, 1) to uniform integers from `low` to `high`, inclusive."""
    return (low + draws * (high - low + 1)).floor().long().clamp(max=high)
