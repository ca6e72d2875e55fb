"""Runs dance's hooks next to an optimizer's own step, inside all hooks of the script.

To the script they are then a part of the step. Its schedulers see only the rates that they have set, and its
clipping or moving average sees the final weights, whenever it has registered them.

torch runs the global pre hooks, the optimizer's pre hooks, the step, the optimizer's post hooks and the
global post hooks. It only appends to these tables, and has no public way to order them.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Protocol, cast
from weakref import WeakKeyDictionary, WeakMethod, WeakSet

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle


class Observer(Protocol):
    def notice_optimizer(self, optimizer: Optimizer) -> None:
        """Is called before the step of any optimizer, in time to register hooks for that step."""


_OBSERVERS: WeakSet[Observer] = WeakSet()
_PRE_HOOK_IDS: WeakKeyDictionary[Optimizer, list[int]] = WeakKeyDictionary()


class WeakHook:
    """Calls a method while its object lives, outside of `torch.compile`. Copies and pickles do nothing."""

    def __init__(self, method: Callable[..., object]) -> None:
        method_ref = WeakMethod(method)

        def call(*args: object) -> object:
            live_method = method_ref()
            return None if live_method is None else live_method(*args)

        self._call = torch.compiler.disable(call)  # type: ignore[no-untyped-call]

    def __call__(self, *args: object) -> Any:
        return self._call(*args)

    def __reduce__(self) -> tuple[object, ...]:
        # A saved model must load without dance. This call takes any arguments, and its level is never logged.
        return partial, (logging.getLogger("dance").log, logging.NOTSET, "")


def observe_optimizers(observer: Observer) -> None:
    """Shows all optimizers of this process to ``observer``, for as long as it lives."""
    _register_global_hook()
    _OBSERVERS.add(observer)


def register_inner_pre_hook(optimizer: Optimizer, hook: Callable[..., Any]) -> RemovableHandle:
    """Registers a ``hook`` that runs after all pre hooks of the script, also after later ones."""
    _register_global_hook()
    handle = optimizer.register_step_pre_hook(hook)
    _PRE_HOOK_IDS.setdefault(optimizer, []).append(handle.id)
    return handle


def register_inner_post_hook(optimizer: Optimizer, hook: Callable[..., None]) -> RemovableHandle:
    """Registers a ``hook`` that runs before all post hooks of the script."""
    handle = optimizer.register_step_post_hook(hook)
    hooks = cast("OrderedDict[int, object]", handle.hooks_dict_ref())
    hooks.move_to_end(handle.id, last=False)
    return handle


def _prepare_step(optimizer: Optimizer, args: object, kwargs: object) -> None:
    """Tells the observers, and moves the inner pre hooks behind the others, just before torch runs them."""
    for observer in _OBSERVERS:
        observer.notice_optimizer(optimizer)
    for hook_id in _PRE_HOOK_IDS.get(optimizer, ()):
        hooks = cast("OrderedDict[int, object]", optimizer._optimizer_step_pre_hooks)
        if hook_id in hooks:
            hooks.move_to_end(hook_id)


@cache
def _register_global_hook() -> None:
    # Unlike torch.compiler.disable, this does not import the compiler.
    register_optimizer_step_pre_hook(torch._disable_dynamo(_prepare_step))  # type: ignore[attr-defined]
