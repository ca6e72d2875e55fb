"""Tells generators that translate images from those with a condition, which BatchNorm could subtract.

A layer subtracts whatever is equal in all values of a channel. In the batch of one site, and in any single
image, that includes the class. So only a translator, whose inputs vary from place to place, may be left to
normalize by its own batch, as pix2pix does at test time.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from dance.step_hooks import WeakHook

_WATCHED_CALLS = 8  # the first images may be blank


def are_plain_images(inputs: Sequence[Tensor]) -> bool:
    """Returns whether all ``inputs`` are batches of images or signals, in which every channel varies."""
    return bool(inputs) and all(map(_varies_in_space, inputs))


def _varies_in_space(batch: Tensor) -> bool:
    if batch.dim() < 3 or batch.numel() == 0 or batch.is_sparse:
        return False
    positions = batch.detach().flatten(2)
    return bool((positions != positions[:, :, :1]).any(2).any(0).all())


class InputKind:
    """Watches a few training calls of ``generator``, but only once one of its layers needs to know."""

    def __init__(self, generator: nn.Module) -> None:
        self.is_translator = False
        self._generator = generator
        self._num_calls = 0
        self._hook: RemovableHandle | None = None

    def watch(self) -> None:
        if self._hook is None and not self.is_translator:
            hook = WeakHook(self._note_call)
            self._hook = self._generator.register_forward_pre_hook(hook, with_kwargs=True)

    def _note_call(self, generator: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if not generator.training:
            return
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        self.is_translator = are_plain_images(inputs)
        self._num_calls += 1
        if self.is_translator or self._num_calls == _WATCHED_CALLS:
            self.close()

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()
