"""Gives a prepared model that has no DDP wrapper the attribute ``module``, which scripts expect of one.

The script gets an *alias*: a second object with the model's class and its very dictionary of attributes. So
the names in ``state_dict`` have no prefix. The model itself cannot have the attribute, because code that
unwraps until there is no ``module`` would never end.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cache
from typing import Any, SupportsIndex

from torch import nn


class _Alias:
    """The first base of the class of an alias, whose slots are outside of the shared dictionary."""

    __slots__ = ()
    module: nn.Module
    _aliased: nn.Module

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        """A pickle holds the plain model, and so loads without dance."""
        return copy.copy, (self._aliased,)

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Module:
        return make_alias(copy.deepcopy(self._aliased, memo), copy.deepcopy(self.module, memo))


def make_alias(prepared: nn.Module, module: nn.Module) -> nn.Module:
    """Returns ``prepared`` with ``module``, the model before a trainer compiled it, unless it has one."""
    if hasattr(prepared, "module"):
        return prepared
    model_class: type = type(prepared)
    alias: nn.Module = object.__new__(_make_alias_class(model_class))
    object.__setattr__(alias, "__dict__", vars(prepared))
    object.__setattr__(alias, "module", module)
    object.__setattr__(alias, "_aliased", prepared)
    return alias


def resolve_alias(model: nn.Module) -> nn.Module:
    """Returns the model of an alias, and any other model as it is."""
    aliased: nn.Module = getattr(model, "_aliased", model) if isinstance(model, _Alias) else model
    return aliased


def unwrap_model(
    original: Callable[..., nn.Module], model: nn.Module, *args: object, **kwargs: object
) -> nn.Module:
    """Replaces the method of an Accelerator, which then removes an alias as it removes DDP."""
    return original(resolve_alias(model), *args, **kwargs)


@cache
def _make_alias_class(model_class: type) -> type:
    namespace = {"__slots__": ("module", "_aliased"), "__module__": model_class.__module__}
    return type(model_class.__name__, (_Alias, model_class), namespace)
