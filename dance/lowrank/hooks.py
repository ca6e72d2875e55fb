"""Hooks on a script's model and optimizer that leave no trace in their copies."""

from __future__ import annotations

import logging
import weakref
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import torch
from torch.utils.hooks import RemovableHandle


class WeakHook:
    """Calls a method while its object lives, outside of `torch.compile`. Copies and pickles do nothing."""

    def __init__(self, method: Callable[..., object]) -> None:
        method_ref = weakref.WeakMethod(method)

        def call(*args: object) -> object:
            live_method = method_ref()
            return None if live_method is None else live_method(*args)

        self._call = torch.compiler.disable(call)  # type: ignore[no-untyped-call]

    def __call__(self, *args: object) -> Any:
        return self._call(*args)

    def __reduce__(self) -> tuple[object, ...]:
        # A saved model must load without dance. This call takes any arguments, and its level is never logged.
        return partial, (logging.getLogger("dance").log, logging.NOTSET, "")


def move_hook(handle: RemovableHandle, *, last: bool) -> None:
    """Lets a hook run after all others of its kind, or before them."""
    hooks = cast("OrderedDict[int, object]", handle.hooks_dict_ref())
    hooks.move_to_end(handle.id, last=last)
