"""`EmergencyDetector`: recognizes a save after an exception or a signal, which must not wait for a peer."""

from __future__ import annotations

import inspect
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import CodeType

from dance.errors import NonFiniteError

GRACE_S = 1.0  # how long such a save waits for a pending message, which an exact resume needs


class EmergencyDetector:
    """Follows the steps of a training loop, to tell when the program has left it abruptly.

    Attributes:
        is_unfinished: Whether the latest block of `communicating` is still running, or was broken off.
    """

    def __init__(self) -> None:
        self.is_unfinished = False
        # A whole run may take place in an except block, as after a checkpoint was not found.
        self._enclosing_exception_id = id(sys.exc_info()[1])

    @contextmanager
    def communicating(self) -> Iterator[None]:
        """Marks a step or an average in which all ranks take part.

        If an exception ends the block at this rank alone, `is_unfinished` stays True. An exception that is
        already being handled when the block begins is no emergency.
        """
        self._enclosing_exception_id = id(sys.exc_info()[1])
        self.is_unfinished = True
        try:
            yield
        except (NonFiniteError, ValueError):  # all ranks raise these, with nothing changed
            self.is_unfinished = False
            raise
        self.is_unfinished = False

    def is_emergency(self) -> bool:
        """Returns whether the caller handles a new exception or a signal, or a step was broken off."""
        exception = sys.exc_info()[1]
        is_failure = exception is not None and not isinstance(exception, (StopIteration, GeneratorExit))
        if is_failure and id(exception) != self._enclosing_exception_id:
            return True
        return self.is_unfinished or _is_in_signal_handler()


def _is_in_signal_handler() -> bool:
    """Returns whether an installed signal handler is among the callers; Python keeps no flag for that."""
    handler_codes = {_find_code(signal.getsignal(number)) for number in signal.Signals}
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code in handler_codes:
            return True
        frame = frame.f_back
    return False


def _find_code(handler: object) -> CodeType | None:
    """Returns the Python code that calling ``handler`` runs, without that of its decorators."""
    while isinstance(handler, partial):
        handler = handler.func
    if not callable(handler):
        return None
    function = handler if inspect.isroutine(handler) else type(handler).__call__
    return getattr(inspect.unwrap(function), "__code__", None)
