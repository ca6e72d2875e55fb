"""Byte messages of any length between the nodes of a gloo group, at the latency of one crossing.

`ProcessGroupExchange` needs the shapes of its packets in advance, and asks for a payload after its header has
arrived. Here the receives of the next messages are always posted, so a request and its answer take one round
trip. The caller's thread reads them; the number of other threads does not depend on the number of peers.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from queue import SimpleQueue

import torch.distributed as dist

from dance.distributed.exchange.endpoint import Endpoint, Transfer
from dance.distributed.exchange.frames import MAX_NBYTES, Inbox, Outbox
from dance.distributed.exchange.probes import Prober, Stopwatch
from dance.distributed.exchange.traffic import Meters
from dance.distributed.groups import lifetime
from dance.distributed.groups.connections import watch_connections
from dance.distributed.groups.meters import show_meter
from dance.distributed.groups.timeouts import describe_failure
from dance.distributed.groups.torch_internals import get_timeout
from dance.distributed.transports.gloo.spreader import get_spreader
from dance.distributed.transports.gloo.watchdog import get_watchdog
from dance.errors import PeerError

_NUM_TIMING_THREADS = 4
_PATROL_S = 0.25
# gloo cannot wait for the first of several receives. Between two looks at them lies a share of the time
# waited so far, within these bounds.
_PAUSE_SHARE = 0.125
_MIN_PAUSE_S = 0.0005
_MAX_PAUSE_S = 0.01


@dataclass(frozen=True, kw_only=True)
class Cadence:
    """How messages follow each other on a link. All nodes must pass the same."""

    window: int  # so many may be on their way
    timing_period: int  # one in so many is timed, which costs more CPU time than sending it


# A GAN's feedback, gossip and next call leave without waiting for each other.
REQUEST_AND_REPLY = Cadence(window=3, timing_period=1)


class Channels:
    """Connects this node with ``peers``, which list it in turn. ``nodes`` are the ids of the group's ranks.

    The group must serve nothing else while this object is open, and `close` ends it. ``links`` gets the
    measurements of incoming messages.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        nodes: Sequence[int],
        peers: Iterable[int],
        links: Meters,
        cadence: Cadence = REQUEST_AND_REPLY,
    ) -> None:
        watch_connections(group)  # tunes and measures the group's TCP sockets
        self._group = group
        self._watchdog = get_watchdog(group)
        self._spreader = get_spreader(group)
        self._links = links
        self._nodes = nodes
        self._node = nodes[group.rank()]
        timeout = get_timeout(group)
        self._timeout_s = timeout.total_seconds()
        self._endpoints = {peer: Endpoint(group, nodes.index(peer)) for peer in peers}
        self._inboxes = {
            peer: Inbox(endpoint, 2 * timeout, cadence.window) for peer, endpoint in self._endpoints.items()
        }
        self._outboxes = {
            peer: Outbox(endpoint, cadence.window) for peer, endpoint in self._endpoints.items()
        }
        self._probers = {peer: Prober(endpoint) for peer, endpoint in self._endpoints.items()}
        self._stopwatches = {
            peer: Stopwatch(endpoint, len(nodes), cadence.timing_period)
            for peer, endpoint in self._endpoints.items()
        }
        self._next_checks_s = dict.fromkeys(self._endpoints, 0.0)  # whether a silent peer is connected
        self._closed = threading.Event()
        self._sends: SimpleQueue[dict[int, list[Transfer]] | None] = SimpleQueue()
        self._due_stopwatches: SimpleQueue[Stopwatch | None] = SimpleQueue()
        tasks = [self._patrol, self._await_sends, *[self._time_links] * _NUM_TIMING_THREADS]
        self._threads = [threading.Thread(target=task, name="dance-channels", daemon=True) for task in tasks]
        for thread in self._threads:
            thread.start()

    def send(self, messages: Mapping[int, bytearray]) -> None:
        """Starts to send a message to each of some peers. Raises PeerError if one of them is lost."""
        for peer, data in messages.items():
            if not 0 < len(data) <= MAX_NBYTES:
                raise ValueError(f"a message to node {peer} has {len(data):,} bytes, the limit is 1 GiB")
        sends: dict[int, list[Transfer]] = {peer: [] for peer in messages}
        probes = {}
        try:
            # All first probes lead, so that each measurement includes the wait for a shared uplink.
            for peer, data in messages.items():
                probe = self._probers[peer].make_probe(len(data), self._outboxes[peer].capacity)
                if probe is not None:
                    probes[peer] = probe
                    sends[peer].append(self._probers[peer].send(probe))
            for peer, data in messages.items():
                sends[peer].extend(self._outboxes[peer].send(data))
                if peer in probes:
                    with suppress(RuntimeError):  # the peer may have left with its last message
                        sends[peer].append(self._probers[peer].send(probes[peer]))
        except RuntimeError as error:
            raise PeerError(describe_failure(f"a message to node {peer}", error)) from error
        finally:
            self._sends.put(sends)

    def has_arrived(self, peer: int) -> bool:
        """Returns whether `receive` would return or raise without waiting."""
        return bool(self.wait_for_any([peer], deadline_s=0.0))

    def wait_for_any(self, peers: Sequence[int], deadline_s: float = math.inf) -> list[int]:
        """Returns those of ``peers`` for which `receive` need not wait, as soon as there is one.

        The result is empty if `time.monotonic` passes ``deadline_s`` first. Without a deadline, it raises
        PeerError if all are silent for too long.
        """
        start_s = time.monotonic()
        while peers and not self._has_ended():
            now_s = time.monotonic()
            ready_peers = [peer for peer in peers if self._poll(peer, now_s)]
            if ready_peers or now_s >= deadline_s:
                return ready_peers
            if deadline_s == math.inf:
                self._check_silence(peers[0], start_s)
            if deadline_s == math.inf and len(peers) == 1:
                self._inboxes[peers[0]].wait()
            else:
                pause_s = max(_PAUSE_SHARE * (now_s - start_s), _MIN_PAUSE_S)
                time.sleep(min(pause_s, _MAX_PAUSE_S, deadline_s - now_s))
        return list(peers)

    def receive(self, peer: int) -> memoryview:
        """Returns the next message of ``peer``. Raises PeerError if it is lost, or silent for too long."""
        inbox = self._inboxes[peer]
        start_s = time.monotonic()
        while not self._closed.is_set():
            inbox.wait()
            if inbox.is_ready:
                return self._pop_message(peer)
            self._poll(peer, time.monotonic())
            if not inbox.is_ready:
                self._check_silence(peer, start_s)
                if self._has_ended():
                    break
        raise PeerError(f"no message from node {peer}: the process group has ended")

    def get_speedup(self, peer: int) -> float:
        """Returns how many times faster than its meter the link from ``peer`` may be on a busy machine."""
        return self._stopwatches[peer].speedup

    def get_clock_offset_s(self, peer: int) -> float | None:
        """Returns the delay from ``peer`` plus the lead of this node's clock.

        The sum of both ends' results is the round trip.
        """
        return self._stopwatches[peer].clock_offset_s

    def close(self) -> None:
        """Closes the group's connections, which ends the threads that wait for them."""
        if self._closed.is_set():
            return
        self._closed.set()
        self._watchdog.disconnect()
        if self._spreader is not None:
            self._spreader.close()
        self._sends.put(None)
        for _ in range(_NUM_TIMING_THREADS):
            self._due_stopwatches.put(None)
        deadline_s = time.monotonic() + 5 * lifetime.POLL_S
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
        for inbox in self._inboxes.values():
            inbox.attend()  # another thread may still wait in `receive`

    def _has_ended(self) -> bool:
        return self._closed.is_set() or lifetime.is_gone(self._group)

    def _check_silence(self, peer: int, start_s: float) -> None:
        if time.monotonic() >= start_s + self._timeout_s:
            raise PeerError(f"no message from node {peer}: it was silent for {self._timeout_s:g} s")

    def _poll(self, peer: int, now_s: float) -> bool:
        """Returns whether a message of ``peer`` has arrived, or its connection has failed."""
        inbox = self._inboxes[peer]
        inbox.collect()
        if not inbox.is_ready and now_s >= self._next_checks_s[peer]:
            self._next_checks_s[peer] = now_s + _PATROL_S
            inbox.check_connection()
        return inbox.is_ready

    def _pop_message(self, peer: int) -> memoryview:
        """Returns the first message of an inbox that is ready, and keeps the meter of its link up to date."""
        inbox = self._inboxes[peer]
        if inbox.error is not None and not inbox.messages:
            raise PeerError(describe_failure(f"a message from node {peer}", inbox.error)) from inbox.error
        stopwatch = self._stopwatches[peer]
        while stopwatch.timings:
            timing = stopwatch.timings.popleft()
            self._links.observe(peer, self._node, timing.num_bytes, timing.seconds)
            show_meter(self._group, self._nodes.index(peer), self._links[peer, self._node])
        if stopwatch.count_message(len(inbox.messages[0])):
            self._due_stopwatches.put(stopwatch)
        self._next_checks_s[peer] = time.monotonic() + _PATROL_S
        return memoryview(inbox.messages.popleft())

    def _patrol(self) -> None:
        """Lets a waiting caller see Ctrl-C and timeouts, and keeps messages moving while nobody waits."""
        while not self._closed.wait(_PATROL_S):
            for inbox in self._inboxes.values():
                inbox.attend()

    def _await_sends(self) -> None:
        """Keeps the memory of each send until it is complete; `receive` reports a lost peer."""
        while (sends := self._sends.get()) is not None:
            for peer, transfers in sends.items():
                with suppress(RuntimeError):
                    for transfer in transfers:
                        self._endpoints[peer].finish(transfer)

    def _time_links(self) -> None:
        while (stopwatch := self._due_stopwatches.get()) is not None:
            stopwatch.measure()
