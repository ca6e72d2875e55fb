"""The TCP connections of this process: what is known about their network, and keepalive for them.

A group's sockets are found by the addresses in its store, so that the program's other sockets stay unchanged.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Protocol

from dance.base.tcp.connection import Address, is_loopback, tcp_sockets, turn_on_keepalive
from dance.base.tcp.meter import PathEstimate

if TYPE_CHECKING:
    from torch.distributed import ProcessGroupGloo

    from dance.distributed.groups.torch_internals import Store


class Dialer(Protocol):
    """Opens further connections between the ranks of one group."""

    def listen(self) -> tuple[socket.socket, Address]:
        """Returns a listening socket, and the address at which peers `dial` it. May raise OSError."""

    def count_connections(self, host: str) -> int:
        """Returns over how many connections large messages to the host of such an address should go."""

    def dial(self, address: Address) -> socket.socket:
        """Returns a new connection. May raise OSError."""

    def close(self) -> None:
        """Frees what `listen` has needed besides its socket."""


@dataclass
class Network:
    """What is known about the network of this process; a launcher sets it before any group is made.

    ``is_star``: all traffic between machines is relayed by the machine of rank 0, so that others cannot reach
    each other directly. ``tunnel_path`` then returns what the tunnel has measured, for a group of ranks,
    and ``make_tunnel_dialer`` opens connections through it.

    ``make_backend`` stands in for the constructor of gloo while this process has an emulated link.
    """

    is_star: bool = False
    tunnel_path: Callable[[Sequence[int] | None], PathEstimate | None] | None = None
    make_tunnel_dialer: Callable[[], Dialer] | None = None
    make_backend: Callable[[Store, int, int, timedelta], ProcessGroupGloo] | None = None


NETWORK = Network()


def keep_alive() -> None:
    """Turns on TCP keepalive for this process's connections to other machines: firewalls drop idle ones.

    Neither gloo nor the store has an option for it.
    """
    for sock in tcp_sockets():
        with suppress(OSError):  # a listener, or closed meanwhile
            is_on = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if not is_on and not is_loopback(sock.getpeername()[0]):
                turn_on_keepalive(sock)
