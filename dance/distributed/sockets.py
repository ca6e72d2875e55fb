"""The network side of gloo: the interface that it listens on, and keepalive for its connections."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

NO_ROUTE = (
    ", or a firewall or NAT lies between them: open all TCP ports (GLOO_SOCKET_IFNAME names the interface), "
    "or use `dance invite`, which needs one"
)
_VARIABLE = "GLOO_SOCKET_IFNAME"
_GET_ADDRESS = 0x8915  # SIOCGIFADDR
_PROBE_S, _PROBES = 3, 127  # the most that Linux allows: heartbeats decide whether a node is lost
_chosen: str | None = None  # the value of the variable, unless the user has set it


@dataclass
class Network:
    """What is known about the network of this process; a launcher sets it before any group is made.

    ``is_star``: all traffic between machines is relayed by the machine of rank 0, so that others cannot reach
    each other directly.
    """

    is_star: bool = False


NETWORK = Network()


def choose_interface(addresses: Iterable[str]) -> None:
    """Sets GLOO_SOCKET_IFNAME, unless the user has, for a group whose members have these ``addresses``.

    Takes loopback if all are on one machine, else the interface that leads to the others. gloo's default is
    the address of the host name, which Debian and Ubuntu resolve to 127.0.1.1.
    """
    from dance.base.launch import loopback_interface  # collectives import this module, and launch nothing

    global _chosen
    known = sorted({address for address in addresses if address})
    if not known or os.environ.get(_VARIABLE) not in (None, _chosen):
        return
    routes = {address: address_towards(address, 1) for address in known if not is_loopback(address)}
    own = next((source for address, source in routes.items() if source != address), None)
    # A member at a loopback address is on the machine of the store, which need not be this one.
    if own is None and routes and len(routes) < len(known):
        own = next(iter(routes))
    _chosen = loopback_interface() if own is None else _interface_of(own)
    if _chosen is None:
        os.environ.pop(_VARIABLE, None)
    else:
        os.environ[_VARIABLE] = _chosen


def _interface_of(address: str) -> str | None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # it has no IPv4 address
                about = fcntl.ioctl(probe, _GET_ADDRESS, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(about[20:24]) == address:
                    return name
    return None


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


def address_towards(host: str, port: int) -> str:
    """Returns the address of this machine from which it reaches ``host``; ``host`` without a route to it."""
    family, kind, _, _, place = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        try:
            probe.connect(place)  # sends nothing: the system only chooses a route
        except OSError:
            return str(place[0])
        return str(probe.getsockname()[0]).removeprefix("::ffff:")


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.removeprefix("::ffff:")).is_loopback
