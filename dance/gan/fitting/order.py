"""The order of a site's batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

_RARE_CLASS_IMAGES = 10  # a class with fewer comes less often than the others, since it would be copied


def weigh_classes_evenly(class_names: Sequence[str]) -> Sequence[float]:
    """Returns each image's chance of being drawn."""
    _, classes, counts = np.unique(class_names, return_inverse=True, return_counts=True)
    weights = 1 / np.maximum(counts, _RARE_CLASS_IMAGES)[classes]
    return list(weights / weights.sum())


class Order:
    """A sampler of ``length`` rows: by their ``chances``, or else all rows in turn, shuffled.

    It does not use torch's generator, whose noise the hub sees, and whose seeds have only 32 bits.
    """

    def __init__(
        self, rng: np.random.Generator, num_rows: int, chances: Sequence[float] | None, length: int
    ) -> None:
        self._rng = rng
        self._num_rows = num_rows
        self._chances = chances
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        if self._chances is not None:
            rows = self._rng.choice(self._num_rows, self._length, p=self._chances)
        else:
            num_passes = -(-self._length // self._num_rows)
            rows = np.concatenate([self._rng.permutation(self._num_rows) for _ in range(num_passes)])
        return map(int, rows[: self._length])
