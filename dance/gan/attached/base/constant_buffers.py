"""`ConstantBuffers` tells which of a discriminator's buffers hold nothing about a site's images."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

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
        buffers = self._discriminators.list_buffers()
        self.mark(index for index, buffer in enumerate(buffers) if _has_digest(buffer))

    def list_indices(self) -> list[int]:
        """Returns the positions of the constants in `ModelSet.list_buffers`."""
        self._digests = {buffer: old for buffer, old in self._digests.items() if digest(buffer) == old}
        buffers = self._discriminators.list_buffers()
        return [index for index, buffer in enumerate(buffers) if buffer in self._digests]

    def find_statistics(self) -> set[Tensor]:
        """Leaves out what belongs to the weights: the vectors of spectral norm, and flags.

        A flag such as ActNorm's "initialized" stays with the statistics of its layer, if that has any.
        """
        buffers = self._discriminators.list_buffers()
        constants = {buffers[index] for index in self.list_indices()}
        statistics: set[Tensor] = set()
        for layer in self._discriminators.layers():
            changed = set(layer.buffers(recurse=False)) - constants - _find_singular_vectors(layer)
            if not all(map(_is_flag, changed)):
                statistics |= changed
        return statistics

    @contextmanager
    def allow_copies(self) -> Iterator[None]:
        """The constants stay constants, although a peer's values replace them within the block."""
        indices = self.list_indices()
        try:
            yield
        finally:
            self.mark(indices)


def _has_digest(buffer: Tensor) -> bool:
    """A process that trains alone may have buffers that could not travel."""
    return buffer.layout == torch.strided and not (buffer.is_meta or buffer.is_quantized)


def _is_flag(buffer: Tensor) -> bool:
    return buffer.numel() == 1 and buffer.item() in (0, 1)


def _find_singular_vectors(layer: nn.Module) -> set[Tensor]:
    """Returns the buffers of torch's two spectral norms, by their names in a ``state_dict``."""
    if type(layer).__module__ == nn.utils.parametrizations.__name__:
        stems = [""]
    else:
        names = dict(layer.named_parameters(recurse=False))
        stems = [name.removesuffix("_orig") for name in names if name.endswith("_orig")]
    vector_names = {stem + suffix for stem in stems for suffix in ("_u", "_v")}
    return {buffer for name, buffer in layer.named_buffers(recurse=False) if name in vector_names}
