"""`ConditionWatch`: whether a site's generator takes labels or images, instead of only noise."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.common.trees import find_leaves

_MAX_NOISE_WIDTH = 1024


class ConditionWatch:
    """Follows the calls of the ``generators`` until it is closed."""

    def __init__(self, generators: ModelSet) -> None:
        self._generators = generators.modules
        self._last_inputs: list[Tensor] = []
        self._is_conditional = False
        # A hook on the generator itself would be copied and pickled with it.
        self._hook = nn.modules.module.register_module_forward_hook(self._record_call, with_kwargs=True)

    def has_seen_conditions(self) -> bool:
        """Checks the last call. Once a call has had conditions, the answer stays True."""
        self._is_conditional = self._is_conditional or not all(map(_may_be_noise, self._last_inputs))
        return self._is_conditional

    def close(self) -> None:
        self.has_seen_conditions()
        self._last_inputs = []
        self._hook.remove()
        # torch's handle leaves this entry behind, and `torch.compile` would take it for a global hook.
        nn.modules.module._global_forward_hooks_with_kwargs.pop(self._hook.id, None)

    def _record_call(self, module: nn.Module, args: object, kwargs: object, _output: object) -> None:
        if module in self._generators:
            self._last_inputs = [leaf for leaf in find_leaves((args, kwargs)) if isinstance(leaf, Tensor)]


def _may_be_noise(batch: Tensor) -> bool:
    """Returns whether the samples are short vectors, as in the shape (n, 100, 1, 1), without labels."""
    if batch.dim() == 0 or batch.numel() == 0 or batch.layout != torch.strided:
        return False
    is_vector = batch.shape[1:].numel() == max(batch.shape[1:], default=1) <= _MAX_NOISE_WIDTH
    has_binary_column = ((batch == 0) | (batch == 1)).all(0).any()
    return is_vector and batch.is_floating_point() and not has_binary_column
