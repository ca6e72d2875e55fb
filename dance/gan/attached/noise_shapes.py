"""Finds the samples in the shape that a script passes to `AttachedGan.randn`."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence

_MAX_STACK = 4  # latents per image; StyleGAN's mixing takes two


class NoiseShapes:
    """Compares shapes with the sizes of the loader's batches.

    The first dimension is the batch, except in a short stack of batches, such as (2, batch, features).
    """

    def __init__(self) -> None:
        self.batch_sizes: set[int] = set()
        # By all but the first two dimensions. The first call decides, as a short batch may mislead later.
        self._is_stacked: dict[tuple[int, ...], bool] = {}

    def count_samples(self, shape: Sequence[int]) -> int:
        """Returns the number of samples, each of which is contiguous. It warns once if in doubt."""
        if len(shape) < 2:
            return 1
        tail = tuple(shape[2:])
        may_be_stacked = shape[0] <= _MAX_STACK and math.prod(tail) > 1
        if tail not in self._is_stacked:
            is_second = shape[0] not in self.batch_sizes and shape[1] in self.batch_sizes
            self._is_stacked[tail] = may_be_stacked and is_second
            if not self._is_stacked[tail] and self._is_doubtful(shape, may_be_stacked):
                _warn_about_shape(shape)
        if may_be_stacked and self._is_stacked[tail]:
            return shape[0] * shape[1]
        return shape[0]

    def _is_doubtful(self, shape: Sequence[int], may_be_stacked: bool) -> bool:
        """Returns whether another dimension than the first may be the batch."""
        if shape[0] in self.batch_sizes:
            return may_be_stacked and shape[0] == shape[1] > 1
        return may_be_stacked or any(size > 1 and size in self.batch_sizes for size in shape[1:])


def _warn_about_shape(shape: Sequence[int]) -> None:
    warnings.warn(
        f"attach: gan.randn takes the first dimension of the shape {tuple(shape)} for the batch. If another "
        "one is, draw the noise with the batch first and transpose it; for several latents per image, "
        "stack the results of several calls",
        stacklevel=5,
    )
