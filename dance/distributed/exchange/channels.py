"""Byte messages of any length between the nodes of a gloo group, at the latency of one crossing.

`ProcessGroupExchange` needs the shapes of its packets in advance, and asks for a payload after its header has
arrived. Here the receives of the next messages are always posted, so a request and its answer take one round
trip. gloo accepts a message that is shorter than its receive; the rest of a longer one is asked for, and
both ends enlarge later receives. The time between a message's length and its last byte measures the link.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from queue import Empty, Full, Queue, SimpleQueue
from typing import Any

import torch

from dance.distributed import lifetime
from dance.distributed.connections import watch_connections
from dance.distributed.exchange.traffic import Meters
from dance.distributed.timeouts import lost
from dance.distributed.torch_internals import timeout_of
from dance.errors import PeerError

MOST_NBYTES = 1 << 30
_FIRST_ROOM = 1 << 18
_LENGTH, _BODY, _REST = range(16, 19)  # tags
_AHEAD = 3  # posted receives: a GAN's feedback, gossip and next call leave without waiting for each other
_UNREAD = 4  # messages of a peer that are kept until they are read
_MEASURED = 1 << 10  # the time of shorter messages says nothing about a link's rate
_FOREVER = timedelta(days=365)  # a timeout in gloo would close all connections, so `receive` keeps the time


class Channels:
    """Connects this node with ``peers``, which list it in turn. ``nodes`` are the ids of the group's ranks.

    The group must serve nothing else while this object is open, and `close` ends it. ``links`` gets the
    measurements of incoming messages.
    """

    def __init__(self, group: Any, nodes: Sequence[int], peers: Iterable[int], links: Meters) -> None:
        watch_connections(group)
        self._group, self._links = group, links
        self._node = nodes[group.rank()]
        self._ranks = {peer: nodes.index(peer) for peer in peers}
        self._timeout_s = timeout_of(group).total_seconds()
        # The lengths of each peer's posted receives.
        self._rooms = {peer: deque([_FIRST_ROOM] * _AHEAD) for peer in self._ranks}
        self._closed = False
        self._inboxes: dict[int, Queue[Any]] = {peer: Queue(_UNREAD) for peer in self._ranks}
        self._sending: dict[int, SimpleQueue[Any]] = {peer: SimpleQueue() for peer in self._ranks}
        self._threads = [
            threading.Thread(target=target, args=(peer,), name=f"dance-channel-{peer}", daemon=True)
            for peer in self._ranks
            for target in (self._read, self._await_sends)
        ]
        for thread in self._threads:
            thread.start()

    def send(self, messages: Mapping[int, bytearray]) -> None:
        """Starts to send a message to each of some peers. Raises PeerError if one of them is lost."""
        for peer, data in messages.items():
            if not 0 < len(data) <= MOST_NBYTES:
                raise ValueError(f"a message to node {peer} has {len(data):,} bytes, the limit is 1 GiB")
        # All lengths go first, so that each measurement includes the wait for a shared uplink.
        for peer, data in messages.items():
            self._post(peer, torch.tensor([len(data)], dtype=torch.int64, device="cpu"), _LENGTH)
        for peer, data in messages.items():
            body = torch.frombuffer(data, dtype=torch.uint8)
            rooms = self._rooms[peer]
            rooms.append(_grow(rooms[-1], len(data)))
            room = rooms.popleft()
            self._post(peer, body[:room], _BODY)
            if len(data) > room:
                self._post(peer, body[room:], _REST)

    def has_arrived(self, peer: int) -> bool:
        """Returns whether `receive` would return or raise without waiting."""
        return not self._inboxes[peer].empty() or self._closed or lifetime.is_gone(self._group)

    def receive(self, peer: int) -> memoryview:
        """Returns the next message of ``peer``. Raises PeerError if it is lost, or silent for too long."""
        until_s = time.monotonic() + self._timeout_s
        while not self._closed and time.monotonic() < until_s:
            try:
                arrived = self._inboxes[peer].get(timeout=lifetime.LOOK_S)
            except Empty:
                if lifetime.is_gone(self._group):
                    break
                continue
            if isinstance(arrived, Exception):
                self._inboxes[peer].put(arrived)
                raise PeerError(lost(f"a message from node {peer}", arrived)) from arrived
            body, seconds = arrived
            if len(body) >= _MEASURED:
                self._links.observe(peer, self._node, len(body), seconds)
            return memoryview(body.numpy())
        is_late = time.monotonic() >= until_s
        why = f"it was silent for {self._timeout_s:g} s" if is_late else "the process group has ended"
        raise PeerError(f"no message from node {peer}: {why}")

    def close(self) -> None:
        """Closes the group's connections, which ends the threads that wait for them."""
        if self._closed:
            return
        self._closed = True
        lifetime.interrupt(self._group)
        for queue in self._sending.values():
            queue.put(None)
        until_s = time.monotonic() + 5 * lifetime.LOOK_S  # gloo never ends a message that has half arrived
        for thread in self._threads:
            thread.join(max(0.0, until_s - time.monotonic()))

    def _post(self, peer: int, tensor: torch.Tensor, tag: int) -> None:
        try:
            self._sending[peer].put(self._group.send([tensor], self._ranks[peer], tag))
        except RuntimeError as error:
            raise PeerError(lost(f"a message to node {peer}", error)) from error

    def _await_sends(self, peer: int) -> None:
        """Keeps the memory of each send until it is complete; `receive` reports a lost peer."""
        while (work := self._sending[peer].get()) is not None:
            with suppress(RuntimeError):
                work.wait(_FOREVER)

    def _read(self, peer: int) -> None:
        last_room = _FIRST_ROOM
        try:
            posted = deque(self._expect(peer, last_room) for _ in range(_AHEAD))
            while not self._closed:
                (length, length_work), (body, body_work) = posted.popleft()
                room = len(body)
                length_work.wait(_FOREVER)
                start_s, num_bytes = time.monotonic(), int(length)
                if not 0 < num_bytes <= MOST_NBYTES:
                    raise PeerError(f"it announced {num_bytes:,} bytes, and the limit is 1 GiB")
                if num_bytes > room:
                    rest, rest_work = self._receiving(peer, num_bytes - room, torch.uint8, _REST)
                body_work.wait(_FOREVER)
                if num_bytes > room:
                    rest_work.wait(_FOREVER)
                    body = torch.cat([body, rest])
                last_room = _grow(last_room, num_bytes)
                arrived = body[:num_bytes], time.monotonic() - start_s
                try:
                    posted.append(self._expect(peer, last_room))  # before any answer can leave
                finally:
                    self._deliver(peer, arrived)
        except (RuntimeError, PeerError) as error:
            self._deliver(peer, error)

    def _expect(self, peer: int, room: int) -> list[tuple[torch.Tensor, Any]]:
        return [
            self._receiving(peer, 1, torch.int64, _LENGTH),
            self._receiving(peer, room, torch.uint8, _BODY),
        ]

    def _receiving(self, peer: int, numel: int, dtype: torch.dtype, tag: int) -> tuple[torch.Tensor, Any]:
        buffer = torch.empty(numel, dtype=dtype, device="cpu")
        return buffer, self._group.recv([buffer], self._ranks[peer], tag)

    def _deliver(self, peer: int, arrived: object) -> None:
        while not self._closed:
            with suppress(Full):
                return self._inboxes[peer].put(arrived, timeout=lifetime.LOOK_S)
        return None


def _grow(room: int, num_bytes: int) -> int:
    return room if num_bytes <= room else min(2 * num_bytes, MOST_NBYTES)
