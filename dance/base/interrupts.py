"""Keeps Ctrl-C out of blocks that must not end halfway."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def defer_interrupt(number: signal.Signals = signal.SIGINT) -> Iterator[None]:
    """Delays Ctrl-C, or the Python handler of another signal, until the end of the block."""
    handler = signal.getsignal(number)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return
    interrupted_frames: list[FrameType | None] = []
    signal.signal(number, lambda _, frame: interrupted_frames.append(frame))
    try:
        yield
    finally:
        signal.signal(number, handler)
        if interrupted_frames:
            handler(number, interrupted_frames[0])
