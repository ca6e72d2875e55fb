"""Connects several gloo backends at once, with a few requests to the store.

By itself gloo spends three round trips on the address of each peer, and a fourth on the TCP handshake. Here
every rank appends its addresses to one key, and reads those of all ranks with one request. The handshakes
overlap too, if the torch of all ranks allows it.
"""

from __future__ import annotations

import base64
import contextvars
import threading
import time
import traceback
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from datetime import timedelta

import torch.distributed as dist

from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.torch_internals import (
    GlooBackend,
    PrefixStore,
    Store,
    can_overlap_handshakes,
    connect_lazy_backend,
    make_lazy_backend,
)

_KEY = "addresses"
_MIN_POLL_S = 0.005
_MAX_POLL_S = 0.1
_HANDSHAKES_FACTOR = 3.0  # extends the time to connect, once all ranks have come
_MAX_SERIAL_RANKS = 3  # so few handshakes gain nothing from overlapping
_MAX_VALUE_NBYTES = 1 << 20


def connect_backends(
    store: Store,
    count: int,
    rank: int,
    world: int,
    *,
    connect_s: float,
    timeout: timedelta,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> list[GlooBackend]:
    """Returns ``count`` backends of the same ranks. All ranks call it, with an unused prefix of ``store``.

    Raises RuntimeError if a rank does not come within ``connect_s``, or once ``is_cancelled`` returns True.
    Threads that still wait in gloo then end by themselves; they use neither ``store`` nor torch's state.
    ``timeout`` is that of operations; gloo's sends and receives ignore a later change of it.
    """
    mirror = _Mirror(count)
    futures = [_start_backend(mirror, str(index), rank, world, timeout) for index in range(count)]
    start_s = time.monotonic()
    try:
        while True:
            pause_s = min(_MIN_POLL_S + (time.monotonic() - start_s) / 20.0, _MAX_POLL_S)
            done, pending = wait(futures, pause_s, FIRST_EXCEPTION)
            for future in done:
                future.result()
            mirror.synchronize(store)
            if is_cancelled():
                raise RuntimeError("the group was given up")
            if not pending:
                return [future.result() for future in futures]
            limit_s = connect_s if mirror.is_awaited() else _HANDSHAKES_FACTOR * connect_s
            if time.monotonic() > start_s + limit_s:
                raise RuntimeError(f"timed out after {limit_s:g} s")
    finally:
        mirror.close()
        wait(futures, _MAX_POLL_S)  # a thread that leaves gloo while Python exits aborts the process


def _start_backend(
    mirror: Store, prefix: str, rank: int, world: int, timeout: timedelta
) -> Future[GlooBackend]:
    future: Future[GlooBackend] = Future()

    def connect() -> None:
        try:
            future.set_result(_connect_backend(mirror, prefix, rank, world, timeout))
        except Exception as error:
            frames = error.__traceback__
            future.set_exception(error)
            # Freeing a half-connected backend can block until a peer exits, so no other thread must do it.
            traceback.clear_frames(frames)

    context = contextvars.copy_context()  # for the hook of `dance join`
    threading.Thread(target=context.run, args=[connect], name="dance-connect", daemon=True).start()
    return future


def _connect_backend(mirror: Store, prefix: str, rank: int, world: int, timeout: timedelta) -> GlooBackend:
    # The tunnel of a star answers handshakes on this machine, as do the relays of an emulated link.
    is_relayed = NETWORK.is_star or NETWORK.make_backend is not None
    is_lazy = world > _MAX_SERIAL_RANKS and can_overlap_handshakes() and not is_relayed
    mirror.set(f"{prefix}/is_lazy/{rank}", str(is_lazy))
    if is_lazy:
        lazy_prefix = f"{prefix}/lazy"
        gloo = make_lazy_backend(PrefixStore(lazy_prefix, mirror), rank, world, timeout)
        if all(mirror.get(f"{prefix}/is_lazy/{peer}") == b"True" for peer in range(world)):
            connect_lazy_backend(gloo)
            return GlooBackend(gloo=gloo, store=mirror, prefix=lazy_prefix)
    make_backend = NETWORK.make_backend or dist.ProcessGroupGloo
    gloo = make_backend(PrefixStore(prefix, mirror), rank, world, timeout)
    return GlooBackend(gloo=gloo, store=mirror, prefix=prefix)


class _Mirror(Store):
    """A store in this process, which `synchronize` merges with those of the other ranks."""

    def __init__(self, num_threads: int) -> None:
        super().__init__()
        self._num_threads = num_threads
        self._readers: dict[threading.Thread, Sequence[str]] = {}  # with the keys that they last asked for
        self._changed = threading.Condition()
        self._values: dict[str, bytes] = {}
        self._unsent_lines = ""
        self._read_nbytes = 0
        self._is_closed = False

    def synchronize(self, store: Store) -> None:
        """Publishes new values, and reads those of all ranks if one is awaited: one round trip at most."""
        with self._changed:
            lines = self._unsent_lines
            self._unsent_lines = ""
            # An earlier read would hold back the addresses of the other threads.
            should_read = len(self._readers) >= self._num_threads and self.is_awaited()
        if lines:
            store.append(_KEY, lines)  # type: ignore[attr-defined]
        if not should_read:
            return
        log = read_appended(store, _KEY)
        with self._changed:
            self._values.update(map(_parse_line, log[self._read_nbytes :].splitlines()))
            self._read_nbytes = len(log)
            self._changed.notify_all()

    def is_awaited(self) -> bool:
        """Returns whether a thread waits for the value of another rank."""
        with self._changed:
            return not all(map(self.check, self._readers.values()))

    def close(self) -> None:
        """Makes all waits for missing keys fail."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def set(self, key: str, value: str | bytes) -> None:
        data = value.encode() if isinstance(value, str) else value
        text = base64.b64encode(zlib.compress(data)).decode()  # gloo's addresses are mostly zeros
        with self._changed:
            self._values[key] = data
            self._unsent_lines += f"{key} {text}\n"

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        with self._changed:
            self._readers[threading.current_thread()] = keys
            self._changed.wait_for(lambda: self._is_closed or self.check(keys))
        if not self.check(keys):
            raise RuntimeError("a peer has not published its address")

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[key]

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return [self.get(key) for key in keys]

    def check(self, keys: Sequence[str]) -> bool:
        return all(key in self._values for key in keys)

    def delete_key(self, key: str) -> bool:
        return False  # no key is used twice

    deleteKey = delete_key  # noqa: N815  (the name by which some versions of torch call it)


def _parse_line(line: bytes) -> tuple[str, bytes]:
    try:
        key, text = line.decode().split()
        return key, zlib.decompressobj().decompress(base64.b64decode(text), _MAX_VALUE_NBYTES)
    except (ValueError, zlib.error) as error:
        raise RuntimeError(f"a peer has published an invalid address: {error}") from error


def read_appended(store: Store, key: str) -> bytes:
    """Returns all that was appended to ``key``, in one round trip. `get` takes two, and waits for the key."""
    return store.compare_set(key, "", "")
