"""Stops all nodes after the same round when one of them receives a signal.

Rounds and files are finished first; only an evaluation or the training of a classifier is interrupted at
once. Between processes a request travels by the process group's store, which a thread reads once per second,
so that it also reaches nodes that wait for messages in C++, and rounds cost no more. Every node then
publishes the number of rounds it has begun, and all train up to the largest.

`STOP_SIGNALS` holds the signals that ask for a stop. The grace period is the time after such a signal for
which slow work may go on, before its sender would kill the process. A process is orphaned if its launcher,
which hosted the store, is gone. All points in time are those of `time.monotonic`.
"""

from __future__ import annotations

import _thread
import enum
import math
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from types import FrameType

from dance.base.launch import EXIT_INTERRUPTED, STOP_SIGNALS, is_orphaned, set_signal_handlers
from dance.base.site_names import get_withdrawn_ranks
from dance.base.transcript import mute
from dance.distributed.members import Meeting, Notes
from dance.distributed.torch_internals import get_store

# A second Ctrl-C this long after the first aborts at once; an earlier one counts as a forwarded duplicate.
_SECOND_CTRL_C_S = 2.0
# Docker kills 10 s after SIGTERM, torchrun 30 s after it has passed a signal on.
_GRACE_S = 8.0
_TORCHRUN_GRACE_S = 25.0
_REQUEST_POLL_S = 1.0
_ANSWER_POLL_S = 0.05
_AGREEMENT_POLL_S = 0.1
_ANSWER_TIMEOUT_S = 10.0  # for the answers of the other nodes to a request
# A main thread that waits in C++ handles no signal; its process ends this long after one.
_FORCED_EXIT_S = 3.0
_MAX_SIGNALS_PER_READ = 64

# Interrupts the main thread. By default this signal does nothing, and no one else sends it.
_INTERRUPT_SIGNAL = signal.SIGURG


_SignalHandler = Callable[[int, FrameType | None], None]


class _Phase(enum.Enum):
    """The activity of the main thread, which decides whether a stop may interrupt it."""

    STARTUP = enum.auto()  # before the first round
    TRAINING = enum.auto()
    SAVING = enum.auto()
    SLOW_WORK = enum.auto()  # such as an evaluation


_INTERRUPTIBLE_PHASES = (_Phase.STARTUP, _Phase.SLOW_WORK)


class Stop:
    """The request to stop.

    As a context in the main thread it handles signals; in another thread only requests of other nodes.

    Args:
        multiprocess: Whether the other nodes are separate processes, for which the main thread may wait in
            C++. This starts the watcher thread.

    Attributes:
        is_requested: Whether this node knows of a request. It may be read at any time.
        is_unanswered: Whether it could not agree with the others on a last round after a request.
        nodes: The nodes that must agree on the last round.
    """

    def __init__(self, *, multiprocess: bool = False) -> None:
        self.is_requested = False
        self.is_unanswered = False
        self.nodes: Sequence[int] = (0,)
        self._phase = _Phase.STARTUP
        self._first_signal_s: float | None = None
        self._has_second_ctrl_c = False
        self._grace_deadline_s = math.inf
        self._close_event = threading.Event()
        self._condition = threading.Condition()  # guards the agreement on the last round
        self._rounds_begun = 0
        self._last_round: int | None = None
        self._store: Notes | None = None
        self._session = ""
        self._node = 0
        self._watcher: threading.Thread | None = None
        self._is_main_thread = threading.current_thread() is threading.main_thread()
        handlers: dict[int, _SignalHandler] = dict.fromkeys(STOP_SIGNALS, self._handle_stop_signal)
        handlers[_INTERRUPT_SIGNAL] = self._handle_interrupt_signal
        self._previous_handlers = set_signal_handlers(handlers)
        if multiprocess:
            self._start_watcher()

    def __enter__(self) -> Stop:
        return self

    def __exit__(self, *_: object) -> None:
        if self._first_signal_s is not None and self._store is not None:
            # The other nodes must receive the request first.
            with self._condition:
                self._condition.wait_for(self._is_agreement_over, _SECOND_CTRL_C_S)
        self._close_event.set()
        self._stop_watcher()
        for signal_number, handler in self._previous_handlers.items():
            signal.signal(signal_number, handler)

    def _start_watcher(self) -> None:
        """Starts the thread, and a socket pair through which it learns of signals."""
        self._signal_reader, self._signal_writer = socket.socketpair()
        if self._is_main_thread:
            # Python's C handler writes each signal's number there at once, even while the main thread waits.
            self._signal_writer.setblocking(False)
            self._previous_wakeup_fd = signal.set_wakeup_fd(
                self._signal_writer.fileno(), warn_on_full_buffer=False
            )
        self._watcher = threading.Thread(target=self._watch, name="dance-stop", daemon=True)
        self._watcher.start()

    def _stop_watcher(self) -> None:
        """Wakes the thread, if there is one, so that it sees the close event, and waits for its end."""
        if self._watcher is None:
            return
        if self._is_main_thread:
            signal.set_wakeup_fd(self._previous_wakeup_fd)
        with suppress(OSError):
            self._signal_writer.send(b"\0")
        self._watcher.join(_FORCED_EXIT_S)  # It may be waiting for a store whose host is gone.
        if not self._watcher.is_alive():
            self._signal_reader.close()
            self._signal_writer.close()

    def join(self, session: str, node: int, num_nodes: int, store: Notes | None = None) -> None:
        """Connects the nodes that share the id `session`, which receive each other's requests from now on.

        All of them must reach `store`. The default is the store of the default process group.
        """
        self._node = node
        self.nodes = sorted(set(range(num_nodes)) - get_withdrawn_ranks())  # Invitations can be withdrawn.
        if store is None:
            store = Notes(Meeting(get_store(), _ANSWER_TIMEOUT_S))
        self._session = session
        self._store = store

    def publish_failure(self, reason: str) -> None:
        """Publishes why this node ends, for `read_failure` at the others."""
        if self._store is not None:
            with suppress(RuntimeError):
                self._store.set(f"{self._session}/why", reason)

    def read_failure(self) -> str | None:
        """Returns why another node has ended, if it has called `publish_failure`."""
        if self._store is not None:
            with suppress(RuntimeError):
                return self._store.get(f"{self._session}/why")
        return None

    # ------------------------------------------------------------------------------ calls of the main thread

    def may_begin(self, rounds_done: int) -> bool:
        """Returns whether to train another round; all nodes stop after the same one."""
        if self._store is None:
            return not self.is_requested
        with self._condition:
            while self.is_requested and not self._is_agreement_over():
                self._condition.wait(_AGREEMENT_POLL_S)
            if self._last_round is not None and rounds_done >= self._last_round:
                return False
            self._rounds_begun = rounds_done + 1
            return True

    def _is_agreement_over(self) -> bool:
        return self._last_round is not None or self.is_unanswered

    @property
    def is_requested_anywhere(self) -> bool:
        """Whether this or another node was asked to stop. It queries the store."""
        return self.is_requested or self._read_request() is not None

    def training(self) -> AbstractContextManager[None]:
        """Returns a context in which a stop waits for the round to end, unless Ctrl-C is pressed twice."""
        return self._enter_phase(_Phase.TRAINING)

    def saving(self) -> AbstractContextManager[None]:
        """Returns a context that no stop interrupts."""
        return self._enter_phase(_Phase.SAVING)

    @contextmanager
    def allow_interruption(self) -> Iterator[None]:
        """Raises KeyboardInterrupt in the block at a new request, or when an earlier one's grace ends."""
        remaining_s = self._grace_deadline_s - time.monotonic()
        if remaining_s <= 0 or self._has_second_ctrl_c:
            raise KeyboardInterrupt
        timer = None
        if remaining_s < math.inf:
            timer = threading.Timer(remaining_s, self._interrupt_main_thread)
            timer.daemon = True
        try:
            with self._enter_phase(_Phase.SLOW_WORK):
                if timer is not None:
                    timer.start()
                yield
        finally:
            if timer is not None:
                timer.cancel()

    @contextmanager
    def _enter_phase(self, phase: _Phase) -> Iterator[None]:
        previous_phase = self._phase
        self._phase = phase
        try:
            yield
        finally:
            self._phase = previous_phase

    # ---------------------------------------------------------------------------- signals, in the main thread

    def _handle_stop_signal(self, signal_number: int, frame: FrameType | None) -> None:
        """Records a signal, and raises KeyboardInterrupt if the current phase allows that."""
        now_s = time.monotonic()
        is_first_signal = self._first_signal_s is None
        is_second_ctrl_c = False
        if self._first_signal_s is None:
            self._first_signal_s = now_s
        elif signal_number == signal.SIGINT and now_s - self._first_signal_s > _SECOND_CTRL_C_S:
            is_second_ctrl_c = True
            self._has_second_ctrl_c = True
        self._grace_deadline_s = min(self._grace_deadline_s, now_s + _choose_grace_s(signal_number))
        if signal_number != signal.SIGINT:
            mute()  # The terminal may have been closed.
        if self._store is None:  # Otherwise the watcher sets it, when it tells the other nodes.
            self.is_requested = True
        if is_first_signal and self._phase in _INTERRUPTIBLE_PHASES:
            raise KeyboardInterrupt
        if is_second_ctrl_c and self._phase is not _Phase.SAVING:
            raise KeyboardInterrupt

    def _handle_interrupt_signal(self, signal_number: int, frame: FrameType | None) -> None:
        """Aborts the startup or slow work, at a peer's request or at the end of the grace period."""
        if self._phase in _INTERRUPTIBLE_PHASES:
            raise KeyboardInterrupt

    def _interrupt_main_thread(self) -> None:
        """Makes the main thread run `_handle_interrupt_signal`. Other threads call this."""
        if self._is_main_thread and not self._close_event.is_set():
            _thread.interrupt_main(_INTERRUPT_SIGNAL)

    # ------------------------------------------------------------------------------------ the watcher thread

    def _watch(self) -> None:
        """Watches for other nodes' requests, and for signals while the main thread is blocked in C++."""
        request_s: float | None = None
        second_ctrl_c_s: float | None = None
        while not self._close_event.is_set():
            signals = self._wait_for_signals()
            now_s = time.monotonic()
            if request_s is None:
                if self._serve_request(signals, now_s):
                    request_s = now_s
            elif (
                second_ctrl_c_s is None and signal.SIGINT in signals and now_s - request_s > _SECOND_CTRL_C_S
            ):
                second_ctrl_c_s = now_s
            if self._phase is _Phase.STARTUP:
                self._exit_if_ignored(request_s)
            elif self._phase is _Phase.TRAINING:
                self._exit_if_ignored(second_ctrl_c_s)

    def _wait_for_signals(self) -> list[int]:
        """Waits for up to one polling interval, and returns the stop signals that have arrived."""
        ready_sockets, _, _ = select.select([self._signal_reader], [], [], _REQUEST_POLL_S)
        if not ready_sockets:
            return []
        signals = self._signal_reader.recv(_MAX_SIGNALS_PER_READ)
        return [signal_number for signal_number in signals if signal_number in STOP_SIGNALS]

    def _serve_request(self, signals: Sequence[int], now_s: float) -> bool:
        """Acts on this process's signals, or else on a peer's request. Returns whether there was either."""
        if signals:
            if self._store is not None:
                self._agree_on_last_round(min(map(_choose_grace_s, signals)))
            return True
        grace_s = self._read_request()
        if grace_s is None:
            return False
        self._grace_deadline_s = min(self._grace_deadline_s, now_s + grace_s)
        self._agree_on_last_round(grace_s)
        self._interrupt_main_thread()
        return True

    def _exit_if_ignored(self, interrupt_s: float | None) -> None:
        """Ends the process if the main thread should have aborted at `interrupt_s`, and is still blocked."""
        if interrupt_s is None or self._close_event.is_set():
            return
        if time.monotonic() - interrupt_s > _FORCED_EXIT_S:
            os._exit(EXIT_INTERRUPTED)

    def _read_request(self) -> float | None:
        """Returns the grace period, in seconds, if a node has published a request to stop."""
        with suppress(RuntimeError):
            if self._store is not None and not is_orphaned():
                text = self._store.get(f"{self._session}/stop")
                return None if text is None else float(text)
        return None

    def _agree_on_last_round(self, grace_s: float) -> None:
        """Finds the round after which all nodes stop. The main thread begins no round meanwhile."""
        with self._condition:
            self.is_requested = True
            rounds_begun = self._rounds_begun
        last_round = None
        if not is_orphaned():
            with suppress(RuntimeError):  # The store may be lost.
                last_round = self._exchange_rounds(rounds_begun, grace_s)
        with self._condition:
            self._last_round = last_round
            self.is_unanswered = last_round is None
            self._condition.notify_all()

    def _exchange_rounds(self, rounds_begun: int, grace_s: float) -> int | None:
        """Publishes the request and `rounds_begun`. Returns the maximum over all nodes, if all answer."""
        store = self._store
        session = self._session
        assert store is not None
        if store.get(f"{session}/stop") is None:
            store.set(f"{session}/stop", str(grace_s))
        store.set(f"{session}/begun/{self._node}", str(rounds_begun))
        deadline_s = time.monotonic() + _ANSWER_TIMEOUT_S
        while time.monotonic() < deadline_s and not self._close_event.is_set():
            answers = store.get_all([f"{session}/begun/{node}" for node in self.nodes])
            if answers:
                return max(map(int, answers))
            time.sleep(_ANSWER_POLL_S)
        return None


def _choose_grace_s(signal_number: int) -> float:
    """Returns how long slow work may continue after a signal, whose sender may soon kill the process."""
    if signal_number != signal.SIGINT:
        return 0.0 if is_orphaned() else _GRACE_S
    return _TORCHRUN_GRACE_S if "TORCHELASTIC_RUN_ID" in os.environ else math.inf
