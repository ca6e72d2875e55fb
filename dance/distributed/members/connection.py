"""Connections to the store of a run, and the prefix under which its members find each other."""

from __future__ import annotations

import socket
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta

from dance.distributed.groups.backends import read_appended
from dance.distributed.groups.sockets import keep_alive
from dance.distributed.groups.store_logging import without_store_logging
from dance.distributed.groups.torch_internals import PrefixStore, Store, TCPStore
from dance.distributed.members.pulse import Target

_TOKEN = "dance/members"
_OPEN = "open"  # a key that is missing in a restarted store


class StoreEndedError(RuntimeError):
    """The store's machine refuses connections, so no node can use the store. Silence does not show that."""


class Meeting:
    """The part of ``store`` that belongs to its members, and any number of connections to it.

    One connection serves one call at a time, and a call without an answer blocks all that follow. Stores
    other than a TCPStore have no connections and are shared.
    """

    def __init__(self, store: Store, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._has_connected = False
        self.is_gone = False
        """Whether the store was restarted, and has lost its keys."""
        # Whether `reopen` can find the other members after a restart of the store.
        self.can_renew = isinstance(store, TCPStore)  # the prefixes of other stores cannot be read
        # The first member to arrive sets the prefix, and the others read it. It is short, because every
        # request repeats it many times, and links may be slow.
        self._prefix = store.compare_set(_TOKEN, "", uuid.uuid4().hex[:12]).decode()
        while isinstance(store, PrefixStore):
            store = store.underlying_store
        self.root = store  # kept, because it may be the server
        PrefixStore(self._prefix, store).compare_set(_OPEN, "", "1")

    def connect(self, *, again: bool = False) -> Store:
        """Returns a new connection. ``again``: one has failed, so do not wait for a closed port.

        Raises RuntimeError if the store does not answer in time, or was restarted.
        """
        with without_store_logging():
            store = PrefixStore(self._prefix, self._open_client(again))
            keep_alive()  # turns on TCP keepalive, since firewalls drop idle connections
            if (again or not self._has_connected) and not store.check([_OPEN]):
                self.is_gone = True
                raise RuntimeError("it was started again")
        self._has_connected = True  # from now on a restart of the store breaks a connection
        return store

    def reopen(self) -> Meeting:
        """Returns the meeting at the restarted store."""
        return Meeting(self._open_client(again=True), self._timeout_s)

    def locate(self, key: str) -> Target | None:
        """Returns where another process finds ``key``; None unless the store is a TCPStore."""
        root = self.root
        return Target(root.host, root.port, f"{self._prefix}/{key}") if isinstance(root, TCPStore) else None

    def _open_client(self, again: bool) -> Store:
        root = self.root
        if not isinstance(root, TCPStore):
            return root
        if again:
            _probe(root.host, root.port, self._timeout_s)
        timeout = timedelta(seconds=self._timeout_s)
        return TCPStore(root.host, root.port, is_master=False, wait_for_workers=False, timeout=timeout)

    def __str__(self) -> str:
        root = self.root
        return f"the store at {root.host}:{root.port}" if isinstance(root, TCPStore) else "the store"


class Notes:
    """A key-value store of strings that all members of a run share; reconnects when its connection breaks.

    Methods raise RuntimeError if the store is gone. With ``get_meeting`` it follows the members to a
    restarted store, which has no notes at first.
    """

    def __init__(self, meeting: Meeting, get_meeting: Callable[[], Meeting] | None = None) -> None:
        self._meeting = meeting
        self._get_meeting = get_meeting
        self._store: Store | None = None
        self._has_connected = False

    def set(self, key: str, text: str | bytes) -> None:
        self._call_store(lambda store: store.set(key, text))  # type: ignore[arg-type]

    def take(self, key: str) -> bytes | None:
        """Empties a key and returns its bytes, None if it had none. That takes one round trip."""
        value = self._call_store(lambda store: read_appended(store, key))
        if not value:
            return None
        self.set(key, "")
        return value

    def get(self, key: str) -> str | None:
        """Returns the text of a key, None if nobody has set it."""
        texts = self.get_all([key])
        return None if texts is None else texts[0]

    def get_all(self, keys: Sequence[str]) -> list[str] | None:
        """Returns the texts of ``keys``, None unless all of them are set."""

        def read_values(store: Store) -> list[str] | None:
            if not store.check(list(keys)):  # a missing key would block
                return None
            return [value.decode() for value in store.multi_get(list(keys))]

        return self._call_store(read_values)

    def _call_store[T](self, request: Callable[[Store], T]) -> T:
        """Returns the result of ``request``, which is tried on a new connection if the old one fails."""
        if self._get_meeting is not None and self._get_meeting() is not self._meeting:
            self._meeting = self._get_meeting()
            self._store = None
        with without_store_logging():
            store = self._store
            if store is not None:
                with suppress(RuntimeError):
                    return request(store)
            is_retry = self._has_connected
            self._has_connected = True
            self._store = None
            store = PrefixStore("notes", self._meeting.connect(again=is_retry))
            self._store = store
            return request(store)


def listens(host: str, port: int, timeout_s: float) -> bool:
    """Returns whether a connection to that port is accepted."""
    with suppress(RuntimeError):
        _probe(host, port, timeout_s)
        return True
    return False


def _probe(host: str, port: int, timeout_s: float) -> None:
    """Raises RuntimeError unless a connection to that port is accepted."""
    try:
        with socket.create_connection((host, port), timeout_s):
            return
    except OSError as error:
        error_type = StoreEndedError if isinstance(error, ConnectionRefusedError) else RuntimeError
        raise error_type("it cannot be reached") from error
