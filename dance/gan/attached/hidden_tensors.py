"""Finds out whether a script can see the hidden tensors of its generator, which padding would enlarge.

It can through hooks of the layers, and where ``forward`` keeps a tensor: in an attribute, in an argument, in
a global or enclosed variable, or in a container or object that one of these holds. A hidden tensor that
``forward`` returns has the right size, but after trimming it would no longer lead to the other outputs.
"""

from __future__ import annotations

import dis
import inspect
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

_HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
# The hooks of these packages, such as that of spectral_norm, pass no hidden tensor to the script.
_TRUSTED_PACKAGES = ("dance.", "torch.nn.utils.")
_MODULE_TABLES = frozenset(vars(nn.Module()))  # parameters, buffers, layers and hooks
_MAX_DEPTH = 4
_MAX_ENTRIES = 1024  # longer containers hold data, and would be slow to copy in every call


def find_hook(generator: nn.Module) -> str | None:
    """Describes a hook of the script that sees the batches of a layer; None if there is none."""
    for table in _HOOK_TABLES:
        if _has_script_hook(getattr(nn.modules.module, f"_global{table}")):
            return "a global module hook"
    for name, layer in generator.named_modules():
        # The generator's own hooks see the script's batch.
        if layer is not generator and any(_has_script_hook(getattr(layer, table)) for table in _HOOK_TABLES):
            return f"a hook of the layer {name}"
    return None


def _has_script_hook(hooks: Mapping[int, object]) -> bool:
    modules = [getattr(hook, "__module__", None) or "" for hook in hooks.values()]
    return any(not module.startswith(_TRUSTED_PACKAGES) for module in modules)


def returns_hidden_tensor(outputs: Sequence[Tensor]) -> bool:
    """Returns whether an output was computed from another, as a path length penalty needs it."""
    ends = {output.grad_fn for output in outputs if output.grad_fn is not None}
    pending = list(ends) if len(ends) > 1 else []
    visited: set[object] = set()
    while pending:
        sources = {node for node, _ in pending.pop().next_functions if node is not None}
        if not sources.isdisjoint(ends):
            return True
        pending.extend(sources - visited)
        visited |= sources
    return False


class Variables:
    """Shallow copies of the containers in which a call of ``generator`` can keep tensors."""

    def __init__(self, generator: nn.Module, arguments: object) -> None:
        self._copies: dict[int, tuple[str, Any, dict[object, object]]] = {}  # name, container and entries
        self._copy_tree("an argument", arguments, _MAX_DEPTH)
        for name, layer in generator.named_modules():
            self._copy_layer(name or "generator", layer)

    def find_kept_tensor(self) -> str | None:
        """Returns the name of a container that has got a tensor since the copy; None if none has."""
        for name, container, old_entries in self._copies.values():
            for key, value in _list_entries(container).items():
                if value is old_entries.get(key) or _is_derived_weight(container, key):
                    continue
                if _holds_tensor(value, _MAX_DEPTH):
                    return f"{name}.{key}" if isinstance(key, str) else name
        return None

    def restore(self) -> None:
        """Undoes the changes since the copy, so that a call which is repeated leaves its results once."""
        for _, container, old_entries in self._copies.values():
            if _list_ids(_list_entries(container)) == _list_ids(old_entries):
                continue
            if isinstance(container, dict):
                for key in container.keys() - old_entries.keys():
                    del container[key]
                container.update(old_entries)
            else:
                container.clear()
                container.extend(old_entries.values())

    def _copy_layer(self, name: str, layer: nn.Module) -> None:
        """Copies the attributes of a layer, and the variables that its forward names."""
        attributes = vars(layer)
        self._copy(name, attributes)
        for key in attributes.keys() - _MODULE_TABLES:
            self._copy_tree(f"{name}.{key}", attributes[key], _MAX_DEPTH)
        forward = inspect.unwrap(type(layer).forward)
        if not isinstance(forward, FunctionType) or forward.__module__.startswith("torch."):
            return
        self._copy(forward.__module__, forward.__globals__)
        for key in _list_global_names(forward.__code__):
            self._copy_tree(key, forward.__globals__.get(key), _MAX_DEPTH)
        for key, cell in zip(forward.__code__.co_freevars, forward.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable is not assigned yet
                self._copy_tree(key, cell.cell_contents, _MAX_DEPTH)

    def _copy_tree(self, name: str, value: object, depth: int) -> None:
        container = _find_container(value)
        if container is None or depth == 0 or len(container) > _MAX_ENTRIES:
            return
        if not isinstance(container, tuple):
            self._copy(name, container)
        for child in _list_entries(container).values():
            self._copy_tree(name, child, depth - 1)

    def _copy(self, name: str, container: Any) -> None:
        if id(container) not in self._copies:
            self._copies[id(container)] = (name, container, _list_entries(container))


@cache
def _list_global_names(code: CodeType) -> set[str]:
    instructions = dis.get_instructions(code)
    return {instruction.argval for instruction in instructions if instruction.opname == "LOAD_GLOBAL"}


def _is_derived_weight(container: object, key: object) -> bool:
    """Returns whether a layer computes its attribute ``key`` from a parameter, as from "weight_orig"."""
    parameter_names = container.get("_parameters", ()) if isinstance(container, dict) else ()
    return any(name.startswith(f"{key}_") for name in parameter_names)


def _list_ids(entries: Mapping[object, object]) -> dict[object, int]:
    return {key: id(value) for key, value in entries.items()}


def _find_container(value: object) -> Any:
    """Returns ``value`` if it is a container, the attributes of a plain object, and otherwise None."""
    if isinstance(value, (dict, list, deque, tuple)):
        return value
    if isinstance(value, (Tensor, nn.Module, ModuleType, type)) or inspect.isroutine(value):
        return None
    if type(value).__module__.startswith(_TRUSTED_PACKAGES):
        return None
    return getattr(value, "__dict__", None)


def _list_entries(container: Any) -> dict[object, object]:
    return dict(container) if isinstance(container, dict) else dict(enumerate(container))


def _holds_tensor(value: object, depth: int) -> bool:
    if isinstance(value, (Tensor, np.ndarray)):
        return True
    container = _find_container(value)
    if container is None or depth == 0:
        return False
    return any(_holds_tensor(child, depth - 1) for child in _list_entries(container).values())
