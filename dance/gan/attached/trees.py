"""Nested arguments and results of a generator: their leaves, and their structure as JSON."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from typing import Any

import numpy as np
from torch import Tensor

MOST_DEPTH = 32
PLAIN = (bool, int, float, str, type(None))


def split(tree: Any, depth: int = 0, found: list[Tensor] | None = None) -> tuple[Any, list[Tensor]]:
    """Returns the structure of ``tree`` as JSON, and its tensors. Raises ValueError for other types."""
    tensors = [] if found is None else found
    if depth > MOST_DEPTH:
        raise ValueError(f"a value that is nested more than {MOST_DEPTH} levels deep")

    def each_of(values: Iterable[Any]) -> list[Any]:
        return [split(each, depth + 1, tensors)[0] for each in values]

    kind = type(tree)
    if isinstance(tree, Tensor):
        tensors.append(tree)
        return ["tensor"], tensors
    if isinstance(tree, np.generic):
        return tree.item(), tensors
    if kind in PLAIN:
        return tree, tensors
    if _fields(kind) is not None and _class(kind.__module__, kind.__qualname__) is kind:
        values = each_of(getattr(tree, name) for name in _fields(kind) or ())
        return ["record", values, kind.__module__, kind.__qualname__], tensors
    if isinstance(tree, Mapping):
        return ["dict", each_of(tree.values()), each_of(tree)], tensors
    if isinstance(tree, (list, tuple)) and _fields(kind) is None:
        return ["list" if isinstance(tree, list) else "tuple", each_of(tree)], tensors
    raise ValueError(f"a {kind.__qualname__}")


def join(structure: Any, tensors: Iterable[Tensor], depth: int = 0) -> Any:
    """Inverts `split` for an untrusted ``structure``; it imports nothing and runs no constructor."""
    if depth > MOST_DEPTH:
        raise ValueError(f"a value is nested more than {MOST_DEPTH} levels deep")
    if type(structure) in PLAIN:
        return structure
    source, (what, *parts) = iter(tensors), structure
    if what == "tensor":
        return next(source)
    values = [join(each, source, depth + 1) for each in parts[0]]
    if what == "dict":
        return dict(zip([join(each, source, depth + 1) for each in parts[1]], values, strict=True))
    if what != "record":
        return {"list": list, "tuple": tuple}[what](values)
    kind = _class(*parts[1:])
    named = dict(zip(_fields(kind) or (), values, strict=True))
    if not named:
        raise ValueError("a record is of a class that this script does not define")
    if issubclass(kind, tuple):
        return tuple.__new__(kind, values)
    record = kind.__new__(kind)
    for name, value in named.items():
        object.__setattr__(record, name, value)
        if isinstance(record, dict) and value is not None:  # as the outputs of Hugging Face's models are
            record[name] = value
    return record


def mapped(function: Callable[[Tensor], Tensor], tree: Any) -> Any:
    structure, tensors = split(tree)
    return join(structure, map(function, tensors))


def _class(module: str, name: str) -> Any:
    return reduce(lambda owner, part: vars(owner).get(part, object), name.split("."), sys.modules.get(module))


def _fields(kind: Any) -> list[str] | None:
    """Returns the fields of a dataclass or a named tuple, and None for any other type."""
    if not isinstance(kind, type):
        return None
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return [*kind._fields] if issubclass(kind, tuple) and hasattr(kind, "_fields") else None
