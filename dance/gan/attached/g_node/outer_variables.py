"""`OuterVariables` notices passes that change an outer variable, and so must not run twice."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from itertools import islice
from numbers import Number

import numpy as np
import torch
from torch import Tensor, nn

from dance.gan.attached.g_node.reach import Reach, list_hooks

_WATCHED_PASSES = 16  # at the start, and after each call of `keep_watching`
_DEPTH = 3  # of the containers and objects that are compared
_COMPARED_ITEMS = 64  # of each
_STREAM_TYPES = (Iterator, random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


class OuterVariables:
    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self.are_written = False
        self._modules = modules
        self._reach: Reach | None = None
        self._hooks: list[object] = []
        self._num_writing_passes = 0
        self._passes_left = _WATCHED_PASSES

    def find_reach(self) -> Reach:
        """Searches on demand, since the script may define functions and add hooks after `attach`."""
        hooks = list_hooks(self._modules)
        if self._reach is None or hooks != self._hooks:
            self._reach = Reach(self._modules)
            self._hooks = hooks
        return self._reach

    def keep_watching(self) -> None:
        self._passes_left = _WATCHED_PASSES

    @contextmanager
    def watch_pass(self) -> Iterator[None]:
        """A single pass that writes, as to fill a cache, counts only until the next one."""
        if not self._passes_left:
            yield
            return
        self._passes_left -= 1
        reach = self.find_reach()
        before = _describe_all(reach)
        yield
        has_written = _describe_all(reach) != before
        self._num_writing_passes += has_written
        self.are_written = has_written or self._num_writing_passes > 1


def _describe_all(reach: Reach) -> list[object]:
    return [_describe(read(), reach.names, _DEPTH) for _, read in reach.variables]


def _describe(value: object, names: Set[str], depth: int) -> object:
    """Returns something that changes with ``value``, and with those of its attributes that have ``names``."""
    if isinstance(value, (Number, str)):
        return value
    if isinstance(value, _STREAM_TYPES):  # any use advances it
        return object()
    if isinstance(value, Tensor):
        return id(value), value.is_inference() or value._version
    if isinstance(value, np.ndarray):
        return value.flat[:_COMPARED_ITEMS].tobytes()
    if depth == 0:
        return id(value)
    if isinstance(value, (dict, list, tuple, set, deque)):
        items = list(islice(value.values() if isinstance(value, dict) else value, _COMPARED_ITEMS))
        return len(value), [_describe(item, names, depth - 1) for item in items]
    with suppress(AttributeError):
        attributes = object.__getattribute__(value, "__dict__")  # which runs no `__getattr__` of the script
        return {name: _describe(attributes[name], names, depth - 1) for name in attributes.keys() & names}
    return id(value)
