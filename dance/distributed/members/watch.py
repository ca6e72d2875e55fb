"""Idle connections to all members, which close when a process ends: the others notice it at once."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import torch.distributed as dist

from dance.distributed.lifetime import interrupt, wait_for_nothing
from dance.distributed.store_logging import without_store_logging
from dance.distributed.torch_internals import Store


class Watch:
    """Calls ``ended(node)``, on a thread, when the connection to one of ``nodes`` has closed.

    Nothing is ever sent, and no operation has a timeout, so a connection closes only when a process ends, on
    a reset, or on `close`, which is first announced in the store. Each watch needs its own store prefix.
    Raises RuntimeError if a node does not connect within ``connect_s``.
    """

    def __init__(
        self,
        store: Store,
        nodes: Sequence[int],
        node: int,
        ended: Callable[[int], None],
        *,
        connect_s: float,
    ) -> None:
        self._store = store
        self._node = node
        self._on_ended = ended
        self._closed = False
        self._group = dist.ProcessGroupGloo(
            store, nodes.index(node), len(nodes), timedelta(seconds=connect_s)
        )
        self._threads = [
            threading.Thread(target=partial(self._wait, rank, peer), name="dance-members-watch", daemon=True)
            for rank, peer in enumerate(nodes)
            if peer != node
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._closed = True
        with suppress(RuntimeError), without_store_logging():  # the store may be gone
            self._store.set(f"closed/{self._node}", "")
        interrupt(self._group)  # closes its connections, which ends the threads' waits
        for thread in self._threads:
            thread.join()

    def _wait(self, rank: int, node: int) -> None:
        """Waits for a message that is never sent; the wait fails when the connection closes."""
        try:
            wait_for_nothing(self._group, rank, timedelta(days=365))
        except RuntimeError:
            if not self._closed and not self._has_announced_close(node):
                self._on_ended(node)

    def _has_announced_close(self, node: int) -> bool:
        try:
            with without_store_logging():
                return bool(self._store.check([f"closed/{node}"]))
        except RuntimeError:
            return False  # the store has ended with its host, or its connection was reset
