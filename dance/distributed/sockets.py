"""The TCP connections of this process: what is known about their network, and keepalive for them."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from dance.base.tcp.connection import is_loopback, tcp_sockets
from dance.base.tcp.meter import PathEstimate

_PROBE_S = 3
_PROBES = 127  # the most that Linux allows: heartbeats decide whether a node is lost


@dataclass
class Network:
    """What is known about the network of this process; a launcher sets it before any group is made.

    ``is_star``: all traffic between machines is relayed by the machine of rank 0, so that others cannot reach
    each other directly. ``tunnel_path`` then returns what the tunnel has measured, for a group of ranks.
    """

    is_star: bool = False
    tunnel_path: Callable[[Sequence[int] | None], PathEstimate | None] | None = None


NETWORK = Network()


def keep_alive() -> None:
    """Turns on TCP keepalive for this process's connections to other machines: firewalls drop idle ones.

    Neither gloo nor the store has an option for it.
    """
    for sock in tcp_sockets():
        with suppress(OSError):  # a listener, or closed meanwhile
            is_on = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if not is_on and not is_loopback(sock.getpeername()[0]):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
