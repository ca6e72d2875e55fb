"""Records what a library could change in torch, Accelerate, the interpreter and a script's objects."""

from __future__ import annotations

import gc
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

import torch

State = dict[str, list[object]]
_LIBRARIES = ("torch", "accelerate")


def _is_code(value: object) -> bool:
    return callable(value) or isinstance(value, (property, staticmethod, classmethod))


def _read_attributes(label: str, owner: object) -> State:
    """Returns the functions and classes of ``owner``, and the entries of its tables of hooks and types."""
    state = {}
    for name, value in list(vars(owner).items()):
        is_table = "hook" in str(name) or "foreach_supported" in str(name) or name == "callbacks"
        if is_table and type(value).__name__ in ("list", "dict", "OrderedDict"):
            state[f"{label}.{name}"] = list(value.values() if isinstance(value, dict) else value)
        elif _is_code(value) and not str(name).endswith("_cls"):  # torch caches late imports in those
            state[f"{label}.{name}"] = [value]
    return state


def read_libraries() -> dict[str, State]:
    """Returns the state of each loaded module of the libraries, of each of their classes, and of Python."""
    states = {"python": {"sys.excepthook": [sys.excepthook], "warnings.filters": list(warnings.filters)}}
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] not in _LIBRARIES or not isinstance(module, ModuleType):
            continue
        if module_name.startswith(("torch.ops", "torch._ops", "torch.classes")):  # they fill themselves
            continue
        states[module_name] = _read_attributes(module_name, module)
        for value in list(vars(module).values()):
            if issubclass(type(value), type) and value.__module__.partition(".")[0] in _LIBRARIES:
                label = f"{value.__module__}.{value.__qualname__}"
                if label not in states:
                    states[label] = _read_attributes(label, value)
    return states


def read_objects(*objects: object) -> dict[str, State]:
    """Returns the state of ``objects``, and that of the layers and parameters of those that are models."""
    parts = list(objects)
    for each in objects:
        if isinstance(each, torch.nn.Module):
            parts += [*each.modules(), *each.parameters()]
    states = {}
    for index, part in enumerate(parts):
        label = f"{type(part).__name__}[{index}]"
        state = _read_attributes(label, part) | {f"{label}.__class__": [type(part)]}
        if isinstance(part, torch.Tensor):
            state[f"{label}.hooks"] = list((part._post_accumulate_grad_hooks or {}).values())
        states[f"object {index}"] = state
    return states


def list_changes(before: dict[str, State], after: dict[str, State]) -> list[str]:
    """Returns the names of the attributes that differ, in those modules and classes that both states have."""
    changes = set()
    for owner in before.keys() & after.keys():
        for name in before[owner].keys() | after[owner].keys():
            old_ids, new_ids = (
                [id(each) for each in state[owner].get(name, [])] for state in (before, after)
            )
            if old_ids != new_ids:
                changes.add(name)
    return sorted(changes)


@contextmanager
def recording_changes(*objects: object) -> Iterator[list[str]]:
    """Yields a list, which afterwards names the block's changes to the libraries and to ``objects``."""
    changes: list[str] = []
    gc.collect()
    gc.disable()  # a collection must not do the work of `close`
    try:
        before = read_libraries() | read_objects(*objects)
        yield changes
        changes += list_changes(before, read_libraries() | read_objects(*objects))
    finally:
        gc.enable()
