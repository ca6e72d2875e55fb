"""Idle connections to all members, which close when a process ends: the others notice it at once."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import torch.distributed as dist

from dance.distributed.groups.backends import read_appended
from dance.distributed.groups.lifetime import expect_nothing, interrupt, wait_for_nothing
from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import Store
from dance.distributed.transports.gloo.waking import can_wake, wake

_CLOSED_KEY = "closed"
_MAX_THREADS = 3
_POLL_S = 0.1


class Watch:
    """Calls ``ended(node)``, on a thread, when the connection to one of ``nodes`` has closed.

    Nothing is ever sent, and no operation has a timeout, so a connection closes only when a process ends, on
    a reset, or on `close`, which is first announced in the store. Each watch needs its own store prefix.
    gloo reports a closed connection only to a thread that waits for that peer. So a few peers have a thread
    each, and many are checked in turn by one.
    """

    def __init__(
        self,
        group: dist.ProcessGroupGloo,
        store: Store,
        nodes: Sequence[int],
        node: int,
        ended: Callable[[int], None],
    ) -> None:
        self._store = store
        self._node = node
        self._on_ended = ended
        self._closed = False
        self._group = group
        self._read_lock = threading.Lock()
        self._closed_nodes: list[bytes] = []  # as last read from the store
        self._stop_event = threading.Event()
        peers = {rank: peer for rank, peer in enumerate(nodes) if peer != node}
        tasks = [partial(self._wait, rank, peer) for rank, peer in peers.items()]
        if len(tasks) > _MAX_THREADS and can_wake():
            tasks = [partial(self._poll, peers)]
            atexit.register(self._stop_polling)
        self._threads = [
            threading.Thread(target=task, name="dance-members-watch", daemon=True) for task in tasks
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._closed = True
        self._stop_event.set()
        atexit.unregister(self._stop_polling)
        announce_close(self._store, self._node)
        interrupt(self._group)  # closes its connections, which ends the threads' waits
        for thread in self._threads:
            thread.join()

    def _wait(self, rank: int, node: int) -> None:
        """Waits for a message that is never sent; the wait fails when the connection closes."""
        try:
            wait_for_nothing(self._group, rank, timedelta(days=365))
        except RuntimeError:
            if not self._is_close_expected(node):
                self._on_ended(node)

    def _poll(self, nodes_by_rank: Mapping[int, int]) -> None:
        """Checks all open connections at intervals, until `close`."""
        receives: dict[int, dist.Work] = {}
        open_ranks = set(nodes_by_rank)
        while open_ranks and not self._stop_event.wait(_POLL_S):
            closed_ranks = [rank for rank in open_ranks if not self._is_open(rank, receives)]
            open_ranks.difference_update(closed_ranks)
            for rank in closed_ranks:
                if not self._is_close_expected(nodes_by_rank[rank]):
                    self._on_ended(nodes_by_rank[rank])

    def _is_open(self, rank: int, receives: dict[int, dist.Work]) -> bool:
        """Checks the connection to ``rank`` without blocking; the first check adds to ``receives``."""
        try:
            if rank not in receives:
                receives[rank] = expect_nothing(self._group, rank)
            if wake(receives[rank]):
                receives[rank].wait()
        except RuntimeError:
            return False
        return True

    def _stop_polling(self) -> None:
        """Runs at exit: a thread that leaves gloo while Python shuts down aborts the process."""
        self._stop_event.set()
        for thread in self._threads:
            thread.join(10 * _POLL_S)

    def _is_close_expected(self, node: int) -> bool:
        """Returns whether either end has called `close`. One read serves all peers that close together."""
        name = str(node).encode()
        # The store may have ended with its host, or its connection was reset.
        with self._read_lock, suppress(RuntimeError), without_store_logging():
            if not self._closed and name not in self._closed_nodes:
                self._closed_nodes = read_appended(self._store, _CLOSED_KEY).split()
        return self._closed or name in self._closed_nodes


def announce_close(store: Store, node: int) -> None:
    """Tells the watches of the other nodes that ``node`` closes its connections on purpose."""
    with suppress(RuntimeError), without_store_logging():  # the store may be gone
        store.append(_CLOSED_KEY, f"{node} ")  # type: ignore[attr-defined]
