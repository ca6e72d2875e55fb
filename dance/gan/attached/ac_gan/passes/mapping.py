"""When `torch.vmap` gives each of many calls the result of a pass of its own.

It runs the generator's Python code once for all calls, so that code must change no state.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from numbers import Number
from types import BuiltinFunctionType, FunctionType, ModuleType, NoneType

import numpy as np
import torch
from torch import nn

from dance.gan.attached.base.modes import list_own_attributes

MIN_MAPPED_CALLS = 6  # fewer do not repay its overhead
_IMMUTABLE_TYPES = (NoneType, str, bytes, range, slice, torch.dtype, torch.device, Enum, Number)


def can_map(modules: Sequence[nn.Module]) -> bool:
    """Returns whether no layer is compiled or hooked, and `forbid_side_effects` sees all of their state."""
    has_hooks = any(module._forward_hooks or module._forward_pre_hooks for module in modules[1:])
    is_compiled = any(module._compiled_call_impl is not None for module in modules)
    items = (item for value in _list_attributes(modules) for item in _list_items(value))
    return not has_hooks and not is_compiled and all(map(_is_immutable, items))


def _list_attributes(modules: Sequence[nn.Module]) -> list[object]:
    return [value for module in modules for _, value in list_own_attributes(module)]


def _list_items(value: object) -> list[object]:
    if type(value) is dict:
        return [*value, *value.values()]
    return value if type(value) is list else [value]


def _is_immutable(value: object) -> bool:
    if isinstance(value, (tuple, frozenset)):
        return all(map(_is_immutable, value))
    if isinstance(value, FunctionType):
        return value.__closure__ is None
    if isinstance(value, BuiltinFunctionType):  # which may be a method of a container
        return isinstance(value.__self__, (NoneType, ModuleType))
    return isinstance(value, _IMMUTABLE_TYPES)


@contextmanager
def forbid_side_effects(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Raises RuntimeError if a block sets attributes or their items, or draws from Python or NumPy.

    After any error the attributes are as before.
    """
    values: list[object] = [table for module in modules for table in (vars(module), module._buffers)]
    values += _list_attributes(modules)
    dicts = [(value, value.copy()) for value in values if type(value) is dict]
    lists = [(value, value.copy()) for value in values if type(value) is list]
    state = _describe_state(values)
    try:
        yield
        if _describe_state(values) != state:
            raise RuntimeError("the forward pass has side effects")
    except Exception:
        for mapping, entries in dicts:
            mapping.clear()
            mapping.update(entries)
        for sequence, items in lists:
            sequence[:] = items
        raise


def _describe_state(values: Sequence[object]) -> list[object]:
    identities = [id(item) for value in values for item in _list_items(value)]
    _, numpy_words, *numpy_scalars = np.random.get_state()  # noqa: NPY002 - scripts use it
    return [identities, random.getstate(), np.asarray(numpy_words).tobytes(), numpy_scalars]
