"""`RollbackWatch`: notices that a script has loaded other weights, to which the residuals do not belong."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import torch

from dance.lowrank.moves import get_local_weights
from dance.step_hooks import WeakHook

_SAMPLED_NUMEL = 256  # of each parameter


class RollbackWatch:
    """Compares the weights from before a ``load_state_dict`` with those of the next backward pass.

    So a script may load averaged weights for an evaluation, and its own again. Only some ranks may see a
    load, so it must not change what all ranks share.
    """

    def __init__(self, model: torch.nn.Module, params: Iterable[torch.Tensor]) -> None:
        self._params = list(params)
        self._samples: list[torch.Tensor] = []
        self._has_trained = False  # since the residuals were made or loaded
        hook = WeakHook(self._before_load)
        for module in model.modules():  # the script may load a part, or the model inside a wrapper
            if _needs_hook(module):
                module.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]

    def trust_residuals(self) -> None:
        """Notes that residuals were loaded, which belong to the weights of the next pass."""
        self._samples = []
        self._has_trained = False

    def begin_pass(self) -> bool:
        """Returns whether the residuals must be dropped."""
        old_samples = self._samples
        self._samples = []
        self._has_trained = True
        if not old_samples or all(map(torch.equal, old_samples, self._sample_weights())):
            return False
        logging.getLogger("dance.lowrank").warning(
            "dance: the model has loaded other weights, so the gradients that were still unsent are dropped"
        )
        return True

    def _before_load(self, *_: object) -> None:
        if self._has_trained and not self._samples:
            self._samples = self._sample_weights()

    def _sample_weights(self) -> list[torch.Tensor]:
        samples = []
        for param in self._params:
            weights = get_local_weights(param).flatten()
            stride = (len(weights) // _SAMPLED_NUMEL) | 1  # odd, so that it seldom stays in one column
            samples.append(weights[::stride].to("cpu", copy=True))
        return samples


def _needs_hook(module: torch.nn.Module) -> bool:
    """TorchScript takes no hooks, so its parent watches in its place."""
    if isinstance(module, torch.jit.ScriptModule):
        return False
    has_scripted_child = any(isinstance(child, torch.jit.ScriptModule) for child in module.children())
    return has_scripted_child or bool(list(module.parameters(recurse=False)))
