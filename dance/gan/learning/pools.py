"""Sets of images from which the parts of a batch are drawn."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from dance.gan.learning.colours import Colours
from dance.gan.learning.distortions import distort
from dance.gan.styled.students import Batch, Examples, Symmetry, augment, from_bytes, weigh_evenly

EXCLUDED = -1e4  # the offset of a class that a softmax leaves out
_COLOUR_IMAGES = 500


@dataclass(frozen=True)
class Pool:
    """Parts with their own colours, such as the styles of a run. All of them have the same ``offsets``."""

    parts: Sequence[Examples]
    colours: Sequence[Colours]
    weights: Tensor  # the chance of each image, part after part
    offsets: Tensor  # (classes,)

    def draw(self, count: int, symmetry: Symmetry, *, changes_stain: bool) -> Batch:
        rows = torch.multinomial(self.weights, count, replacement=True)
        all_images = []
        all_targets = []
        for part, colours in zip(self.parts, self.colours, strict=True):
            own_rows = rows[(rows >= 0) & (rows < len(part.images))]
            if len(own_rows):
                all_images.append(colours(from_bytes(part.images[own_rows])))
                all_targets.append(part.targets[own_rows].long())
            rows = rows - len(part.images)
        images, targets = torch.cat(all_images), torch.cat(all_targets)
        if targets.dim() == 1:
            images = distort(images, turns=symmetry.turns, changes_stain=changes_stain)
        images, targets = augment(images, targets, symmetry, changes_stain)
        offsets = self.offsets.expand(count, -1)
        return Batch(images, targets, offsets[:, :, None, None] if targets.dim() > 1 else offsets)


def pool_site(examples: Examples, colours: Colours, num_classes: int, offset: float) -> Pool:
    """The classes that a site lacks get ``offset``. With `EXCLUDED` nothing is gained by knowing the site."""
    is_present = examples.targets.flatten().bincount(minlength=num_classes)[:num_classes] > 0
    return Pool([examples], [colours], weigh_evenly(examples), torch.where(is_present, 0.0, offset))


def measure_colours(examples: Examples, weights: Tensor) -> Colours:
    rows = torch.multinomial(weights, _COLOUR_IMAGES, replacement=True)
    return Colours.standardize(from_bytes(examples.images[rows, :, ::2, ::2]))


def join_batches(batches: Sequence[Batch]) -> Batch:
    return Batch(*map(torch.cat, zip(*batches, strict=True)))
