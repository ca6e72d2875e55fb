"""The one way in which dance changes objects of other libraries and of the script, and undoes that.

A `PatchSet` belongs to one attachment, whose ``close`` undoes it. A `SharedPatch` changes something that the
whole process has, for as long as any attachment needs it. ARCHITECTURE.md lists what is patched, and why.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from types import MethodType, ModuleType
from typing import Any

_MISSING = object()


class PatchSet:
    """Changes that `undo`, or the end of a ``with`` block, takes back in reverse order.

    It keeps no patched object alive. A copy or a pickle of it is empty.
    """

    def __init__(self) -> None:
        self._undo_steps: list[Callable[[], object]] = []

    def __reduce__(self) -> tuple[object, ...]:
        return PatchSet, ()

    def __enter__(self) -> PatchSet:
        return self

    def __exit__(self, *_: object) -> None:
        self.undo()

    def undo(self) -> None:
        """Takes all changes back, also after an error in one of them. The set can then be used again."""
        while self._undo_steps:
            step = self._undo_steps.pop()
            try:
                step()
            except BaseException:
                self.undo()
                raise

    def on_undo(self, step: Callable[[], object]) -> None:
        """Makes `undo` call ``step``, such as the ``remove`` of a hook's handle."""
        self._undo_steps.append(step)

    def set(self, owner: object, name: str, value: object) -> None:
        """Sets an attribute of an instance, a class or a module. A value that others set later is kept."""
        previous = vars(owner).get(name, _MISSING)
        self._replace(owner, name, value, get_previous=lambda: previous)

    def _replace(self, owner: object, name: str, value: object, get_previous: Callable[[], object]) -> None:
        self.on_undo(partial(_restore, _refer_to(owner), name, _refer_to(value), get_previous))
        _write(owner, name, value)

    def set_class(self, instance: object, cls: type) -> None:
        """Gives ``instance`` another class. Unlike the other changes, this keeps it alive."""
        self.on_undo(partial(setattr, instance, "__class__", type(instance)))
        instance.__class__ = cls

    def wrap(self, owner: object, name: str, replacement: Callable[..., object]) -> None:
        """Makes calls of ``owner.name`` run ``replacement(original, ...)``.

        The owner is an instance, a class or a module. If others have wrapped or kept the new function, it
        calls only the original after `undo`.
        """
        previous = vars(owner).get(name, _MISSING)
        is_instance = not isinstance(owner, (type, ModuleType))
        # From a class, getattr would strip a method of pybind11 of what binds it.
        original: Any = getattr(owner, name) if is_instance or previous is _MISSING else previous
        switch = _Switch()

        def function(*args: object, **kwargs: object) -> object:
            if is_instance:
                args = args[1:]  # the original is bound already
            if switch.is_on:
                return replacement(original, *args, **kwargs)
            return original(*args, **kwargs)

        wrapper: Any = wraps(getattr(original, "__func__", original))(function)
        if is_instance:
            wrapper = MethodType(wrapper, owner)
        self.on_undo(switch.turn_off)
        # The wrapper keeps `previous` alive, which may refer to the owner.
        self._replace(owner, name, wrapper, get_previous=_refer_to(previous))

    def around(self, owner: object, name: str) -> Callable[[Callable[..., object]], None]:
        """Returns `wrap` as a decorator of the replacement."""
        return partial(self.wrap, owner, name)

    def before(self, owner: object, name: str, action: Callable[[], object]) -> None:
        """Calls ``action`` whenever the method ``name`` of ``owner`` is about to be called."""

        @self.around(owner, name)
        def act_first(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            action()
            return original(*args, **kwargs)

    def after(self, owner: object, name: str, action: Callable[[], object]) -> None:
        """Calls ``action`` whenever the method ``name`` of ``owner`` has returned."""

        @self.around(owner, name)
        def act_last(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            result = original(*args, **kwargs)
            action()
            return result

    def insert(self, owner: object, name: str, index: int, entry: object) -> None:
        """Inserts ``entry`` into the list ``owner.name``, which the owner may replace by another."""
        getattr(owner, name).insert(index, entry)
        self.on_undo(partial(_remove_entry, _refer_to(owner), name, _refer_to(entry)))

    def ignore_warnings(self, message: str, *, module: str = "") -> None:
        """Ignores matching warnings in all threads, unlike `warnings.catch_warnings`."""
        earlier_filters = list(warnings.filters)
        warnings.filterwarnings("ignore", message, module=module)
        new_filter = warnings.filters[0]
        if new_filter not in earlier_filters:
            self.on_undo(partial(_remove_entry, lambda: warnings, "filters", lambda: new_filter))


FOR_PROCESS = PatchSet()
"""The changes of `compress_all` and of invitations, which are never undone: calls and groups outlive both."""


class SharedPatch:
    """Changes that ``install`` makes for the first user, and that are undone when the last one releases them.

    A user that was garbage collected no longer counts, but undoes nothing: that could happen while torch
    iterates over a table of hooks.
    """

    def __init__(self, install: Callable[[PatchSet], None]) -> None:
        self._install = install
        self._users: weakref.WeakSet[object] = weakref.WeakSet()
        self._patches: PatchSet | None = None

    def acquire(self, user: object) -> None:
        """Keeps the changes in place for ``user``; a second call does nothing."""
        self._users.add(user)
        if self._patches is None:
            self._patches = PatchSet()
            self._install(self._patches)

    def release(self, user: object) -> None:
        """Undoes the changes unless another user needs them."""
        self._users.discard(user)
        if self._patches is not None and not self._users:
            self._patches.undo()
            self._patches = None


class _Switch:
    is_on = True

    def turn_off(self) -> None:
        self.is_on = False


def _refer_to(value: object) -> Callable[[], object]:
    """Returns a weak reference to ``value``, or a strong one if its type has none."""
    with suppress(TypeError):
        return weakref.ref(value)
    return lambda: value


def _write(owner: object, name: str, value: object) -> None:
    """Sets or deletes an attribute. It bypasses an instance's ``__setattr__``, which may refuse."""
    if not isinstance(owner, type):
        if value is _MISSING:
            del vars(owner)[name]
        else:
            vars(owner)[name] = value
    elif value is _MISSING:
        delattr(owner, name)
    else:
        setattr(owner, name, value)


def _restore(
    get_owner: Callable[[], object],
    name: str,
    get_value: Callable[[], object],
    get_previous: Callable[[], object],
) -> None:
    """Gives an attribute its previous value back, if it still has the patched one."""
    owner = get_owner()
    if owner is None:
        return
    present_value = vars(owner).get(name, _MISSING)
    has_expired = isinstance(get_value, weakref.ref) and get_value() is None
    if not has_expired and present_value is get_value():
        _write(owner, name, get_previous())


def _remove_entry(get_owner: Callable[[], object], name: str, get_entry: Callable[[], object]) -> None:
    entries = getattr(get_owner(), name, [])
    with suppress(ValueError):  # others have removed it
        entries.remove(get_entry())
