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
from dataclasses import dataclass
from datetime import timedelta
from queue import Empty, Full, Queue, SimpleQueue

import torch
import torch.distributed as dist

from dance.distributed import lifetime
from dance.distributed.connections import watch_connections
from dance.distributed.exchange.traffic import Meters
from dance.distributed.gloo.watchdog import Watchdog, get_watchdog
from dance.distributed.timeouts import describe_failure
from dance.distributed.torch_internals import get_timeout
from dance.errors import PeerError

MAX_NBYTES = 1 << 30
_FIRST_CAPACITY = 1 << 18
_LENGTH_TAG = 16
_BODY_TAG = 17
_REST_TAG = 18
_AHEAD = 3  # posted receives: a GAN's feedback, gossip and next call leave without waiting for each other
_MAX_UNREAD = 4  # messages of a peer that are kept until they are read
_MIN_MEASURED_NBYTES = 1 << 10  # the time of shorter messages says nothing about a link's rate
_FOREVER = timedelta(days=365)  # a timeout in gloo would close all connections, so `receive` has its own


@dataclass(frozen=True)
class _Receive:
    """A posted receive."""

    buffer: torch.Tensor
    work: dist.Work
    source_rank: int
    watchdog: Watchdog

    def wait(self) -> torch.Tensor:
        self.watchdog.wait(self.work, self.source_rank, _FOREVER)
        return self.buffer


@dataclass(frozen=True)
class _Arrival:
    body: torch.Tensor
    transfer_s: float


class Channels:
    """Connects this node with ``peers``, which list it in turn. ``nodes`` are the ids of the group's ranks.

    The group must serve nothing else while this object is open, and `close` ends it. ``links`` gets the
    measurements of incoming messages.
    """

    def __init__(
        self, group: dist.ProcessGroup, nodes: Sequence[int], peers: Iterable[int], links: Meters
    ) -> None:
        watch_connections(group)  # tunes and measures the group's TCP sockets
        self._group = group
        self._watchdog = get_watchdog(group)
        self._links = links
        self._node = nodes[group.rank()]
        self._ranks = {peer: nodes.index(peer) for peer in peers}
        self._timeout_s = get_timeout(group).total_seconds()
        self._closed = False
        self._capacities: dict[int, deque[int]] = {}  # of the receives that each peer has posted
        self._inboxes: dict[int, Queue[_Arrival | Exception]] = {}
        self._sending: dict[int, SimpleQueue[dist.Work | None]] = {}
        self._threads = []
        for peer in self._ranks:
            self._capacities[peer] = deque([_FIRST_CAPACITY] * _AHEAD)
            self._inboxes[peer] = Queue(_MAX_UNREAD)
            self._sending[peer] = SimpleQueue()
            for task in (self._read_messages, self._await_sends):
                thread = threading.Thread(
                    target=task, args=(peer,), name=f"dance-channel-{peer}", daemon=True
                )
                thread.start()
                self._threads.append(thread)

    def send(self, messages: Mapping[int, bytearray]) -> None:
        """Starts to send a message to each of some peers. Raises PeerError if one of them is lost."""
        for peer, data in messages.items():
            if not 0 < len(data) <= MAX_NBYTES:
                raise ValueError(f"a message to node {peer} has {len(data):,} bytes, the limit is 1 GiB")
        # All lengths go first, so that each measurement includes the wait for a shared uplink.
        for peer, data in messages.items():
            self._post_send(peer, torch.tensor([len(data)], dtype=torch.int64, device="cpu"), _LENGTH_TAG)
        for peer, data in messages.items():
            body = torch.frombuffer(data, dtype=torch.uint8)
            # Mirror the peer's `_read_messages`: this fills its oldest receive, and it posts a new one.
            capacities = self._capacities[peer]
            capacities.append(_grow(capacities[-1], len(data)))
            capacity = capacities.popleft()
            self._post_send(peer, body[:capacity], _BODY_TAG)
            if len(data) > capacity:
                self._post_send(peer, body[capacity:], _REST_TAG)

    def has_arrived(self, peer: int) -> bool:
        """Returns whether `receive` would return or raise without waiting."""
        return not self._inboxes[peer].empty() or self._closed or lifetime.is_gone(self._group)

    def receive(self, peer: int) -> memoryview:
        """Returns the next message of ``peer``. Raises PeerError if it is lost, or silent for too long."""
        deadline_s = time.monotonic() + self._timeout_s
        while not self._closed and time.monotonic() < deadline_s:
            try:
                arrival = self._inboxes[peer].get(timeout=lifetime.POLL_S)
            except Empty:
                if lifetime.is_gone(self._group):
                    break
                continue
            if isinstance(arrival, Exception):
                self._inboxes[peer].put(arrival)  # so that later calls raise it, too
                raise PeerError(describe_failure(f"a message from node {peer}", arrival)) from arrival
            if len(arrival.body) >= _MIN_MEASURED_NBYTES:
                self._links.observe(peer, self._node, len(arrival.body), arrival.transfer_s)
            return arrival.body.numpy().data
        if time.monotonic() >= deadline_s:
            raise PeerError(f"no message from node {peer}: it was silent for {self._timeout_s:g} s")
        raise PeerError(f"no message from node {peer}: the process group has ended")

    def close(self) -> None:
        """Closes the group's connections, which ends the threads that wait for them."""
        if self._closed:
            return
        self._closed = True
        self._watchdog.disconnect()
        for queue in self._sending.values():
            queue.put(None)
        deadline_s = time.monotonic() + 5 * lifetime.POLL_S
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))

    def _post_send(self, peer: int, tensor: torch.Tensor, tag: int) -> None:
        try:
            self._watchdog.watch(self._ranks[peer])
            self._sending[peer].put(self._group.send([tensor], self._ranks[peer], tag))
        except RuntimeError as error:
            raise PeerError(describe_failure(f"a message to node {peer}", error)) from error

    def _await_sends(self, peer: int) -> None:
        """Keeps the memory of each send until it is complete; `receive` reports a lost peer."""
        while (work := self._sending[peer].get()) is not None:
            with suppress(RuntimeError):
                self._watchdog.wait(work, self._ranks[peer], _FOREVER)

    def _read_messages(self, peer: int) -> None:
        """Fills the inbox of ``peer`` until `close`. An error is its last entry."""
        capacity = _FIRST_CAPACITY
        try:
            posted = deque(self._expect_message(peer, capacity) for _ in range(_AHEAD))
            while not self._closed:
                length_receive, body_receive = posted.popleft()
                arrival = self._await_message(peer, length_receive, body_receive)
                capacity = _grow(capacity, len(arrival.body))
                # Post the next receive before this node can answer; deliver the message even if that fails.
                try:
                    posted.append(self._expect_message(peer, capacity))
                finally:
                    self._put_in_inbox(peer, arrival)
        except (RuntimeError, PeerError) as error:
            self._put_in_inbox(peer, error)

    def _await_message(self, peer: int, length_receive: _Receive, body_receive: _Receive) -> _Arrival:
        num_bytes = int(length_receive.wait())
        start_s = time.monotonic()
        if not 0 < num_bytes <= MAX_NBYTES:
            raise PeerError(f"it announced {num_bytes:,} bytes, and the limit is 1 GiB")
        rest_nbytes = num_bytes - len(body_receive.buffer)
        if rest_nbytes > 0:
            rest_receive = self._post_receive(peer, rest_nbytes, torch.uint8, _REST_TAG)
            body = torch.cat([body_receive.wait(), rest_receive.wait()])
        else:
            body = body_receive.wait()[:num_bytes]
        return _Arrival(body, time.monotonic() - start_s)

    def _expect_message(self, peer: int, capacity: int) -> tuple[_Receive, _Receive]:
        length_receive = self._post_receive(peer, 1, torch.int64, _LENGTH_TAG)
        body_receive = self._post_receive(peer, capacity, torch.uint8, _BODY_TAG)
        return length_receive, body_receive

    def _post_receive(self, peer: int, numel: int, dtype: torch.dtype, tag: int) -> _Receive:
        buffer = torch.empty(numel, dtype=dtype, device="cpu")
        rank = self._ranks[peer]
        self._watchdog.watch(rank)
        return _Receive(buffer, self._group.recv([buffer], rank, tag), rank, self._watchdog)

    def _put_in_inbox(self, peer: int, arrival: _Arrival | Exception) -> None:
        while not self._closed:
            with suppress(Full):
                self._inboxes[peer].put(arrival, timeout=lifetime.POLL_S)
                return


def _grow(capacity: int, num_bytes: int) -> int:
    """Returns the capacity of the next receive after a message of ``num_bytes``. Both ends compute it."""
    if num_bytes <= capacity:
        return capacity
    return min(2 * num_bytes, MAX_NBYTES)
