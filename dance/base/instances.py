"""Finds objects that a script has made, but has not passed to dance."""

from __future__ import annotations

import gc
from typing import cast


def find_instances[T](base: type[T], *, with_frozen: bool = False) -> list[T]:
    """Returns the instances of ``base`` and its subclasses, in no fixed order. It takes tens of milliseconds.

    To see those that `gc.freeze` has hidden, ``with_frozen`` unfreezes all objects and freezes them again.
    """
    classes: list[type] = [base]
    for parent in classes:
        classes.extend(type.__subclasses__(parent))
    must_unfreeze = with_frozen and gc.get_freeze_count() > 0
    if must_unfreeze:
        gc.collect()  # garbage must not be frozen
        gc.unfreeze()
    instances = [cast(T, referrer) for referrer in gc.get_referrers(*classes) if type(referrer) in classes]
    if must_unfreeze:
        gc.freeze()
    return instances
