"""`Reach`: the names and the outer variables that the code of a generator's pass mentions.

An *outer variable* is data in a global, a closure, a class or a default argument.
No `Graph` restores it for a repeated pass.
"""

from __future__ import annotations

import builtins
import dis
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, MethodType, ModuleType

from torch import nn

from dance.gan.attached.g_node.forward_guards import is_immutable, list_contents, list_own_attributes

_LIBRARIES = (sys.stdlib_module_names - {"__main__"}) | {"dance", "numpy", "torch"}  # they are not searched
_ENTRANCES = ("forward", "__call__", "__getattr__", "__getitem__")
_REFLECTION = ("getattr", "attrgetter", "vars", "__dict__")
_CODE_TYPES = (FunctionType, BuiltinFunctionType, ModuleType, type, property, staticmethod, classmethod)


class Reach:
    """Follows functions and hooks, and takes each name for an attribute of every class that it has met."""

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self.names = set(_ENTRANCES)
        self.variables: list[tuple[str, Callable[[], object]]] = []
        """The name of each, and a function that reads it."""
        self._seen: dict[int, object] = {}
        self._namespaces: list[tuple[Mapping[str, object], set[str]]] = []  # each with its followed names
        attributes = [value for module in modules for _, value in list_own_attributes(module)]
        self._pending = [*modules, *(item for value in attributes for item in list_contents(value))]
        hooks = dict(enumerate(list_hooks(modules)))
        for index, hook in hooks.items():
            if not type(hook).__module__.startswith("torch."):  # as that of spectral norm
                self._add("a hook", partial(hooks.get, index))
        while self._pending:
            self._follow(self._pending.pop())
            if not self._pending:
                self._follow_names()

    def may_read(self, attribute: str) -> bool:
        return not self.names.isdisjoint([attribute, *_REFLECTION])

    def _add(self, name: str, read: Callable[[], object]) -> None:
        value = read()
        self._pending.append(value)
        if not isinstance(value, _CODE_TYPES):
            self.variables.append((name, read))

    def _follow(self, value: object) -> None:
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        self._pending += _unwrap(value)
        if isinstance(value, FunctionType):
            if not _is_library(value.__globals__.get("__name__")):
                self._follow_function(value)
        elif isinstance(value, (type, ModuleType)):
            module_name = value.__module__ if isinstance(value, type) else value.__name__
            if not _is_library(module_name):
                self._namespaces.append((vars(value), set()))

    def _follow_function(self, function: FunctionType) -> None:
        namespace = function.__globals__
        for code in _list_codes(function.__code__):
            self.names.update(code.co_names, (x for x in code.co_consts if isinstance(x, str)))  # for getattr
            instructions = list(dis.get_instructions(code))
            for name in {x.argval for x in instructions if x.opname == "IMPORT_NAME"}:
                if not _is_library(name):  # it may not be loaded yet, so it counts as a whole
                    self.variables.append((name, partial(sys.modules.get, name)))
            for name in {x.argval for x in instructions if x.opname.endswith("_GLOBAL")}:
                if name in namespace or not hasattr(builtins, name):
                    self._add(name, partial(namespace.get, name))
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._add(name, partial(_read_cell, cell))
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        self._pending += defaults
        for index, value in enumerate(defaults):
            if not is_immutable(value):
                self._add(f"a default of {function.__name__}", partial(defaults.__getitem__, index))

    def _follow_names(self) -> None:
        for namespace, followed in self._namespaces:
            for name in self.names.intersection(namespace) - followed:
                followed.add(name)
                self._add(name, partial(namespace.get, name))


def list_hooks(modules: Sequence[nn.Module]) -> list[object]:
    """Leaves out the hooks of the generator itself, which run at the sites."""
    return [
        hook for x in modules[1:] for hook in (*x._forward_pre_hooks.values(), *x._forward_hooks.values())
    ]


def _unwrap(value: object) -> list[object]:
    """Returns the other functions and classes whose code may run where ``value`` is used."""
    if isinstance(value, type):
        return list(value.__bases__)
    if isinstance(value, FunctionType):
        return [vars(value).get("__wrapped__")]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, (staticmethod, classmethod)):
        return [value.__func__]
    return [value.func if isinstance(value, (partial, cached_property)) else type(value)]


def _list_codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_codes(constant)


def _read_cell(cell: CellType) -> object:
    with suppress(ValueError):  # it is not assigned yet
        return cell.cell_contents
    return None


def _is_library(module_name: object) -> bool:
    return str(module_name).partition(".")[0] in _LIBRARIES
