"""Finds the TCP connections of a process group, and gives them to a `Monitor`.

gloo does not show its sockets, but each of its connections has one end at an address that a rank has
published in the group's store. NCCL publishes none, so its connections are guessed, and never get BBR.

In a star network, the tunnel to rank 0's machine makes its own measurements.
"""

from __future__ import annotations

import socket
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch.distributed as dist

from dance.base.tcp.connection import Address, Connection, remote_connections
from dance.base.tcp.meter import DISTANT_ROUND_TRIP_S, PathEstimate
from dance.base.tcp.monitor import Monitor, count_connections
from dance.base.tcp.stripes import CONNECT_S
from dance.distributed.groups.sockets import NETWORK, Dialer
from dance.distributed.groups.torch_internals import gloo_listeners, is_registered

_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


@dataclass(frozen=True)
class _Watched:
    monitor: Monitor
    ranks: frozenset[int]
    local_host: str | None  # of gloo's connections to other machines


@dataclass(frozen=True)
class _DirectDialer:
    """The `Dialer` of ranks that reach each other as gloo does, at ``local_host``."""

    local_host: str
    monitor: Monitor

    def listen(self) -> tuple[socket.socket, Address]:
        family = socket.AF_INET6 if ":" in self.local_host else socket.AF_INET
        listener = socket.create_server((self.local_host, 0), family=family, backlog=socket.SOMAXCONN)
        return listener, (self.local_host, listener.getsockname()[1])

    def count_connections(self, host: str) -> int:
        return count_connections(host)

    def dial(self, address: Address) -> socket.socket:
        sock = socket.create_connection(address, CONNECT_S)
        try:
            self.monitor.add([Connection.from_socket(sock.fileno(), sock)])
        except OSError:
            sock.close()
            raise
        return sock

    def close(self) -> None:
        pass


_SEEN: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
_WATCHED: weakref.WeakKeyDictionary[dist.ProcessGroup, _Watched] = weakref.WeakKeyDictionary()
_CALLBACKS: weakref.WeakKeyDictionary[dist.ProcessGroup, Callable[[], None]] = weakref.WeakKeyDictionary()


def watch_connections(group: dist.ProcessGroup | None) -> None:
    """Measures and tunes the group's connections from now on. It waits for no rank."""
    group = group or dist.group.WORLD
    if not isinstance(group, dist.ProcessGroup) or group in _SEEN:
        return
    has_peers = group.size() > 1 and not NETWORK.is_star and is_registered(group)
    with_nccl = has_peers and "nccl" in dist.get_backend_config(group)
    connections = remote_connections() if has_peers else []
    if connections or with_nccl:  # NCCL connects only in its first call
        listeners = gloo_listeners(group)
        search = partial(_add_connections, listeners=listeners, with_nccl=with_nccl)
        monitor = Monitor(search)  # it repeats the search every few seconds
        search(monitor, connections)
        monitor.start()
        weakref.finalize(group, monitor.close)
        local_hosts = [conn.local[0] for conn in connections if _is_gloos(conn, listeners)]
        ranks = frozenset(dist.get_process_group_ranks(group))
        _WATCHED[group] = _Watched(monitor, ranks, min(local_hosts, default=None))
    _SEEN.add(group)


def unwatch_connections(group: dist.ProcessGroup) -> None:
    """Ends the measurements of a group that has ended; it may be long until that is collected."""
    if group in _WATCHED:
        _WATCHED[group].monitor.close()
    if group in _CALLBACKS:
        _CALLBACKS.pop(group)()


def call_when_unwatched(group: dist.ProcessGroup, callback: Callable[[], None]) -> None:
    """Makes `unwatch_connections` call ``callback``, which must not refer to the group."""
    _CALLBACKS[group] = callback


def find_dialer(group: dist.ProcessGroup) -> Dialer | None:
    """Returns what opens further connections in a gloo group; None unless one of its ranks is distant."""
    if group.size() < 2 or not is_registered(group) or round_trip(group) < DISTANT_ROUND_TRIP_S:
        return None
    if NETWORK.make_tunnel_dialer is not None:
        return NETWORK.make_tunnel_dialer()
    watched = _WATCHED.get(group)
    if watched is None or watched.local_host is None:
        return None
    return _DirectDialer(watched.local_host, watched.monitor)


def estimate_path(group: dist.ProcessGroup | None) -> PathEstimate | None:
    """Returns the measured rate, round trip and loss to the ranks of ``group``, or with None to any rank.

    Training methods may send in subgroups. Among those with long round trips, the one that has sent most is
    reported. Returns None without a connection to another machine.
    """
    if not _WATCHED and NETWORK.tunnel_path is None:
        return None
    ranks = None
    if group is not None and is_registered(group):
        ranks = dist.get_process_group_ranks(group)
    if NETWORK.tunnel_path is not None:
        return NETWORK.tunnel_path(ranks)
    paths = []
    for subgroup_ref in _WATCHED.keyrefs():  # unlike `items`, safe while another thread adds a group
        subgroup = subgroup_ref()
        if subgroup is None or not is_registered(subgroup):
            continue
        watched = _WATCHED[subgroup]
        if ranks is None or watched.ranks.issubset(ranks):
            path = watched.monitor.estimate()
            if path is not None:
                paths.append(path)
    longest_s = max((path.round_trip_s for path in paths), default=0.0)
    far_paths = [path for path in paths if path.round_trip_s >= longest_s / 2]
    return max(far_paths, key=lambda path: path.num_packets, default=None)


def round_trip(group: dist.ProcessGroup) -> float:
    """Returns the seconds from this rank to the farthest one and back, or 0 if they are not known."""
    watch_connections(group)
    path = estimate_path(group)
    return 0.0 if path is None else path.round_trip_s


def link_stats(group: dist.ProcessGroup | None) -> dict[str, float | None]:
    """Returns `estimate_path` as the entries that every ``stats()`` has."""
    path = estimate_path(group)
    if path is None:
        return dict.fromkeys(("link_mbps", "link_is_lower_bound", "round_trip_s", "packet_loss"))
    return {
        "link_mbps": path.rate_mbps,
        "link_is_lower_bound": path.is_lower_bound,
        "round_trip_s": path.round_trip_s,
        "packet_loss": path.packet_loss,
    }


def _add_connections(
    monitor: Monitor, connections: Sequence[Connection] = (), *, listeners: set[Address], with_nccl: bool
) -> None:
    """Gives ``monitor`` the connections at gloo's ``listeners``, and those that may be NCCL's."""
    connections = connections or remote_connections()
    monitor.add(conn for conn in connections if _is_gloos(conn, listeners))
    if with_nccl:
        monitor.add(filter(_may_be_distant_rank, connections), read_only=True)


def _is_gloos(connection: Connection, listeners: set[Address]) -> bool:
    return connection.local in listeners or connection.peer in listeners


def _may_be_distant_rank(connection: Connection) -> bool:
    """Returns whether the connection has a long round trip, and an ephemeral port at both ends.

    Ranks listen on ports that the system chooses, unlike stores, trackers and other services.
    """
    counters = connection.read()
    if counters is None or counters.min_round_trip_s < DISTANT_ROUND_TRIP_S or not _PORT_RANGE.exists():
        return False
    first_port = int(_PORT_RANGE.read_text().split()[0])
    return min(connection.local[1], connection.peer[1]) >= first_port
