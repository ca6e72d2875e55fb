"""What the processes of a run tell each other outside of the training, through the run's store."""

from __future__ import annotations

import threading
from collections.abc import Callable

from dance.distributed.groups.torch_internals import PrefixStore, Store
from dance.distributed.members import Meeting, without_store_logging

_TIMEOUT_S = 30.0


class Notices:
    """Bytes by key. A store that is gone has none, and one that has been restarted gets them again.

    So each key must have only one writer, or only one value.
    """

    def __init__(self, store: Store) -> None:
        self._meeting = Meeting(store, _TIMEOUT_S)
        self._store: Store | None = PrefixStore("gan/run", self._meeting.connect())
        self._kept: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def post(self, key: str, value: bytes) -> None:
        def write(store: Store) -> None:
            store.set(key, value)  # type: ignore[arg-type]
            store.check([key])  # Only a read notices a broken connection.

        self.keep(key, value)
        self._call(write)

    def keep(self, key: str, value: bytes) -> None:
        """Has a restarted store get a notice of another node, which may be lost by then."""
        self._kept[key] = value

    def forget(self, key: str) -> None:
        self._kept.pop(key, None)

    def read(self, key: str) -> bytes | None:
        return self._call(lambda store: store.get(key) if store.check([key]) else None)

    def _call[T](self, request: Callable[[Store], T]) -> T | None:
        with self._lock, without_store_logging():
            try:
                self._store = self._store or self._reconnect()
                return request(self._store)
            except RuntimeError:
                self._store = None
                return None

    def _reconnect(self) -> Store:
        if self._meeting.is_gone:
            self._meeting = self._meeting.reopen()
        store = PrefixStore("gan/run", self._meeting.connect(again=True))
        for key, value in reversed(list(self._kept.items())):  # Others wait for the earliest ones.
            store.set(key, value)  # type: ignore[arg-type]
        return store
