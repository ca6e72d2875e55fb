"""The TCP connections of this process: what is known about their network, and keepalive for them."""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

_PROBE_S, _PROBES = 3, 127  # the most that Linux allows: heartbeats decide whether a node is lost


@dataclass
class Network:
    """What is known about the network of this process; a launcher sets it before any group is made.

    ``is_star``: all traffic between machines is relayed by the machine of rank 0, so that others cannot reach
    each other directly.
    """

    is_star: bool = False


NETWORK = Network()


def keep_alive() -> None:
    """Turns on TCP keepalive for this process's connections to other machines: firewalls drop idle ones.

    Neither gloo nor the store has an option for it.
    """
    for each in tcp_sockets():
        with suppress(OSError):  # a listener, or closed meanwhile
            is_on = each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if not is_on and not is_loopback(each.getpeername()[0]):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)
                each.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def tcp_sockets() -> Iterator[socket.socket]:
    """Yields a duplicate of each TCP socket of this process, also of those that C++ has opened.

    It yields none where the system does not list them, as on macOS.
    """
    try:
        names = os.listdir("/proc/self/fd")
    except FileNotFoundError:
        return
    for name in names:
        try:
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            number = os.dup(int(name))
        except OSError:  # closed meanwhile
            continue
        try:
            # With this flag Python leaves the blocking mode alone, whatever its default timeout is.
            each = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=number)
        except OSError:  # its number belongs to a file by now
            os.close(number)
            continue
        with each:
            if each.getsockopt(socket.SOL_SOCKET, socket.SO_PROTOCOL) == socket.IPPROTO_TCP:
                yield each


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.removeprefix("::ffff:")).is_loopback
