"""Finds the TCP connections of a process group, and gives them to a `Monitor`.

gloo does not show its sockets, but each of its connections has one end at an address that a rank has
published in the group's store. NCCL publishes none, so its connections are guessed, and are only read.
"""

from __future__ import annotations

import weakref
from functools import partial
from pathlib import Path

import torch.distributed as dist

from dance.base.tcp.connection import Address, Connection, remote_connections
from dance.base.tcp.meter import DISTANT_S, PathEstimate
from dance.base.tcp.monitor import Monitor
from dance.distributed.sockets import NETWORK
from dance.distributed.torch_internals import gloo_listeners, is_registered

DISTANT = DISTANT_S
_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_MONITORS: weakref.WeakKeyDictionary[dist.ProcessGroup, Monitor] = weakref.WeakKeyDictionary()


def watch_connections(group: dist.ProcessGroup | None) -> None:
    """Gives the group's distant connections BBR, and measures them from now on. It waits for no rank."""
    group = group or dist.group.WORLD
    if not isinstance(group, dist.ProcessGroup) or group in _MONITORS:
        return
    if group.size() == 1 or NETWORK.is_star or not is_registered(group) or not remote_connections():
        _MONITORS[group] = Monitor()
        return
    with_nccl = "nccl" in dist.get_backend_config(group)
    search = partial(_add_connections, listeners=gloo_listeners(group), with_nccl=with_nccl)
    monitor = _MONITORS[group] = Monitor(search)
    search(monitor)
    monitor.start()
    weakref.finalize(group, monitor.close)


def path_of(group: dist.ProcessGroup) -> PathEstimate | None:
    """Returns what this rank has measured of the way to the others; None if all are on this machine."""
    if NETWORK.tunnel_path is not None and is_registered(group):
        return NETWORK.tunnel_path(dist.get_process_group_ranks(group))
    watch_connections(group)
    return _MONITORS[group].estimate()


def round_trip(group: dist.ProcessGroup) -> float:
    """Returns the seconds from this rank to the farthest one and back, or 0 if they are not known."""
    path = path_of(group)
    return 0.0 if path is None else path.round_trip_s


def _add_connections(monitor: Monitor, *, listeners: set[Address], with_nccl: bool) -> None:
    connections = remote_connections()
    monitor.add(conn for conn in connections if conn.local in listeners or conn.peer in listeners)
    if with_nccl:
        monitor.add(filter(_may_be_distant_rank, connections), read_only=True)


def _may_be_distant_rank(connection: Connection) -> bool:
    """Ranks listen on ports that the system chooses, unlike stores, trackers and other services."""
    counters = connection.read()
    if counters is None or counters.min_round_trip_s < DISTANT_S or not _PORT_RANGE.exists():
        return False
    first_port = int(_PORT_RANGE.read_text().split()[0])
    return min(connection.local[1], connection.peer[1]) >= first_port
