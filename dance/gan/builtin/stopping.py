"""Turns signals into a request to stop, which the training loop obeys after its round.

The start and slow work, such as an evaluation, are interrupted at once. No slow work begins after a request,
because the signal's sender may soon kill the process.
"""

from __future__ import annotations

import _thread
import enum
import math
import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from dance.base.launch import EXIT_INTERRUPTED, STOP_SIGNALS, set_signal_handlers
from dance.base.transcript import mute

# A second Ctrl-C this long after the first aborts at once; an earlier one counts as a forwarded duplicate.
_SECOND_CTRL_C_S = 2.0
# A main thread that waits in C++ handles no signal; its process ends this long after one.
_FORCED_EXIT_S = 3.0
_POLL_S = 0.5
# Interrupts the main thread. By default this signal does nothing, and no one else sends it.
_INTERRUPT_SIGNAL = signal.SIGURG


class _Phase(enum.Enum):
    """The activity of the main thread."""

    INTERRUPTIBLE = enum.auto()
    TRAINING = enum.auto()
    SAVING = enum.auto()


class Stop:
    """The request to stop. As a context in the main thread, it handles signals.

    With ``multiprocess`` the main thread may wait for other nodes in C++, so a thread watches for signals.
    """

    def __init__(self, *, multiprocess: bool = False) -> None:
        self.is_requested = False
        self._phase = _Phase.INTERRUPTIBLE
        self._has_begun = False
        self._is_aborted = False
        self._first_signal_s: float | None = None
        self._is_closed = False
        self._is_main_thread = threading.current_thread() is threading.main_thread()
        handlers: dict[int, object] = dict.fromkeys(STOP_SIGNALS, self._handle_stop_signal)
        self._previous_handlers = set_signal_handlers({**handlers, _INTERRUPT_SIGNAL: self._handle_interrupt})
        self._signal_writer: socket.socket | None = None
        if multiprocess and self._is_main_thread:
            # Python's C handler writes each signal's number there at once, even while the main thread waits.
            reader, self._signal_writer = socket.socketpair()
            self._signal_writer.setblocking(False)
            self._previous_fd = signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
            threading.Thread(target=self._watch, args=[reader], name="dance-stop", daemon=True).start()

    def __enter__(self) -> Stop:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        if self._signal_writer is not None:
            signal.set_wakeup_fd(self._previous_fd)
            self._signal_writer.close()
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def request(self) -> None:
        """Stops as after a signal. Any thread may call it."""
        if not self.is_requested:
            self.is_requested = True
            self._interrupt_main_thread()

    def abort(self) -> None:
        """Raises KeyboardInterrupt in the main thread, unless that is saving. Any thread may call it."""
        if not self._is_aborted:
            self._is_aborted = True
            self.is_requested = True
            self._interrupt_main_thread()

    def begin_training(self) -> None:
        """From now on a stop waits for the round to end, unless Ctrl-C is pressed twice."""
        self._has_begun = True
        self._phase = _Phase.TRAINING

    def saving(self) -> AbstractContextManager[None]:
        """Returns a context that no stop interrupts."""
        return self._enter_phase(_Phase.SAVING)

    @contextmanager
    def allow_interruption(self) -> Iterator[None]:
        """Raises KeyboardInterrupt in the block at a request, or instead of it after an earlier one."""
        with self._enter_phase(_Phase.INTERRUPTIBLE):
            if self.is_requested:
                raise KeyboardInterrupt
            yield

    @contextmanager
    def _enter_phase(self, phase: _Phase) -> Iterator[None]:
        previous_phase = self._phase
        self._phase = phase
        try:
            yield
        finally:
            self._phase = previous_phase

    def _handle_stop_signal(self, number: int, _: object) -> None:
        now_s = time.monotonic()
        self.is_requested = True
        if number != signal.SIGINT:
            mute()  # The terminal may have been closed.
        if self._first_signal_s is None:
            self._first_signal_s = now_s
            self._handle_interrupt()
        elif number == signal.SIGINT and now_s - self._first_signal_s > _SECOND_CTRL_C_S:
            self._is_aborted = True
            self._handle_interrupt()

    def _handle_interrupt(self, *_: object) -> None:
        if self._phase is _Phase.INTERRUPTIBLE or (self._phase is _Phase.TRAINING and self._is_aborted):
            raise KeyboardInterrupt

    def _interrupt_main_thread(self) -> None:
        if self._is_main_thread and not self._is_closed:
            _thread.interrupt_main(_INTERRUPT_SIGNAL)

    def _watch(self, reader: socket.socket) -> None:
        """Ends the process if its main thread should have aborted, and is still blocked."""
        first_signal_s = math.inf
        exit_s = math.inf
        reader.settimeout(_POLL_S)
        with reader:
            while not self._is_closed:
                with suppress(TimeoutError):
                    for number in set(reader.recv(64)).intersection(STOP_SIGNALS):
                        now_s = time.monotonic()
                        self.is_requested = True
                        first_signal_s = min(first_signal_s, now_s)
                        is_second = number == signal.SIGINT and now_s - first_signal_s > _SECOND_CTRL_C_S
                        if is_second or not self._has_begun:
                            exit_s = min(exit_s, now_s + _FORCED_EXIT_S)
                if time.monotonic() > exit_s and self._phase is not _Phase.SAVING and not self._is_closed:
                    os._exit(EXIT_INTERRUPTED)
