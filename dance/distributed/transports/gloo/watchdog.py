"""`Watchdog`: fails the waits for a peer whose connection has closed.

gloo fails only the messages that have not begun. One that is partly received, or queued for the socket, waits
until its timeout. So each peer gets a *sentinel*: a receive that is never answered, which gloo does fail.

Checking a sentinel sends nothing. That matters if a peer has exited normally while its last bytes are still
on their way: anything sent to it would reset the connection, and discard them.

When a lost peer fails one of torch's collectives, that frees its buffers. gloo then stops reading from every
survivor whose message was meant for them, and reports nothing. So the watchdog closes those connections too.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from datetime import timedelta

import torch
import torch.distributed as dist

from dance.distributed.groups.lifetime import interrupt
from dance.distributed.transports.gloo.waking import wake

_SENTINEL_TAG = (1 << 31) - 2  # no message has it
_AT_ONCE = timedelta(milliseconds=1)  # gloo reads 0 as no timeout
_CHECK_EVERY_S = 0.1
_WAKE_S = 1.0  # the longest wait for a woken thread
_MAX_COLLECTIVES = 8  # that run in the background at once
_CLOSED_HERE = "Application timeout"  # in gloo's error for the connections that this rank has closed


class Watchdog:
    """Watches the connections of a gloo group, which it does not keep alive. Any thread may use it."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = weakref.ref(group)
        self._peers = [rank for rank in range(group.size()) if rank != group.rank()]
        self._lock = threading.RLock()  # the garbage collector may call `_close` in a thread that holds it
        self._sentinels: dict[int, dist.Work] = {}  # by peer
        self._closures: dict[int, str] = {}  # by peer: gloo's error
        self._waits: dict[dist.Work, int] = {}  # the peer of each message that a thread waits for
        self._collectives: deque[torch.futures.Future[object]] = deque(maxlen=_MAX_COLLECTIVES)
        self._has_failed_collective = False
        self._closed = threading.Event()
        threading.Thread(target=self._patrol, name="dance-watchdog", daemon=True).start()
        weakref.finalize(group, self._close)

    def watch(self, peer: int) -> None:
        """Must precede the first message to or from ``peer``. May raise RuntimeError if that is lost."""
        if peer in self._sentinels:
            return
        with self._lock:
            group = self._group()
            if group is not None and peer not in self._sentinels:
                buffer = torch.empty(1, dtype=torch.uint8, device="cpu")
                self._sentinels[peer] = group.recv([buffer], peer, _SENTINEL_TAG)
                self._is_disconnected(peer)  # ends the receive's record, which must not outlive a profiler

    def watch_collective(self, work: dist.Work) -> None:
        """Looks out for the failure of a small collective of torch that nobody awaits for a while."""
        self._collectives.append(work.get_future())

    def record_failed_collective(self) -> None:
        """Notes that a collective of torch has failed. Unlike `disconnect`, it is safe in gloo's threads."""
        self._has_failed_collective = True

    def wait(self, work: dist.Work, peer: int, timeout: timedelta) -> None:
        """Waits for a message to or from ``peer``. Raises RuntimeError at the timeout, or if that is lost."""
        self._waits[work] = peer
        try:
            if work.wait(timeout) is False:
                self._check_complete(work, peer)
        finally:
            del self._waits[work]

    def list_lost_peers(self) -> list[int]:
        """Returns the watched peers that have ended, or closed their connection."""
        with self._lock:
            peers = filter(self._is_disconnected, sorted(self._sentinels))
            return [peer for peer in peers if _CLOSED_HERE not in self._closures[peer]]

    def find_closure(self, peer: int) -> str | None:
        """Returns gloo's error if either end has closed the connection to a watched ``peer``."""
        with self._lock:
            return self._closures[peer] if self._is_disconnected(peer) else None

    def disconnect(self) -> None:
        """Closes all connections after a failure, so that no thread and no peer waits for this rank."""
        with self._lock:
            group = self._group()
            if group is not None:
                interrupt(group)
            self._wake_stuck_threads()

    def _check_complete(self, work: dist.Work, peer: int) -> None:
        """Raises RuntimeError unless the message was complete before the connection closed."""
        try:
            while not work.wait(_AT_ONCE):  # woken again
                pass
        except RuntimeError:
            raise RuntimeError(self._closures[peer]) from None

    def _is_disconnected(self, peer: int) -> bool:
        """Checks the sentinel of ``peer`` without blocking. The lock must be held."""
        sentinel = self._sentinels.get(peer)
        if sentinel is not None and peer not in self._closures and wake(sentinel):
            try:
                sentinel.wait()
            except RuntimeError as error:
                self._closures[peer] = str(error)
        return peer in self._closures

    def _wake_stuck_threads(self) -> None:
        """Returns when they have left gloo: one that does so while Python shuts down aborts the process."""
        deadline_s = time.monotonic() + _WAKE_S
        with self._lock:
            for work, peer in self._waits.copy().items():
                if self._is_disconnected(peer) and wake(work):
                    while work in self._waits and time.monotonic() < deadline_s:
                        time.sleep(0.001)

    def _patrol(self) -> None:
        while not self._closed.wait(_CHECK_EVERY_S):
            if not self._waits:
                continue
            if self._may_be_blocked():
                self.disconnect()
            else:
                self._wake_stuck_threads()

    def _may_be_blocked(self) -> bool:
        """Returns whether a collective has failed and a peer is lost. Other failures leave a group usable."""
        has_failed = self._has_failed_collective or any(map(_has_failed, self._collectives.copy()))
        return has_failed and self._has_lost_peer()

    def _has_lost_peer(self) -> bool:
        """Returns whether any connection has closed, even one that only torch's collectives have used."""
        try:
            for peer in self._peers:
                self.watch(peer)
        except RuntimeError:
            return True
        return bool(self.list_lost_peers())

    def _close(self) -> None:
        """Runs when the group is freed, or at exit."""
        self._closed.set()
        if self._lock.acquire(timeout=2 * _WAKE_S):  # a forked child may have inherited it locked
            self._wake_stuck_threads()
            self._sentinels.clear()  # they keep the connections open
            self._lock.release()


def _has_failed(future: torch.futures.Future[object]) -> bool:
    try:
        if future.done():
            future.value()
    except RuntimeError:
        return True
    return False


_WATCHDOGS: weakref.WeakKeyDictionary[dist.ProcessGroup, Watchdog] = weakref.WeakKeyDictionary()


def get_watchdog(group: dist.ProcessGroup) -> Watchdog:
    """Returns the watchdog of ``group``, which the first call creates."""
    return _WATCHDOGS.get(group) or _WATCHDOGS.setdefault(group, Watchdog(group))
