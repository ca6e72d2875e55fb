"""Runs dance's hooks next to an optimizer's own step, inside all hooks of the script.

To the script they are then a part of the step. Its schedulers see only the rates that they have set, and its
clipping or moving average sees the final weights, whenever it has registered them.

torch runs the global pre hooks, the optimizer's pre hooks, the step, the optimizer's post hooks and the
global post hooks. It only appends to these tables, and has no public way to order them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import cache
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

_PRE_HOOK_IDS: WeakKeyDictionary[Optimizer, list[int]] = WeakKeyDictionary()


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


def _order_pre_hooks(optimizer: Optimizer, args: object, kwargs: object) -> None:
    """Moves the inner pre hooks of ``optimizer`` behind the others, just before torch runs them."""
    for hook_id in _PRE_HOOK_IDS.get(optimizer, ()):
        hooks = cast("OrderedDict[int, object]", optimizer._optimizer_step_pre_hooks)
        if hook_id in hooks:
            hooks.move_to_end(hook_id)


@cache
def _register_global_hook() -> None:
    # Unlike torch.compiler.disable, this does not import the compiler.
    register_optimizer_step_pre_hook(torch._disable_dynamo(_order_pre_hooks))  # type: ignore[attr-defined]
