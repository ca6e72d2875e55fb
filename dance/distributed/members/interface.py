"""Chooses the network interface on which gloo groups listen."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from dance.base.launch import loopback_interface
from dance.base.tcp.connection import is_loopback
from dance.distributed.groups.torch_internals import PrefixStore, Store, TCPStore

NO_ROUTE = (
    ", or a firewall or NAT lies between them: open all TCP ports (GLOO_SOCKET_IFNAME names the interface), "
    "or use `dance invite`, which needs one"
)
_VARIABLE = "GLOO_SOCKET_IFNAME"
_GET_ADDRESS = 0x8915  # SIOCGIFADDR
_chosen: str | None = None  # what this module has put into the variable; any other value is the user's


def choose_interface(addresses: Iterable[str]) -> None:
    """Sets GLOO_SOCKET_IFNAME, unless the user has, for a group whose members have these ``addresses``.

    Takes loopback if all are on one machine, else the interface that leads to the others. gloo's default is
    the address of the host name, which Debian and Ubuntu resolve to 127.0.1.1.
    """
    global _chosen
    member_addresses = sorted({address for address in addresses if address})
    if not member_addresses or os.environ.get(_VARIABLE) not in (None, _chosen):
        return
    local_address = _find_local_address(member_addresses)
    _chosen = loopback_interface() if local_address is None else _interface_of(local_address)
    if _chosen is None:
        os.environ.pop(_VARIABLE, None)
    else:
        os.environ[_VARIABLE] = _chosen


def _find_local_address(member_addresses: list[str]) -> str | None:
    """Returns the address from which this machine reaches the members; None if all are on it."""
    routed_addresses = [address for address in member_addresses if not is_loopback(address)]
    for address in routed_addresses:
        source = address_towards(address, port=1)  # any port will do
        if source != address:  # that member is on another machine
            return source
    # A member at a loopback address is on the machine of the store, which need not be this one.
    if 0 < len(routed_addresses) < len(member_addresses):
        return routed_addresses[0]
    return None


def agree_on_interface(store: Store, rank: int, world_size: int) -> None:
    """Exchanges the addresses of all ranks in ``store``, and calls `choose_interface`. Every rank calls it.

    A rank whose user has set the variable takes part too, because the others may need its address.
    """
    server = store
    while isinstance(server, PrefixStore):
        server = server.underlying_store
    if not isinstance(server, TCPStore):  # a file shows no route
        return
    keys = [f"dance/address/{peer}" for peer in range(world_size)]
    store.set(keys[rank], address_towards(server.host, server.port))
    addresses = [address.decode() for address in store.multi_get(keys)]
    choose_interface(addresses)


def _interface_of(address: str) -> str | None:
    """Returns the name of the interface with the IPv4 ``address``, if there is one."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # it has no IPv4 address
                ifreq = fcntl.ioctl(probe, _GET_ADDRESS, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(ifreq[20:24]) == address:  # the address field of a struct ifreq
                    return name
    return None


def address_towards(host: str, port: int) -> str:
    """Returns the address of this machine from which it reaches ``host``; ``host`` without a route to it."""
    family, kind, _, _, endpoint = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        try:
            probe.connect(endpoint)  # sends nothing: the system only chooses a route
        except OSError:
            return str(endpoint[0])
        return str(probe.getsockname()[0]).removeprefix("::ffff:")
