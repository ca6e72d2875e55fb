"""The undo log of error feedback: residuals and velocities as they were when the training step began.

Collectives keep the residuals of many keys in one flat array, which is then copied as a whole. ``name`` is
"residual" or "velocity".

Residuals are copied before each step, because a skipped step would otherwise lose the older ones too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod

from dance.codecs.arrays import Array, kind_of


class Before:
    """The undo log: copies of the arrays that a step changes; their memory is reused in every step.

    Without ``copies`` only the keys of the changed arrays are kept.
    """

    _borrowed: tuple[tuple[str | None, Array], ...] = ()  # (key, replaced residual), kept instead of copies

    def __init__(self, *, copies: bool = True) -> None:
        self.copies = copies
        self.keys: set[str | None] = set()  # those that the step has changed
        # (name, first key) -> (keys, copy): of this step, and of the last one, whose memory can be reused.
        self._copies: dict[tuple[str, str | None], tuple[Sequence[str | None], Array]] = {}
        self._spare: dict[tuple[str, str | None], tuple[Sequence[str | None], Array]] = {}

    def begin(self) -> None:
        """Begins a step with an empty log; the copies of the last step become spare memory."""
        self.keys.clear()
        self._spare = self._copies
        self._copies = {}
        self._borrowed = ()

    def free_spares(self) -> None:
        self._spare = {}

    def borrow(self, keys: Sequence[str | None], residuals: Sequence[Array]) -> None:
        """Keeps ``residuals``, which are no longer modified, instead of copies."""
        self._borrowed += tuple(zip(keys, residuals, strict=True))
        self.keys.update(keys)

    def copy(self, name: str, keys: Sequence[str | None], array: Array) -> None:
        """Copies ``array``, the concatenated "residual" or "velocity" (``name``) of ``keys``."""
        entry = (name, keys[0])
        kind = kind_of(array, name)
        _, backup = self._spare.pop(entry, (None, None))
        if backup is not None and _has_same_layout(backup, array):
            kind.assign(backup, array)
        else:
            backup = kind.copy(array)
        self._copies[entry] = (keys, backup)

    def find_copy(self, name: str, keys: Sequence[str | None]) -> Array:
        """Returns the copy of exactly these keys, or None."""
        entry = self._copies.get((name, keys[0]))
        if entry is None:
            return None
        saved_keys, copy = entry
        return copy if list(saved_keys) == list(keys) else None

    def iterate_copies(self) -> Iterator[tuple[str, Sequence[str | None], Array]]:
        """Yields name, keys and flat copy of each changed array."""
        for (name, _), (keys, copy) in self._copies.items():
            yield name, keys, copy.reshape(-1)
        for key, residual in self._borrowed:
            yield "residual", (key,), residual.reshape(-1)


def restore_arrays(arrays: Sequence[Array], flat_copy: Array, fraction: float) -> None:
    """Sets each array to fraction * array + (1 - fraction) * its part of ``flat_copy``, in place."""
    start = 0
    for array in arrays:
        stop = start + prod(array.shape)
        backup = flat_copy[start:stop].reshape(array.shape)
        if fraction == 0.0:
            kind_of(array, label="forget_step").assign(array, backup)
        else:
            array *= fraction
            array += backup * (1.0 - fraction)
        start = stop


def _has_same_layout(a: Array, b: Array) -> bool:
    if type(a) is not type(b) or a.shape != b.shape or a.dtype != b.dtype:
        return False
    return getattr(a, "device", None) == getattr(b, "device", None)
