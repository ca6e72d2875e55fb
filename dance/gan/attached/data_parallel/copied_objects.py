"""The registered objects that a site copies from a peer when it joins a synchronous run."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeGuard

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from dance.base.packing import pack
from dance.distributed.groups.model_tensors import digest
from dance.gan.attached.base.model_set import State
from dance.synchronous.training_state import Stateful


def is_common_state(target: object) -> TypeGuard[Stateful]:
    """Returns whether ``target`` is a GradScaler or a scheduler. Others, such as loaders, differ by site.

    The schedulers of timm, Accelerate and scripts have no base class, but hold an optimizer or a scheduler.
    """
    if isinstance(target, (LRScheduler, GradScaler)):
        return True
    attributes = getattr(target, "__dict__", {}).values()
    if isinstance(target, Optimizer) or not isinstance(target, Stateful):
        return False
    return any(isinstance(value, (Optimizer, LRScheduler)) for value in attributes) and _can_travel(target)


def _can_travel(target: Stateful) -> bool:
    try:
        pack(target.state_dict())
    except ValueError:
        return False
    return True


class SharedModule:
    """A module such as a moving average, which the script may update at one rank only.

    While ``may_be_newer`` returns True, it does not take the state of a rank that never updates its own.
    """

    def __init__(self, module: nn.Module, may_be_newer: Callable[[], bool]) -> None:
        self._module = module
        self._may_be_newer = may_be_newer
        self._is_updated = False
        self._loaded_digests = self._compute_digests()

    def _compute_digests(self) -> list[int]:
        return [digest(value) for value in self._module.state_dict().values() if isinstance(value, Tensor)]

    def state_dict(self) -> State:
        self._is_updated = self._is_updated or self._compute_digests() != self._loaded_digests
        return {"values": self._module.state_dict(), "is_updated": self._is_updated}

    def load_state_dict(self, state: State) -> None:
        if state["is_updated"] or not self._may_be_newer():
            self._module.load_state_dict(state["values"])
            self._loaded_digests = self._compute_digests()
