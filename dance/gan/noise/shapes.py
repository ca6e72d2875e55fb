"""Finds the samples in the shape that a script passes to `AttachedGan.randn`."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence

_MAX_STACK = 4  # latents per image; StyleGAN's mixing takes two


class NoiseShapes:
    """Compares shapes with the size of the loader's current batch.

    The first dimension is the batch, except in a short stack of batches, such as (2, batch, features).
    """

    def __init__(self) -> None:
        self.batch_size: int | None = None
        self._stacks: set[tuple[int, ...]] = set()  # their shapes without the batch
        self._checked_shapes: set[tuple[bool, tuple[int, ...]]] = set()

    def count_samples(self, shape: Sequence[int]) -> int:
        """Returns the number of samples, each of which is contiguous. It warns once if in doubt."""
        if len(shape) < 2:
            return 1
        may_be_stacked = shape[0] <= _MAX_STACK and math.prod(shape[2:]) > 1
        if may_be_stacked and shape[1] == self.batch_size != shape[0]:
            self._stacks.add((shape[0], *shape[2:]))
        if (shape[0], *shape[2:]) in self._stacks:  # also for a short last batch, or for a part of one
            return shape[0] * shape[1]
        kind = may_be_stacked, tuple(shape[2:])
        if kind not in self._checked_shapes:
            self._checked_shapes.add(kind)
            if self._is_doubtful(shape, may_be_stacked):
                _warn_about_shape(shape)
        return shape[0]

    def _is_doubtful(self, shape: Sequence[int], may_be_stacked: bool) -> bool:
        """Returns whether another dimension than the first may be the batch."""
        if shape[0] == self.batch_size:
            return may_be_stacked and shape[0] == shape[1] > 1
        return may_be_stacked or (self.batch_size != 1 and self.batch_size in shape[1:])


def _warn_about_shape(shape: Sequence[int]) -> None:
    warnings.warn(
        f"attach: gan.randn takes the first dimension of the shape {tuple(shape)} for the batch. If another "
        "one is, draw the noise with the batch first and transpose it; for several latents per image, "
        "stack the results of several calls",
        stacklevel=5,
    )
