"""Idle connections to all members, which close when a process ends: the others notice it at once."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import torch.distributed as dist

from dance.distributed.backends import read_appended
from dance.distributed.lifetime import interrupt, wait_for_nothing
from dance.distributed.store_logging import without_store_logging
from dance.distributed.torch_internals import Store

_CLOSED_KEY = "closed"


class Watch:
    """Calls ``ended(node)``, on a thread, when the connection to one of ``nodes`` has closed.

    Nothing is ever sent, and no operation has a timeout, so a connection closes only when a process ends, on
    a reset, or on `close`, which is first announced in the store. Each watch needs its own store prefix.
    gloo reports a closed connection only to a thread that waits for that peer, so each peer has one.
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
        self._threads = [
            threading.Thread(target=partial(self._wait, rank, peer), name="dance-members-watch", daemon=True)
            for rank, peer in enumerate(nodes)
            if peer != node
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._closed = True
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
