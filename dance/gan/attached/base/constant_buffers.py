"""`ConstantBuffers` tells which of a discriminator's buffers hold nothing about a site's images."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, StateDict

from dance.distributed.groups.model_tensors import digest
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import Notices
from dance.gan.attached.base.sector_marks import put_words, take_words

_KEY = "dance_constants"  # in the first group of an optimizer's state, which `load_state_dict` brings back
_DIGESTS: WeakKeyDictionary[nn.Module, dict[Tensor, int]] = WeakKeyDictionary()  # for a later `attach`
_NORM_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_MAX_NAMES = 8  # in the warning


class ConstantBuffers:
    """A buffer is a constant while it keeps the values that it had before any training.

    All sites need the same constants, such as a random projection. Any other buffer counts as a statistic,
    and so do all after a resume from a checkpoint that does not list the constants.
    """

    def __init__(self, discriminators: ModelSet) -> None:
        self._discriminators = discriminators
        self._digests = _DIGESTS.setdefault(discriminators.modules[0], {})
        self._notices = Notices()
        self.has_own_values = False
        """Whether this site has trained or resumed its discriminator before `attach`."""
        self._take_loaded_digests()

    def list_in_optimizers(self) -> None:
        """Adds the constants' digests to the optimizers' states, for a script that resumes by itself."""
        if self._discriminators.list_buffers():
            for optimizer in self._discriminators.optimizers:
                optimizer.register_state_dict_post_hook(self._add_digests)

    def _add_digests(self, _: Optimizer, state: StateDict) -> None:
        if self.list_indices():
            put_words(state["param_groups"][0], _KEY, map(str, sorted(self._digests.values())))

    def _take_loaded_digests(self) -> None:
        groups = [optimizer.param_groups[0] for optimizer in self._discriminators.optimizers]
        loaded = {int(word) for group in groups for word in take_words(group, _KEY)}
        if loaded:
            digests = {x: digest(x) for x in self._discriminators.list_buffers() if _has_digest(x)}
            self._digests.update({buffer: value for buffer, value in digests.items() if value in loaded})

    def mark(self, indices: Iterable[int]) -> None:
        """Makes these buffers the constants, with their present values."""
        buffers = self._discriminators.list_buffers()
        self._digests.clear()
        self._digests.update({buffers[index]: digest(buffers[index]) for index in indices})
        self._take_loaded_digests()

    def mark_all(self) -> None:
        buffers = self._discriminators.list_buffers()
        self.mark(index for index, buffer in enumerate(buffers) if _has_digest(buffer))

    def list_indices(self) -> list[int]:
        """Returns the positions of the constants in `ModelSet.list_buffers`."""
        self._take_loaded_digests()
        for buffer, old_digest in list(self._digests.items()):
            if digest(buffer) != old_digest:
                del self._digests[buffer]
        buffers = self._discriminators.list_buffers()
        return [index for index, buffer in enumerate(buffers) if buffer in self._digests]

    def _find_statistics(self) -> set[Tensor]:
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

    def note_withheld(self, tensors: Iterable[Tensor], donor: int) -> None:
        """Warns that weights have come without these buffers, which this site must not pass on either."""
        withheld = set(tensors)
        for buffer in withheld:
            self._digests.pop(buffer, None)
        names = [
            name
            for module in self._discriminators.modules
            for name, buffer in module.named_buffers()
            if buffer in withheld and not name.endswith(_NORM_STATISTICS)
        ]
        if names:
            listing = ", ".join(names[:_MAX_NAMES]) + (" and others" if names[_MAX_NAMES:] else "")
            self._notices.log_once(
                "withheld",
                f"the discriminator of site {donor} comes without the buffers {listing}, which may hold "
                "statistics of its data. If one is a constant, load or seed it alike at all sites before "
                "attach; if it is a schedule, set it from gan.step",
            )

    @contextmanager
    def allow_copies(self) -> Iterator[set[Tensor]]:
        """Yields the buffers that must not travel. Constants stay so, although a peer's may replace them."""
        indices = self.list_indices()
        try:
            yield self._find_statistics()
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
