"""`ConstantBuffers` tells which of a discriminator's buffers hold nothing about a site's images."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torch import Tensor

from dance.distributed.model_tensors import digest
from dance.gan.attached.base.model_set import ModelSet


class ConstantBuffers:
    """A buffer is a constant while it keeps the values that it had before any training.

    All sites need the same constants, such as a random projection. Any other buffer counts as a statistic,
    and so do all after a resume from a checkpoint that does not list the constants.
    """

    def __init__(self, discriminators: ModelSet) -> None:
        self._discriminators = discriminators
        self._digests: dict[Tensor, int] = {}

    def mark(self, indices: Iterable[int]) -> None:
        """Makes these buffers the constants, with their present values."""
        buffers = self._discriminators.list_buffers()
        self._digests = {buffers[index]: digest(buffers[index]) for index in indices}

    def mark_all(self) -> None:
        self.mark(range(len(self._discriminators.list_buffers())))

    def list_indices(self) -> list[int]:
        """Returns the positions of the constants in `ModelSet.list_buffers`."""
        self._digests = {buffer: old for buffer, old in self._digests.items() if digest(buffer) == old}
        buffers = self._discriminators.list_buffers()
        return [index for index, buffer in enumerate(buffers) if buffer in self._digests]

    def find_statistics(self) -> set[Tensor]:
        buffers = self._discriminators.list_buffers()
        return set(buffers) - {buffers[index] for index in self.list_indices()}

    @contextmanager
    def allow_copies(self) -> Iterator[None]:
        """The constants stay constants, although a peer's values replace them within the block."""
        indices = self.list_indices()
        try:
            yield
        finally:
            self.mark(indices)
