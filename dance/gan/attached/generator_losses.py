"""`GeneratorLosses`: the losses of `AttachedGan.add_generator_loss`, which run where the generator is."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from dance.base.patching import PatchSet
from dance.distributed.pcie import are_finite
from dance.gan.attached.base.role import LOG

LossFunction: TypeAlias = Callable[[int], Tensor | None]


class GeneratorLosses:
    def __init__(self, get_step: Callable[[], int], optimizer: Optimizer | None) -> None:
        """``get_step`` returns the next update's step. In the data parallel layout there is no optimizer."""
        self._get_step = get_step
        self._optimizer = optimizer
        self._functions: list[LossFunction] = []
        self._patches = PatchSet()

    def add(self, function: LossFunction) -> None:
        if self._optimizer is None:
            raise ValueError(
                "attach: in the data parallel layout each site has the generator; compute this loss in the "
                "training step, and leave out gan.add_generator_loss"
            )
        if not callable(function):
            raise ValueError(
                f"attach: gan.add_generator_loss got a {type(function).__name__}; before the loop, pass it a "
                "function that takes the step and returns the loss"
            )
        if not self._functions:
            self._patches.on_undo(register_optimizer_step_pre_hook(self._before_step).remove)
        self._functions.append(function)

    def close(self) -> None:
        self._patches.undo()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        """Is a global pre hook, which torch runs before the script's own, and so before their clipping."""
        if optimizer is not self._optimizer:
            return
        for function in self._functions:
            with torch.enable_grad():
                loss = function(self._get_step())
                if loss is None:
                    continue
                if not are_finite([loss]):
                    LOG.warning("dance.gan: an added loss is NaN or infinite; the generator steps without it")
                    continue
                scale = getattr(optimizer, "grad_scale", None)  # which a fused optimizer has yet to remove
                torch.autograd.backward(loss if scale is None else loss * scale)
