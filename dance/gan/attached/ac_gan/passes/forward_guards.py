"""Contexts around a forward pass of the generator, which keep one site's call from affecting the others."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum
from itertools import islice
from numbers import Number
from types import BuiltinFunctionType, FunctionType, ModuleType, NoneType

import numpy as np
import torch
from torch import Tensor, nn

from dance.distributed.pcie import read_scalars
from dance.gan.attached.base.foreign_memory import write_back
from dance.gan.attached.base.modes import BASE_ATTRIBUTES

_IMMUTABLE_TYPES = (NoneType, str, bytes, range, slice, torch.dtype, torch.device, Enum, Number)
_SEARCHED_ITEMS = 256  # of a container; longer ones are tables, such as a vocabulary


class BufferBackup:
    """The present buffers of some modules, such as running statistics. ``known`` ones need no copy."""

    def __init__(self, modules: Sequence[nn.Module], known: Mapping[Tensor, Tensor] | None = None) -> None:
        self._copies = [
            (module, name, buffer, known[buffer] if known and buffer in known else buffer.detach().clone())
            for module in modules
            for name, buffer in module.named_buffers(recurse=False)
        ]

    def is_current(self) -> bool:
        """Returns whether no buffer has been changed or replaced."""
        return all(
            getattr(module, name) is buffer and torch.equal(buffer, values)
            for module, name, buffer, values in self._copies
        )

    def restore(self) -> None:
        for module, name, buffer, values in self._copies:
            setattr(module, name, buffer)
            write_back(buffer, values)


def list_own_attributes(module: nn.Module) -> list[tuple[str, object]]:
    """Returns the attributes that not every module has."""
    return [item for item in vars(module).items() if item[0] not in BASE_ATTRIBUTES]


def has_opaque_state(modules: Sequence[nn.Module]) -> bool:
    """Returns whether an attribute could change in a way that `forbid_side_effects` cannot see and undo."""
    for module in modules:
        for _, value in list_own_attributes(module):
            if not all(map(is_immutable, list_contents(value))):
                return True
    return False


def list_contents(value: object) -> list[object]:
    """Returns the items of a list, the keys and values of a dict, or else ``value`` alone."""
    if type(value) is dict:
        return [*value, *value.values()]
    return value if type(value) is list else [value]


def has_graph(value: object) -> bool:
    items: Iterable[object] = [value]
    if type(value) is dict:
        items = value.values()
    elif isinstance(value, (list, tuple)):
        items = value
    return any(
        isinstance(item, Tensor) and item.grad_fn is not None for item in islice(items, _SEARCHED_ITEMS)
    )


def is_immutable(value: object) -> bool:
    if isinstance(value, (tuple, frozenset)):
        return all(map(is_immutable, value))
    if isinstance(value, FunctionType):
        return value.__closure__ is None
    if isinstance(value, BuiltinFunctionType):  # which may be a method of a container
        return isinstance(value.__self__, (NoneType, ModuleType))
    return isinstance(value, _IMMUTABLE_TYPES)


@contextmanager
def forbid_side_effects(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Raises RuntimeError if a block changes the modules, or draws from the generators of Python or NumPy.

    Attributes, and the items of those that are lists or dicts, are restored after any error.
    """
    buffers = BufferBackup(modules)
    containers = [*map(vars, modules), *_list_attributes(modules)]
    saved_dicts = [(value, value.copy()) for value in containers if type(value) is dict]
    saved_lists = [(value, value.copy()) for value in containers if type(value) is list]
    fingerprint = _take_fingerprint(modules)
    try:
        yield
        if _take_fingerprint(modules) != fingerprint or not buffers.is_current():
            raise RuntimeError("the forward pass has side effects")
    except Exception:
        for mapping, entries in saved_dicts:
            mapping.clear()
            mapping.update(entries)
        for attribute, items in saved_lists:
            attribute[:] = items
        raise


def _list_attributes(modules: Sequence[nn.Module]) -> list[object]:
    return [value for module in modules for value in vars(module).values()]


def _take_fingerprint(modules: Sequence[nn.Module]) -> list[object]:
    """Returns a value that changes with the modules' attributes, and with a draw of Python or NumPy."""
    attributes = _list_attributes(modules)
    identities = list(map(id, attributes))
    for value in attributes:
        if type(value) in (list, dict):
            identities.extend(map(id, list_contents(value)))
    _, numpy_words, *numpy_scalars = np.random.get_state()  # noqa: NPY002 - scripts use it
    return [identities, random.getstate(), np.asarray(numpy_words).tobytes(), numpy_scalars]


@contextmanager
def check_gpu_labels(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Checks the indices of embeddings on a GPU, where a bad one would make the device unusable."""
    with ExitStack() as hooks:
        for module in modules:
            if type(module) is nn.Embedding and module.weight.is_cuda:
                hooks.enter_context(module.register_forward_pre_hook(_check_labels))
        yield


def _check_labels(embedding: nn.Embedding, args: tuple[Tensor, ...]) -> None:
    if not args or not args[0].numel():
        return
    for label in read_scalars([args[0].min(), args[0].max()]):
        if not 0 <= label < embedding.num_embeddings:
            raise IndexError(f"index {label:.0f} is out of range in {embedding}")
