"""Runs dance's hooks next to an optimizer's own step, inside all hooks of the script.

To the script they are then a part of the step. Its schedulers see only the rates that they have set, and its
clipping or moving average sees the final weights, whenever it has registered them.

torch runs the global pre hooks, the optimizer's pre hooks, the step, the optimizer's post hooks and the
global post hooks. It only appends to these tables, and has no public way to order them. So one global pre
hook restores the order before each step. It exists while there is an inner pre hook or an observer.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol, cast
from weakref import WeakKeyDictionary, WeakMethod, WeakSet

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from dance.base.patching import PatchSet, SharedPatch


class Observer(Protocol):
    def notice_optimizer(self, optimizer: Optimizer) -> None:
        """Is called before the step of any optimizer, in time to register hooks for that step."""


_OBSERVERS: WeakSet[Observer] = WeakSet()
_PRE_HOOKS: WeakKeyDictionary[Optimizer, list[_InnerHandle]] = WeakKeyDictionary()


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


class _InnerHandle(RemovableHandle):
    """Stands for the ``handle`` of an inner pre hook, and gives up the global hook together with it."""

    def __init__(self, handle: RemovableHandle) -> None:
        vars(self).update(vars(handle))

    def remove(self) -> None:
        super().remove()
        _GLOBAL_HOOK.release(self)


def observe_optimizers(observer: Observer) -> None:
    """Shows all optimizers of this process to ``observer``, while it lives and until `stop_observing`."""
    _GLOBAL_HOOK.acquire(observer)
    _OBSERVERS.add(observer)


def stop_observing(observer: Observer) -> None:
    """Undoes `observe_optimizers`; does nothing without it."""
    _OBSERVERS.discard(observer)
    _GLOBAL_HOOK.release(observer)


def register_inner_pre_hook(optimizer: Optimizer, hook: Callable[..., Any]) -> RemovableHandle:
    """Registers a ``hook`` that runs after all pre hooks of the script, also after later ones."""
    handle = _InnerHandle(optimizer.register_step_pre_hook(hook))
    _PRE_HOOKS.setdefault(optimizer, []).append(handle)
    _GLOBAL_HOOK.acquire(handle)
    return handle


def register_inner_post_hook(optimizer: Optimizer, hook: Callable[..., None]) -> RemovableHandle:
    """Registers a ``hook`` that runs before all post hooks of the script."""
    handle = optimizer.register_step_post_hook(hook)
    hooks = cast("OrderedDict[int, object]", handle.hooks_dict_ref())
    hooks.move_to_end(handle.id, last=False)
    return handle


def hook_parameters(
    params: Iterable[torch.Tensor],
    register: Callable[..., RemovableHandle],
    hook: WeakHook,
    patches: PatchSet,
) -> None:
    """Calls ``register(param, hook)`` until ``patches`` are undone, also for frozen parameters."""
    for param in params:
        if param.is_floating_point() or param.is_complex():  # unlike those of a quantized model
            requires_grad = param.requires_grad
            param.requires_grad_(True)
            patches.on_undo(register(param, hook).remove)
            param.requires_grad_(requires_grad)


def _prepare_step(optimizer: Optimizer, args: object, kwargs: object) -> None:
    """Tells the observers, and moves the inner pre hooks behind the others, just before torch runs them."""
    for observer in list(_OBSERVERS):
        observer.notice_optimizer(optimizer)
    for handle in _PRE_HOOKS.get(optimizer, ()):
        hooks = cast("OrderedDict[int, object]", optimizer._optimizer_step_pre_hooks)
        if handle.id in hooks:
            hooks.move_to_end(handle.id)


def _register_global_hook(patches: PatchSet) -> None:
    # Unlike torch.compiler.disable, this does not import the compiler.
    hook = torch._disable_dynamo(_prepare_step)  # type: ignore[attr-defined]
    patches.on_undo(register_optimizer_step_pre_hook(hook).remove)


_GLOBAL_HOOK = SharedPatch(_register_global_hook)
