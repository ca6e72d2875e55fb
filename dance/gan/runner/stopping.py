"""Stops all nodes after the same round when one of them receives a signal.

Rounds and files are finished first; only an evaluation or the training of a classifier is interrupted at
once. Between processes a request travels by the process group's store, which a thread reads once a second,
so that it also reaches nodes that wait for messages in C++, and rounds cost no more. Every node then
publishes the number of rounds it has begun, and all train up to the largest.
"""

from __future__ import annotations

import _thread
import math
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from types import FrameType

from dance.base.launch import INTERRUPTED, STOPPING, handle, orphaned
from dance.base.site_names import withdrawn
from dance.distributed.members import Meeting, Notes
from dance.gan.output.progress import mute

# A second Ctrl-C this long after the first aborts at once; an earlier one counts as a forwarded duplicate.
_IMPATIENT_S = 2.0
# Docker kills 10 s after SIGTERM, torchrun 30 s after it has passed a signal on.
_PATIENCE_S, _TORCHRUN_S = 8.0, 25.0
_POLL_S = 1.0
_ANSWER_S = 10.0  # for the answers of the other nodes to a request
# A main thread that waits in C++ handles no signal; its process ends this long after one.
_DEAF_S = 3.0

# Interrupts the main thread. By default this signal does nothing, and no one else sends it.
_DROP = signal.SIGURG
# Phases of a run: before the first round, rounds, writing, or an evaluation, which may be interrupted.
_BEFORE, _ROUNDS, _SAVING, _SLOW = "before", "rounds", "saving", "slow"


class Stop:
    """The request to stop; `asked` may be read at any time.

    As a context in the main thread it handles signals; in another thread only requests of other nodes.
    apart: the other nodes are separate processes, for which the main thread may wait in C++.
    """

    def __init__(self, *, apart: bool = False) -> None:
        self.asked = False
        self._phase = _BEFORE
        self._first_s = self._insisted_s = 0.0  # when the first signal came, and another Ctrl-C
        self._ends_s = math.inf  # when slow work must be over
        self._closed = threading.Event()
        self._changed = threading.Condition()
        self._begun = 0
        self._until: int | None = None
        self._store: Notes | None = None
        self._name = ""
        self._lone = False  # asked to stop, and the other nodes did not answer
        self._node = 0
        self.present: Sequence[int] = (0,)  # the nodes that agree on a last round
        self._watcher: threading.Thread | None = None
        self._main = threading.current_thread() is threading.main_thread()
        self._kept = handle({**dict.fromkeys(STOPPING, self._hear), _DROP: self._drop})
        if apart:
            self._wake, self._woken = socket.socketpair()
            if self._main:  # C++ writes there at once, also while the main thread waits
                self._woken.setblocking(False)
                self._kept_fd = signal.set_wakeup_fd(self._woken.fileno(), warn_on_full_buffer=False)
            self._watcher = threading.Thread(target=self._watch, name="dance-stop", daemon=True)
            self._watcher.start()

    def __enter__(self) -> Stop:
        return self

    def __exit__(self, *_: object) -> None:
        if self._first_s and self._store is not None:  # the other nodes must receive the request first
            with self._changed:
                self._changed.wait_for(lambda: self._lone or self._until is not None, _IMPATIENT_S)
        self._closed.set()
        if self._watcher is not None:
            if self._main:
                signal.set_wakeup_fd(self._kept_fd)
            with suppress(OSError):
                self._woken.send(b"\0")
            self._watcher.join(_DEAF_S)  # no longer: it may wait for a store whose host is gone
            if not self._watcher.is_alive():
                self._wake.close()
                self._woken.close()
        for number, handler in self._kept.items():
            signal.signal(number, handler)

    def join(self, name: str, node: int, num_nodes: int, store: Notes | None = None) -> None:
        """Connects the nodes of the run `name`, which receive each other's requests from now on.

        store: one that all reach; None: that of the process group.
        """
        from torch.distributed.distributed_c10d import _get_default_store

        self._node, self.present = node, sorted({*range(num_nodes)} - withdrawn())
        self._name, self._store = name, store or Notes(Meeting(_get_default_store(), _ANSWER_S))

    def tell(self, why: str) -> None:
        """Publishes why this node ends, for `told` at the others."""
        if self._store is not None:
            with suppress(RuntimeError):
                self._store.set(f"{self._name}/why", why)

    def told(self) -> str | None:
        """Returns why another node has ended, if it has called `tell`."""
        if self._store is not None:
            with suppress(RuntimeError):
                return self._store.get(f"{self._name}/why")
        return None

    # ------------------------------------------------------------------------------ calls of the main thread

    def may_begin(self, done: int) -> bool:
        """Returns whether to train a round after `done` rounds; all nodes stop after the same one."""
        if self._store is None:
            return not self.asked
        with self._changed:
            while self.asked and self._until is None and not self._lone:
                self._changed.wait(0.1)
            if self._until is not None and done >= self._until:
                return False
            self._begun = done + 1
            return True

    @property
    def wanted(self) -> bool:
        """Returns whether this or another node was asked to stop."""
        return self.asked or self._request() is not None

    @property
    def unanswered(self) -> bool:
        """Returns whether this node was asked and could not agree with the others on a last round."""
        return self._lone

    def training(self) -> AbstractContextManager[None]:
        """Returns a context in which a stop waits for the round to end, unless Ctrl-C is pressed twice."""
        return self._in(_ROUNDS)

    def saving(self) -> AbstractContextManager[None]:
        """Returns a context that no stop interrupts."""
        return self._in(_SAVING)

    @contextmanager
    def dropping(self) -> Iterator[None]:
        """Raises KeyboardInterrupt in the block at a request to stop, or when its grace period ends."""
        left_s = self._ends_s - time.monotonic()
        if left_s <= 0 or self._insisted_s:
            raise KeyboardInterrupt
        timer = threading.Timer(left_s, self._interrupt) if left_s < math.inf else None
        try:
            with self._in(_SLOW):
                if timer is not None:
                    timer.daemon = True
                    timer.start()
                yield
        finally:
            if timer is not None:
                timer.cancel()

    @contextmanager
    def _in(self, phase: str) -> Iterator[None]:
        kept, self._phase = self._phase, phase
        try:
            yield
        finally:
            self._phase = kept

    # ---------------------------------------------------------------------------- signals, in the main thread

    def _hear(self, number: int, _: FrameType | None) -> None:
        first, insists = self._note(number)
        if number != signal.SIGINT:
            mute()  # a closed terminal
        if self._store is None:
            self.asked = True
        if (first and self._phase in (_BEFORE, _SLOW)) or (insists and self._phase != _SAVING):
            raise KeyboardInterrupt

    def _drop(self, _: int, __: FrameType | None) -> None:
        if self._phase in (_BEFORE, _SLOW):
            raise KeyboardInterrupt

    def _interrupt(self) -> None:
        """Interrupts the main thread, if its phase allows that."""
        if self._main and not self._closed.is_set():
            _thread.interrupt_main(_DROP)

    def _note(self, number: int) -> tuple[bool, bool]:
        """Records a signal. Returns whether it was the first, and whether it was another Ctrl-C."""
        now = time.monotonic()
        first, insists = not self._first_s, False
        self._first_s = self._first_s or now
        if number == signal.SIGINT and now - self._first_s > _IMPATIENT_S:
            self._insisted_s, insists = self._insisted_s or now, True
        self._ends_s = min(self._ends_s, now + _patience_s(number))
        return first, insists

    # ------------------------------------------------------------------------- the thread of a real process

    def _watch(self) -> None:
        """Watches for other nodes' requests, and for signals while the main thread is blocked in C++."""
        first_s = insisted_s = 0.0
        while not self._closed.is_set():
            ready, _, _ = select.select([self._wake], [], [], _POLL_S)
            numbers = [number for number in (self._wake.recv(64) if ready else b"") if number in STOPPING]
            now = time.monotonic()
            if numbers and not first_s:
                first_s = now
                if self._store is not None:
                    self._agree(min(map(_patience_s, numbers)))
            elif signal.SIGINT in numbers and now - first_s > _IMPATIENT_S:
                insisted_s = insisted_s or now
            elif not first_s and (patience_s := self._request()) is not None:
                first_s = now
                self._ends_s = min(self._ends_s, now + patience_s)
                self._agree(patience_s)
                self._interrupt()
            since_s = {_BEFORE: first_s, _ROUNDS: insisted_s}.get(self._phase, 0.0)
            if since_s and time.monotonic() - since_s > _DEAF_S and not self._closed.is_set():
                os._exit(INTERRUPTED)

    def _request(self) -> float | None:
        """Returns the seconds that are left if another node was asked to stop."""
        with suppress(RuntimeError):
            if self._store is not None and not orphaned():
                text = self._store.get(f"{self._name}/stop")
                return None if text is None else float(text)
        return None

    def _agree(self, patience_s: float) -> None:
        """Publishes the request, and finds the round after which all nodes stop."""
        store, name = self._store, self._name
        assert store is not None
        until: int | None = None
        with self._changed:
            self.asked = True  # from now on no round begins here before all have answered
            begun = self._begun
        with suppress(RuntimeError):
            if orphaned():  # the process that started this one was the store's host
                raise RuntimeError
            if store.get(f"{name}/stop") is None:
                store.set(f"{name}/stop", str(patience_s))
            store.set(f"{name}/begun/{self._node}", str(begun))
            deadline_s = time.monotonic() + _ANSWER_S
            while until is None and time.monotonic() < deadline_s and not self._closed.is_set():
                if texts := store.get_all([f"{name}/begun/{each}" for each in self.present]):
                    until = max(map(int, texts))
                else:
                    time.sleep(0.05)
        with self._changed:
            self._until, self._lone = until, until is None
            self._changed.notify_all()


def _patience_s(number: int) -> float:
    """Returns how long slow work may continue after a signal, whose sender may soon kill the process."""
    if number != signal.SIGINT:
        return 0.0 if orphaned() else _PATIENCE_S
    return _TORCHRUN_S if "TORCHELASTIC_RUN_ID" in os.environ else math.inf
