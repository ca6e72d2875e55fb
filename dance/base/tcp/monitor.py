"""`Monitor`: gives distant connections BBR, measures them, and warns if packet loss slows them down.

BBR is a congestion control of Linux that does not slow down at each lost packet. A connection is *distant*
if its round trip takes at least `DISTANT_ROUND_TRIP_S`. Its *cookie* is the kernel's unique id of its socket.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Hashable, Iterable

from dance.base.tcp.connection import Connection, Counters
from dance.base.tcp.meter import DISTANT_ROUND_TRIP_S, PathEstimate, PathMeter

_LOG = logging.getLogger("dance.distributed")
_OPT_OUT = "DANCE_BBR"
_TICK_S = 0.05
_CPU_SHARE = 0.005  # of one core; many connections are read less often
_CHECK_S = 2.0
_SEARCH_S = 10.0
_RESTARTS = 8  # of BBR, per connection
_MAX_PACING_SHARE = 0.6  # of a round trip
_WARNED = threading.Event()  # once per process


class Monitor:
    """Watches connections that share this machine's link. Any thread may use it.

    Args:
        search: Is called with this monitor every few seconds, to `add` connections that have opened since.
    """

    def __init__(self, search: Callable[[Monitor], None] | None = None) -> None:
        self._search = search
        self._wants_bbr = wants_bbr()
        self._connections: dict[bytes, Connection] = {}  # by cookie
        self._bbr_candidates: set[bytes] = set()  # those that get BBR if they turn out to be distant
        self._restarts_left: dict[bytes, int] = {}
        self._meter = PathMeter()
        self._estimate: PathEstimate | None = None  # None: out of date
        self._lock = threading.Lock()
        self._closed = threading.Event()

    def add(self, connections: Iterable[Connection], *, read_only: bool = False) -> None:
        """Measures ``connections`` from now on. Distant ones get BBR, unless they are ``read_only``."""
        with self._lock:
            new_connections = {
                conn.cookie: conn for conn in connections if conn.cookie not in self._connections
            }
            self._connections.update(new_connections)
            if self._wants_bbr and not read_only:
                self._bbr_candidates.update(new_connections)
        if new_connections:
            self._sample()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="dance-tcp-monitor", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def estimate(self) -> PathEstimate | None:
        with self._lock:
            if self._estimate is None:
                self._estimate = self._meter.estimate()
            return self._estimate

    def _sample(self) -> None:
        """Passes the counters of all connections to the meter, and forgets connections that have ended."""
        with self._lock:
            samples: dict[Hashable, Counters] = {}
            for cookie, connection in list(self._connections.items()):
                counters = connection.read()
                if counters is None:
                    del self._connections[cookie]
                    self._bbr_candidates.discard(cookie)
                    self._restarts_left.pop(cookie, None)
                    continue
                samples[cookie] = counters
                self._tune(connection, counters)
            self._meter.observe(time.monotonic(), samples)
            self._estimate = None

    def _tune(self, connection: Connection, counters: Counters) -> None:
        """Selects BBR once a connection turns out to be distant, and restarts it if it delays messages."""
        cookie = connection.cookie
        if cookie in self._bbr_candidates and counters.min_round_trip_s:
            self._bbr_candidates.remove(cookie)
            if counters.min_round_trip_s >= DISTANT_ROUND_TRIP_S and connection.set_congestion_control(
                b"bbr"
            ):
                self._restarts_left[cookie] = _RESTARTS
        elif self._restarts_left.get(cookie) and _paces_needlessly(counters):
            self._restarts_left[cookie] -= 1
            connection.set_congestion_control(b"reno")  # which every kernel allows
            connection.set_congestion_control(b"bbr")

    def _watch(self) -> None:
        """Samples until `close`, and less often checks for loss and searches for new connections."""
        last_check_s = last_search_s = time.monotonic()
        pause_s = _TICK_S
        while not self._closed.wait(pause_s):
            start_cpu_s = time.thread_time()
            self._sample()
            pause_s = max(_TICK_S, (time.thread_time() - start_cpu_s) / _CPU_SHARE)
            pause_s = min(pause_s, _CHECK_S) if self._connections else _CHECK_S
            now_s = time.monotonic()
            if now_s > last_check_s + _CHECK_S:
                last_check_s = now_s
                self._check_loss()
            if self._search is not None and now_s > last_search_s + _SEARCH_S:
                last_search_s = now_s
                self._search(self)

    def _check_loss(self) -> None:
        if _WARNED.is_set() or not self._wants_bbr:
            return
        path = self.estimate()
        if path is not None and path.is_loss_limited and not path.uses_bbr:
            _WARNED.set()
            _LOG.warning("dance: %s; %s", describe_loss(path), remedy_for_loss())


def _paces_needlessly(counters: Counters) -> bool:
    """Returns whether a restart of BBR would let short messages leave sooner.

    BBR takes one message per round trip for the link's rate, and so spreads each over half a round trip,
    however fast the link is. At its start it spreads the whole congestion window over a third of one.
    """
    if not counters.is_starting or counters.unsent_bytes or counters.has_queue:
        return False
    return counters.pacing_s > _MAX_PACING_SHARE * counters.round_trip_s


def wants_bbr() -> bool:
    value = os.environ.get(_OPT_OUT) or "1"
    if value not in ("0", "1"):
        raise ValueError(
            f"{_OPT_OUT} is {value!r}; set it to 0 to keep the system's congestion control, or to 1"
        )
    return value == "1"


def describe_loss(path: PathEstimate) -> str:
    return (
        f"packet loss of {path.packet_loss:.2%} at a round trip of {1e3 * path.round_trip_s:.0f} ms "
        "slows TCP down"
    )


def remedy_for_loss() -> str:
    """Returns how connections that do not use BBR get it."""
    if not wants_bbr():
        return f"BBR tolerates loss, so unset {_OPT_OUT} at all ranks"
    return (
        "BBR tolerates loss, but dance cannot select it for NCCL's sockets, or where the system forbids it. "
        "As root on every machine run `modprobe tcp_bbr; sysctl -w net.ipv4.tcp_congestion_control=bbr`, and "
        "start again. Without root, open more connections: list your interface 15 times in "
        "GLOO_SOCKET_IFNAME=eth0,eth0,... (not under `dance join`), or for NCCL set NCCL_SOCKET_NTHREADS=4 "
        "and NCCL_NSOCKS_PERTHREAD=4"
    )
