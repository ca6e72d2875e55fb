"""Settings of an optimizer that are scaled within one step, and must not reach a checkpoint like that."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

RESTORERS: WeakKeyDictionary[Optimizer, Callable[[], None]] = WeakKeyDictionary()
"""A method that scales the settings of an optimizer enters the function that undoes it."""


def restore_rates(optimizers: Iterable[Optimizer]) -> None:
    """Undoes the scaling that a step has left behind, because an error or a signal has interrupted it."""
    for optimizer in optimizers:
        if optimizer in RESTORERS:
            RESTORERS[optimizer]()
