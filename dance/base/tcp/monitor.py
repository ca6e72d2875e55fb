"""`Monitor`: measures connections, and gets them past random packet loss and small buffers.

BBR is a congestion control of Linux that does not slow down at each lost packet. Connections get it where
loss is random. Where it is refused, or buffers are the limit, the monitor asks for more connections. It warns
if the limit remains.

Connections are kept by their *cookie*, the kernel's unique id of a socket.

Further connections are 4 at first, and then 16. They carry only dance's own messages of 16 KiB or more, and
use ports that the system chooses, or the hub's one port under `dance join`. They are given up if the link
starts to queue. Whether BBR is still needed is checked every ten minutes.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, replace

from dance.base.tcp.connection import Connection, Counters
from dance.base.tcp.limits import Limit, LimitDetector
from dance.base.tcp.meter import DISTANT_ROUND_TRIP_S, MIN_LOSSES, PathEstimate, PathMeter
from dance.base.tcp.system import read_send_buffer_nbytes, remedy_for_buffers, remedy_for_loss, wants_bbr

MAX_CONNECTIONS = 16
"""The most connections over which messages to one peer are spread."""

_LOG = logging.getLogger("dance.distributed")
_TICK_S = 0.05
_CPU_SHARE = 0.005  # of one core; many connections are read less often
_CHECK_S = 2.0
_SEARCH_S = 10.0
_RETRIAL_S = 600.0  # after this time random loss must be shown again, which BBR itself cannot do
_GROWTH_FACTOR = 4  # of the number of connections
_GRACE_S = 10.0  # in which messages that have begun still use fewer connections
_RESTARTS = 8  # of BBR, per connection
_MAX_PACING_SHARE = 0.6  # of a round trip
_FALLBACK = b"reno"  # which every kernel allows
_WARNED: set[Limit] = set()  # once per process


class _Machine:
    """What the connections to one other machine have shown, and what follows from it.

    ``remaining_limit`` is one that was found again when ``num_connections`` could grow no more.
    """

    def __init__(self) -> None:
        self.num_connections = 1
        self.remaining_limit: Limit | None = None
        self._lossy_until_s = -math.inf
        self._grown_at_s = -math.inf
        self._detector = LimitDetector(read_send_buffer_nbytes())
        self._lock = threading.Lock()

    @property
    def is_lossy(self) -> bool:
        return time.monotonic() < self._lossy_until_s

    def observe(self, cookie: bytes, counters: Counters) -> Limit | None:
        with self._lock:
            now_s = time.monotonic()
            limit = self._detector.observe(cookie, now_s, counters)
            if limit is Limit.LOSS:
                self._lossy_until_s = now_s + _RETRIAL_S
            elif limit is Limit.CONGESTION:
                self._lossy_until_s = -math.inf
                self.num_connections = max(1, self.num_connections // 2)
                self.remaining_limit = None
            return limit

    def add_connections(self, limit: Limit) -> None:
        with self._lock:
            if self.num_connections < MAX_CONNECTIONS:
                self.num_connections = min(MAX_CONNECTIONS, _GROWTH_FACTOR * self.num_connections)
                self._grown_at_s = time.monotonic()
            elif time.monotonic() > self._grown_at_s + _GRACE_S:
                self.remaining_limit = limit

    def forget(self, cookie: bytes) -> None:
        with self._lock:
            self._detector.forget(cookie)


# By address, and by whether the connections are only read. They serve all groups, also those of a regroup.
_MACHINES: defaultdict[tuple[str, bool], _Machine] = defaultdict(_Machine)


@dataclass(kw_only=True)
class _Watched:
    """A connection, and what the monitor has done to it."""

    connection: Connection
    machine: _Machine
    may_change: bool
    min_round_trip_s: float = math.inf
    uses_bbr: bool = False
    replaced_algorithm: bytes | None = None  # while it has BBR from the monitor
    restarts_left: int = _RESTARTS


class Monitor:
    """Watches connections that share this machine's link. Any thread may use it.

    Args:
        search: Is called with this monitor every few seconds, to `add` connections that have opened since.
    """

    def __init__(self, search: Callable[[Monitor], None] | None = None) -> None:
        self._search = search
        self._wants_bbr = wants_bbr()
        self._watched: dict[bytes, _Watched] = {}  # by cookie
        self._meter = PathMeter()
        self._estimate: PathEstimate | None = None  # None: out of date
        self._lock = threading.Lock()
        self._closed = threading.Event()

    def add(self, connections: Iterable[Connection], *, read_only: bool = False) -> None:
        """Measures ``connections`` from now on. Unless ``read_only``, they get BBR where it helps."""
        with self._lock:
            new_connections = [conn for conn in connections if conn.cookie not in self._watched]
            for connection in new_connections:
                self._watched[connection.cookie] = _Watched(
                    connection=connection,
                    machine=_MACHINES[connection.peer[0], read_only],
                    may_change=self._wants_bbr and not read_only,
                )
        if new_connections:
            self._sample()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="dance-tcp-monitor", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def estimate(self) -> PathEstimate | None:
        with self._lock:
            if self._estimate is None and (path := self._meter.estimate()) is not None:
                all_watched = self._watched.values()
                is_slowed = any(watched.machine.is_lossy and not watched.uses_bbr for watched in all_watched)
                self._estimate = replace(
                    path,
                    is_loss_limited=path.is_loss_limited or (is_slowed and path.is_lower_bound),
                    num_connections=max(
                        (watched.machine.num_connections for watched in all_watched), default=1
                    ),
                )
            return self._estimate

    def _sample(self) -> None:
        """Passes the counters of all connections to the meter, and forgets connections that have ended."""
        with self._lock:
            samples: dict[Hashable, Counters] = {}
            for cookie, watched in list(self._watched.items()):
                counters = watched.connection.read()
                if counters is None:
                    del self._watched[cookie]
                    watched.machine.forget(cookie)
                    continue
                if counters.min_round_trip_s == counters.round_trip_s:  # the kernel may keep no least one
                    watched.min_round_trip_s = min(
                        watched.min_round_trip_s, counters.round_trip_s or math.inf
                    )
                    least_s = min(watched.min_round_trip_s, counters.round_trip_s)
                    counters = replace(counters, min_round_trip_s=least_s)
                samples[cookie] = counters
                if counters.min_round_trip_s >= DISTANT_ROUND_TRIP_S:
                    _tune(watched, counters)
            self._meter.observe(time.monotonic(), samples)
            self._estimate = None

    def _watch(self) -> None:
        """Samples until `close`, and less often checks for limits and searches for new connections."""
        last_check_s = last_search_s = time.monotonic()
        pause_s = _TICK_S
        start_cpu_s = time.thread_time()  # waking up costs about as much as a sample
        while not self._closed.wait(pause_s):
            self._sample()
            pause_s = max(_TICK_S, (time.thread_time() - start_cpu_s) / _CPU_SHARE)
            pause_s = min(pause_s, _CHECK_S) if self._watched else _CHECK_S
            now_s = time.monotonic()
            if now_s > last_check_s + _CHECK_S:
                last_check_s = now_s
                self._warn_of_limits()
            if self._search is not None and now_s > last_search_s + _SEARCH_S:
                last_search_s = now_s
                self._search(self)
            start_cpu_s = time.thread_time()
        with self._lock:
            for cookie, watched in self._watched.items():
                watched.machine.forget(cookie)

    def _warn_of_limits(self) -> None:
        with self._lock:
            limits = {watched.machine.remaining_limit for watched in self._watched.values()} - _WARNED
        path = self.estimate()
        if path is None:
            return
        if Limit.LOSS in limits and self._wants_bbr and _would_gain_from_bbr(path):
            _WARNED.add(Limit.LOSS)
            _LOG.warning("dance: %s; %s", describe_loss(path), remedy_for_loss())
        if Limit.BUFFER in limits:
            _WARNED.add(Limit.BUFFER)
            _LOG.warning("dance: %s; %s", _describe_buffers(path), remedy_for_buffers())


def count_connections(host: str) -> int:
    """Returns over how many connections large messages to the machine ``host`` should be spread."""
    machine = _MACHINES.get((host, False))
    return 1 if machine is None else machine.num_connections


def _would_gain_from_bbr(path: PathEstimate) -> bool:
    """An idle group shares the findings about a machine, but has no figure for the loss."""
    num_lost = path.packet_loss * path.num_packets
    return path.is_loss_limited and not path.uses_bbr and num_lost >= MIN_LOSSES


def _tune(watched: _Watched, counters: Counters) -> None:
    """Acts on a sample of a distant connection."""
    machine = watched.machine
    limit = machine.observe(watched.connection.cookie, counters)
    watched.uses_bbr = counters.uses_bbr
    if watched.may_change:
        _choose_algorithm(watched, counters)
    if limit is Limit.BUFFER or (limit is Limit.LOSS and not watched.uses_bbr):
        machine.add_connections(limit)


def _choose_algorithm(watched: _Watched, counters: Counters) -> None:
    """Selects BBR for as long as loss is random, and restarts it if it delays messages."""
    connection = watched.connection
    is_lossy = watched.machine.is_lossy
    if is_lossy and not counters.uses_bbr:
        algorithm = connection.get_congestion_control()
        if connection.set_congestion_control(b"bbr"):  # root may allow it at any time
            watched.uses_bbr = True
            watched.replaced_algorithm = algorithm
            watched.restarts_left = _RESTARTS
    elif not is_lossy and watched.replaced_algorithm is not None:
        if not connection.set_congestion_control(watched.replaced_algorithm):
            connection.set_congestion_control(_FALLBACK)
        watched.uses_bbr = False
        watched.replaced_algorithm = None
    elif counters.uses_bbr and watched.restarts_left and _paces_needlessly(counters):
        watched.restarts_left -= 1
        connection.set_congestion_control(_FALLBACK)
        connection.set_congestion_control(b"bbr")


def _paces_needlessly(counters: Counters) -> bool:
    """Returns whether a restart of BBR would let short messages leave sooner.

    BBR takes one message per round trip for the link's rate, and so spreads each over half a round trip,
    however fast the link is. At its start it spreads the whole congestion window over a third of one.
    """
    if not counters.is_starting or counters.unsent_bytes or counters.has_queue:
        return False
    return counters.pacing_s > _MAX_PACING_SHARE * counters.round_trip_s


def describe_loss(path: PathEstimate) -> str:
    return (
        f"packet loss of {path.packet_loss:.2%} at a round trip of {1e3 * path.round_trip_s:.0f} ms "
        "slows TCP down"
    )


def _describe_buffers(path: PathEstimate) -> str:
    return (
        f"at a round trip of {1e3 * path.round_trip_s:.0f} ms, TCP's buffers are too small to fill the link"
    )
