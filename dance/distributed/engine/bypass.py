"""Marks dance's own calls of torch's collectives, so that `compress_all` leaves them as they are."""

from __future__ import annotations

import threading
from contextlib import ContextDecorator


class _Bypass(threading.local, ContextDecorator):
    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *exception: object) -> None:
        self.depth -= 1


_BYPASS = _Bypass()


def bypass() -> _Bypass:
    """Returns a context manager, also a decorator, in which this thread's collectives are not intercepted."""
    return _BYPASS


def is_bypassed() -> bool:
    """Returns whether this thread is inside `bypass`."""
    return _BYPASS.depth > 0
