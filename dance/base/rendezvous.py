"""Serves torch's store on a socket that dance binds. One that torch binds listens on all interfaces."""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

_TIMEOUT = timedelta(minutes=5)
_OWN_NAME_ADDRESS = "127.0.1.1"  # what `hostname -i` prints on Debian and Ubuntu
# The names that mean loopback on every machine.
_LOOPBACK_NAME = re.compile(r"(.+\.)?localhost[46]?(\.localdomain[46]?)?\.?|ip6-(localhost|loopback)", re.I)


def serve_store(listener: socket.socket) -> TCPStore:
    """Returns a store that takes over ``listener``."""
    address, port = listener.getsockname()[:2]
    return _start_store(address, port, listener, _TIMEOUT, is_shared=False)


def host_store(host: str, port: int, timeout: timedelta = _TIMEOUT) -> TCPStore:
    """Returns the store of a run whose ranks meet at ``host``, and serves it where `listen` does.

    A store that this process already serves at ``port`` is shared, as in torch's own rendezvous.
    Raises OSError or RuntimeError if the port is not free.
    """
    listener = None
    try:
        listener = listen(host, port)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
    return _start_store(host, port, listener, timeout, is_shared=True)


def listen(host: str, port: int) -> socket.socket:
    """Returns a socket for peers that connect to ``host``. It listens only at that address if they can
    reach it there, and otherwise on all interfaces, as behind NAT.
    """
    for family, address in _resolve_for_peers(host, port):
        try:
            return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):  # no address of this machine
                raise
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    return socket.create_server(("", port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=has_ipv6)


def _resolve_for_peers(host: str, port: int) -> list[tuple[socket.AddressFamily, tuple[Any, ...]]]:
    """Returns the addresses of ``host``, IPv4 first; none if other machines would find different ones.

    Debian and Ubuntu resolve a machine's own name to 127.0.1.1, which says nothing about its interfaces.
    """
    try:
        entries = sorted(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
    except socket.gaierror:  # they may still know the name
        return []
    is_on_loopback = any(ipaddress.ip_address(address[0]).is_loopback for *_, address in entries)
    means_loopback = (_is_numeric(host) and host != _OWN_NAME_ADDRESS) or _LOOPBACK_NAME.fullmatch(host)
    if is_on_loopback and not means_loopback:
        return []
    return [(family, address) for family, *_, address in entries]


def _is_numeric(host: str) -> bool:
    with suppress(socket.gaierror):
        return bool(socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST))
    return False


def _start_store(
    host: str, port: int, listener: socket.socket | None, timeout: timedelta, *, is_shared: bool
) -> TCPStore:
    import torch
    from torch.distributed import TCPStore  # type: ignore[attr-defined]  # public, but not in the stubs

    return TCPStore(
        host,
        port,
        is_master=True,
        timeout=timeout,
        wait_for_workers=False,
        multi_tenant=is_shared,
        master_listen_fd=None if listener is None else listener.detach(),
        use_libuv=torch.__version__ >= "2.8",  # before that, only the older server takes a socket
    )
