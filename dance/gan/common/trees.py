"""Splits a tree, a nested value such as the arguments of a generator, into its tensors and its structure.

The structure can be written as JSON. It is a plain value, ["tensor"], ["list", items], ["tuple", items],
["dict", values, keys], or, for a dataclass or a named tuple, ["record", values, module, class name].

torch's pytree and optree do not look into a script's dataclasses unless it registers them.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

_DTYPE_NAMES = "float64 float32 float16 bfloat16 int64 int32 int16 int8 uint8 bool complex64 complex128"
DTYPES: dict[str, torch.dtype] = {name: getattr(torch, name) for name in _DTYPE_NAMES.split()}
MAX_DEPTH = 32
_SEARCHED_DEPTH = 8  # of the containers in a batch, which may refer to themselves
PLAIN_TYPES = (bool, int, float, str, type(None))
_PLAIN_TYPES = frozenset(PLAIN_TYPES)


def split(tree: object) -> tuple[object, list[Tensor]]:
    """Returns the structure of ``tree`` as JSON, and its tensors. Raises ValueError for other types."""
    tensors: list[Tensor] = []
    structure = _describe(tree, tensors, depth=0)
    return structure, tensors


def list_tensors(tree: object) -> list[Tensor]:
    """Returns the tensors of ``tree``, in the order of `split`."""
    if isinstance(tree, Tensor):
        return [tree]
    _, tensors = split(tree)
    return tensors


def join(structure: object, tensors: Iterable[Tensor]) -> Any:
    """Inverts `split` for an untrusted ``structure``; it imports nothing and runs no constructor."""
    return _build(structure, iter(tensors), depth=0)


def map_tensors(function: Callable[[Tensor], Tensor], tree: object) -> Any:
    """Returns a copy of ``tree`` with ``function`` applied to its tensors."""
    structure, tensors = split(tree)
    return join(structure, map(function, tensors))


def split_arguments(inputs: object) -> tuple[list[object], dict[str, object]]:
    """Returns the positional and the keyword arguments that a result of ``inputs`` stands for."""
    if inputs is None:
        raise ValueError("attach: the function `inputs` has returned None; return the generator's arguments")
    if isinstance(inputs, Mapping):
        return [], dict(inputs)
    if isinstance(inputs, (tuple, list)):
        return list(inputs), {}
    return [inputs], {}


def find_leaves(value: object, depth: int = 0) -> Iterator[object]:
    """Yields what the mappings, lists, tuples and dataclasses of a batch hold."""
    if isinstance(value, Mapping):
        children = list(value.values())
    elif isinstance(value, (list, tuple)):
        children = list(value)
    elif dataclasses.is_dataclass(value):
        children = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    else:
        yield value
        return
    if depth < _SEARCHED_DEPTH:
        for child in children:
            yield from find_leaves(child, depth + 1)


def find_tensors(value: object) -> Iterator[Tensor]:
    """Yields the dense floating-point tensors in a batch, which may also hold objects of any other type."""
    for leaf in find_leaves(value):
        if (
            isinstance(leaf, Tensor)
            and leaf.is_floating_point()
            and leaf.layout == torch.strided
            and not leaf.is_nested
        ):
            yield leaf.detach()


def _describe(tree: object, tensors: list[Tensor], depth: int) -> object:
    """Returns the structure of ``tree``, and appends its tensors to ``tensors``.

    The message of a ValueError is a noun phrase, which callers put into their own sentence.
    """
    if depth > MAX_DEPTH:
        raise ValueError(f"a value that is nested more than {MAX_DEPTH} levels deep")
    if type(tree) is list:  # the commonest types come first
        return ["list", _describe_all(tree, tensors, depth)]
    if type(tree) is tuple:
        return ["tuple", _describe_all(tree, tensors, depth)]
    cls = type(tree)
    if isinstance(tree, Tensor):
        tensors.append(tree)
        return ["tensor"]
    if isinstance(tree, np.generic):
        return tree.item()
    if cls in _PLAIN_TYPES:
        return tree
    field_names = None if cls is dict else _list_fields(cls)
    # The receiver must be able to find the class by its name.
    if field_names is not None and _find_class(cls.__module__, cls.__qualname__) is cls:
        values = _describe_all([getattr(tree, name) for name in field_names], tensors, depth)
        return ["record", values, cls.__module__, cls.__qualname__]
    if isinstance(tree, Mapping):
        values = _describe_all(tree.values(), tensors, depth)
        return ["dict", values, _describe_all(tree.keys(), tensors, depth)]
    if isinstance(tree, list) and field_names is None:
        return ["list", _describe_all(tree, tensors, depth)]
    if isinstance(tree, tuple) and field_names is None:
        return ["tuple", _describe_all(tree, tensors, depth)]
    raise ValueError(f"a {cls.__qualname__}")


def _describe_all(children: Collection[object], tensors: list[Tensor], depth: int) -> list[object]:
    if _PLAIN_TYPES.issuperset(map(type, children)):  # as for the flags of each layer
        return list(children)
    return [
        child if type(child) in _PLAIN_TYPES else _describe(child, tensors, depth + 1) for child in children
    ]


def _build(structure: object, tensors: Iterator[Tensor], depth: int) -> object:
    """Returns the value that ``structure`` describes, taking its tensors from ``tensors`` in order."""
    if depth > MAX_DEPTH:
        raise ValueError(f"a value is nested more than {MAX_DEPTH} levels deep")
    if type(structure) in _PLAIN_TYPES:
        return structure
    match structure:
        case ["tensor"]:
            return next(tensors)
        case ["list", children]:
            return _build_all(children, tensors, depth)
        case ["tuple", children]:
            return tuple(_build_all(children, tensors, depth))
        case ["dict", children, keys]:
            values = _build_all(children, tensors, depth)  # their tensors come before those of the keys
            return dict(zip(_build_all(keys, tensors, depth), values, strict=True))
        case ["record", children, str(module), str(class_name)]:
            return _build_record(_find_class(module, class_name), _build_all(children, tensors, depth))
    raise ValueError("a value has an unknown structure")


def _build_all(children: object, tensors: Iterator[Tensor], depth: int) -> list[object]:
    if type(children) is not list:
        raise ValueError("a value has an unknown structure")
    if _PLAIN_TYPES.issuperset(map(type, children)):
        return children.copy()
    return [child if type(child) in _PLAIN_TYPES else _build(child, tensors, depth + 1) for child in children]


def _build_record(cls: Any, values: list[object]) -> object:
    """Returns a dataclass or named tuple with these field ``values``, without calling its ``__init__``.

    A peer has named ``cls``, so it may be any object; anything else raises ValueError.
    """
    field_names = _list_fields(cls)
    if not field_names or len(field_names) != len(values):
        raise ValueError("a record is of a class that this script does not define")
    if issubclass(cls, tuple):
        return tuple.__new__(cls, values)
    record = cls.__new__(cls)
    for name, value in zip(field_names, values, strict=True):
        object.__setattr__(record, name, value)
        if isinstance(record, dict) and value is not None:  # as the outputs of Hugging Face's models are
            record[name] = value
    return record


def _find_class(module: str, qualified_name: str) -> object:
    """Looks a name up in a module that is already imported; returns `object` if either is missing."""
    scope: object = sys.modules.get(module, object)
    for name in qualified_name.split("."):
        scope = vars(scope).get(name, object)
    return scope


def _list_fields(cls: object) -> list[str] | None:
    """Returns the fields of a dataclass or a named tuple, and None for any other type."""
    if not isinstance(cls, type):
        return None
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return list(cls._fields)
    return None
