"""The network interface of gloo, where its default would be one that other machines cannot reach."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from dance.distributed.members.arrivals import address_towards

_VARIABLE = "GLOO_SOCKET_IFNAME"
_GET_ADDRESS = 0x8915  # SIOCGIFADDR


def choose_interface(addresses: Iterable[str]) -> None:
    """Sets GLOO_SOCKET_IFNAME to the interface that leads to the members' ``addresses``, if that is needed.

    gloo listens at the address of the machine's name, which Debian and Ubuntu resolve to 127.0.1.1.
    """
    remote = [address for address in addresses if address and not _is_loopback(address)]
    if _VARIABLE in os.environ or not remote:
        return
    with suppress(OSError):  # for a name that does not resolve gloo takes loopback, too
        if not _is_loopback(socket.gethostbyname(socket.gethostname())):
            return
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        own = address_towards(remote[0], 1)
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # it has no address
                about = fcntl.ioctl(probe, _GET_ADDRESS, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(about[20:24]) == own:
                    os.environ[_VARIABLE] = name


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
