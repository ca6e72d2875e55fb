"""`PatchSet` and `SharedPatch` leave objects as they have found them."""

from __future__ import annotations

import copy
import gc
import inspect
import warnings
import weakref
from types import ModuleType

import pytest

from dance.base.patching import PatchSet, SharedPatch


def make_class() -> type:
    class Counter:
        def add(self, number: int) -> int:
            return number + 1

    return Counter


def double(original, *args):
    return 2 * original(*args)


@pytest.mark.parametrize("kind", ["instance", "class", "subclass"])
def test_stacked_wrappers_are_undone(kind: str) -> None:
    base = make_class()
    counter = type("Derived", (base,), {})()
    owner = {"instance": counter, "class": base, "subclass": type(counter)}[kind]
    attributes = dict(vars(owner))
    with PatchSet() as patches:
        patches.wrap(owner, "add", double)
        patches.wrap(owner, "add", double)
        gc.collect()
        assert counter.add(1) == 8
        assert list(inspect.signature(counter.add).parameters) == ["number"]
    assert dict(vars(owner)) == attributes


def test_a_later_wrapper_of_others_stays_and_reaches_the_original() -> None:
    module = ModuleType("library")
    module.add = lambda number: number + 1
    with PatchSet() as patches:
        patches.wrap(module, "add", double)
        wrapped = module.add
        module.add = lambda number: -wrapped(number)
        assert module.add(1) == -4
    assert module.add(1) == -2


def test_values_entries_and_filters_are_restored_unless_others_have_changed_them() -> None:
    counter = make_class()()
    vars(counter).update(kept=1, taken=2, entries=["own"])
    filters = list(warnings.filters)
    with PatchSet() as patches:
        for name in ("kept", "taken", "new"):
            patches.set(counter, name, "ours")
        patches.insert(counter, "entries", 0, "ours")
        patches.ignore_warnings("never shown")
        patches.ignore_warnings("never shown")
        warnings.warn("never shown", stacklevel=1)
        counter.taken = 3
        counter.entries = [*counter.entries, "later"]
    assert vars(counter) == {"kept": 1, "taken": 3, "entries": ["own", "later"]}
    assert warnings.filters == filters


def test_a_patched_object_is_freed_and_a_copy_of_the_set_undoes_nothing() -> None:
    counter = make_class()()
    patches = PatchSet()
    patches.wrap(counter, "add", double)
    patches.wrap(counter, "add", double)
    copy.deepcopy(patches).undo()
    assert counter.add(0) == 4
    counter_ref = weakref.ref(counter)
    del counter
    gc.collect()
    assert counter_ref() is None
    patches.undo()


def test_an_error_does_not_keep_the_other_changes() -> None:
    counter = make_class()()
    patches = PatchSet()
    patches.set(counter, "new", 1)
    patches.on_undo(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        patches.undo()
    assert vars(counter) == {}


def test_a_shared_patch_lasts_until_its_last_living_user_releases_it() -> None:
    cls = make_class()
    shared = SharedPatch(lambda patches: patches.wrap(cls, "add", double))
    first, second = cls(), cls()
    for _ in range(2):
        for user in (first, first, second, cls()):
            shared.acquire(user)
        del user
        shared.release(first)
        assert first.add(0) == 2
        shared.release(second)
        assert first.add(0) == 1
