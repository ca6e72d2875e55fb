"""`EmulatedLink`: sends the real connections of a process over a modelled access link, without root.

The model is that of `simulated`: bytes leave over the sender's link in their order, take the delays of both
links, and arrive over the receiver's link. Here they pass through a relay in each of the two processes, at
whose address gloo is told to find its peer. So all operations of a group are slowed alike, torch's own too.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from queue import Queue

import torch.distributed as dist

from dance.bandwidth import Links
from dance.base.tcp.connection import Address
from dance.base.tcp.meter import PathEstimate
from dance.distributed.groups.sockets import NETWORK
from dance.distributed.groups.torch_internals import (
    Store,
    gloo_options,
    parse_listener,
    rank_listener,
    read_host_name,
    replace_listener,
)

# The order of their addresses decides which of two ranks calls the other, so the relays must keep it.
_LOWER_HOST = "127.0.0.1"
_GLOO_HOST = "127.0.0.2"
_HIGHER_HOST = "127.0.0.3"
_POLL_S = 0.1
_STUCK_S = 10.0  # by which bytes may be overdue before their receiver counts as frozen
_READ_NBYTES = 1 << 16
_MAX_QUEUED_READS = 4096  # of one connection, beyond which its sender has to wait
# Bytes are passed on in pieces of this duration and least size, as in the packets of a real link.
_PIECE_S = 0.001
_MIN_PIECE_NBYTES = 128
_MIN_SLEEP_S = 1e-4  # waking a thread takes longer than this


class _Line:
    """One direction of the link, which all connections share. ``finish_s`` is a method of `Link`."""

    def __init__(self, finish_s: Callable[[float, int], float], delay_s: float) -> None:
        self.origin_s = time.monotonic()
        """The time 0 of the link's trace."""
        self._finish_s = finish_s
        self._delay_s = delay_s
        self._free_s = 0.0
        self._lock = threading.Lock()

    @property
    def last_arrival_s(self) -> float:
        return self._free_s + self._delay_s

    def schedule(self, data: bytes) -> list[tuple[float, bytes]]:
        """Queues ``data`` behind earlier bytes, and returns its pieces with the times of their arrival."""
        with self._lock:
            origin_s = self.origin_s
            start_s = max(time.monotonic(), self._free_s) - origin_s
            end_s = self._finish_s(start_s, len(data))
            self._free_s = origin_s + end_s
        num_pieces = max(min(round((end_s - start_s) / _PIECE_S), len(data) // _MIN_PIECE_NBYTES), 1)
        pieces = []
        for index in range(num_pieces):
            start = index * len(data) // num_pieces
            stop = (index + 1) * len(data) // num_pieces
            pieces.append((origin_s + self._finish_s(start_s, stop) + self._delay_s, data[start:stop]))
        return pieces


class _Pipe:
    """Passes the bytes of ``source`` over ``line`` to ``target``, and then the end of the connection."""

    def __init__(self, source: socket.socket, line: _Line, target: socket.socket) -> None:
        self._source = source.dup()
        self._line = line
        self._target = target.dup()
        self._reads: Queue[list[tuple[float, bytes]]] = Queue(_MAX_QUEUED_READS)
        _start_thread(self._read)
        self._writer = _start_thread(self._write)

    @property
    def is_open(self) -> bool:
        return self._writer.is_alive()

    def drain(self) -> None:
        """Takes no further bytes, and waits until those that it has taken are delivered."""
        with suppress(OSError):
            self._source.shutdown(socket.SHUT_RD)
        start_s = time.monotonic()
        while self.is_open and time.monotonic() < max(start_s, self._line.last_arrival_s) + _STUCK_S:
            self._writer.join(_POLL_S)

    def _read(self) -> None:
        with self._source, suppress(OSError):
            while data := self._source.recv(_READ_NBYTES):
                self._reads.put(self._line.schedule(data))
        self._reads.put([])

    def _write(self) -> None:
        with self._target, suppress(OSError):  # the opposite pipe tells the sender of a lost target
            while pieces := self._reads.get():
                for arrival_s, piece in pieces:
                    if (early_s := arrival_s - time.monotonic()) > _MIN_SLEEP_S:
                        time.sleep(early_s)
                    self._target.sendall(piece)
            self._target.shutdown(socket.SHUT_WR)


class _Detour(Store):
    """Shows gloo's peers a relay in place of its address in ``store``, and shows gloo relays for theirs."""

    def __init__(self, store: Store, join: Callable[[socket.socket, socket.socket], None]) -> None:
        super().__init__()
        self.has_ended = False
        """Whether gloo will make no further connection."""
        self._store = store
        self._join = join  # takes the socket that leads to gloo, and that which leads to the peer
        self._own_record = b""

    def set(self, key: str, value: str | bytes) -> None:
        assert isinstance(value, bytes)
        address = self._open_relay(_GLOO_HOST, parse_listener(value), is_inbound=True)
        self._own_record = replace_listener(value, address)
        self._store.set(key, self._own_record)  # type: ignore[arg-type]

    def get(self, key: str) -> bytes:
        record = self._store.get(key)
        if read_host_name(record) != read_host_name(self._own_record):
            raise ValueError(
                f"links are emulated within one machine, but a rank is on {read_host_name(record)!r}; start "
                "all ranks here, or leave out links"
            )
        peer_address = parse_listener(record)
        is_lower = rank_listener(peer_address) < rank_listener(parse_listener(self._own_record))
        address = self._open_relay(_LOWER_HOST if is_lower else _HIGHER_HOST, peer_address, is_inbound=False)
        return replace_listener(record, address)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._store.wait(list(keys), timeout or dist.default_pg_timeout)

    def delete_key(self, key: str) -> bool:
        return False  # no key is used twice

    deleteKey = delete_key  # noqa: N815  (the name by which some versions of torch call it)

    def _open_relay(self, host: str, target: Address, *, is_inbound: bool) -> Address:
        listener = socket.create_server((host, 0), backlog=socket.SOMAXCONN)
        listener.settimeout(_POLL_S)
        _start_thread(partial(self._accept_calls, listener, target, is_inbound))
        return host, listener.getsockname()[1]

    def _accept_calls(self, listener: socket.socket, target: Address, is_inbound: bool) -> None:
        with listener:
            has_ended = False
            while not has_ended:
                has_ended = self.has_ended  # gloo's last call may still wait to be accepted
                with (
                    suppress(OSError),
                    listener.accept()[0] as caller,
                    socket.create_connection(target) as callee,
                ):
                    inner, outer = (callee, caller) if is_inbound else (caller, callee)
                    self._join(inner, outer)


class EmulatedLink:
    """The access link of ``node`` among ``links``. Until `close`, the groups that dance forms pass over it.

    Raises ValueError if this process has such a link already, or is behind the tunnel of an invitation.
    """

    def __init__(self, links: Links, node: int) -> None:
        if NETWORK.is_star:
            raise ValueError("links are emulated within one machine; leave out links under `dance join`")
        if NETWORK.make_backend is not None:
            raise ValueError("this process has an emulated link already; close the GAN that uses it first")
        link = links.of(node)
        self._up = _Line(link.sent_s, link.delay_s)
        self._down = _Line(link.received_s, link.delay_s)
        self._uploads: list[_Pipe] = []
        self._lock = threading.Lock()
        NETWORK.make_backend = self._make_backend
        # A kernel would know the round trip of a real link, which the relays hide from it.
        peer_links = [peer_link for peer, peer_link in links.nodes.items() if peer != node] or [links.default]
        round_trip_s = 2 * (link.delay_s + max(peer_link.delay_s for peer_link in peer_links))
        if round_trip_s:
            NETWORK.tunnel_path = lambda _ranks: PathEstimate(round_trip_s=round_trip_s)

    def restart_trace(self, origin_s: float) -> None:
        """Makes this value of `time.monotonic` the time 0 of the link's trace."""
        self._up.origin_s = origin_s
        self._down.origin_s = origin_s

    def close(self, *, drains: bool) -> None:
        """Lets later groups connect directly. If it ``drains``, it waits until all bytes have left."""
        NETWORK.make_backend = None
        NETWORK.tunnel_path = None
        for pipe in self._uploads if drains else ():
            pipe.drain()

    def _make_backend(self, store: Store, rank: int, world: int, timeout: timedelta) -> dist.ProcessGroupGloo:
        detour = _Detour(store, self._join)
        options, _ = gloo_options(timeout, _GLOO_HOST)
        try:
            return dist.ProcessGroupGloo(detour, rank, world, options)
        finally:
            detour.has_ended = True

    def _join(self, inner: socket.socket, outer: socket.socket) -> None:
        for sock in (inner, outer):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _Pipe(outer, self._down, inner)
        with self._lock:
            self._uploads = [pipe for pipe in self._uploads if pipe.is_open]
            self._uploads.append(_Pipe(inner, self._up, outer))


def _start_thread(task: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=task, name="dance-link", daemon=True)
    thread.start()
    return thread
