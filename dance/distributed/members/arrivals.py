"""TCP activity, which shows that a node is alive while its heartbeats queue behind its messages."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from dataclasses import dataclass

from dance.base.tcp.connection import tcp_sockets
from dance.distributed.groups.torch_internals import Store, TCPStore
from dance.distributed.members.interface import address_towards

_INFO_NBYTES = 160
# Offsets of the fields of Linux's struct tcp_info.
_LAST_DATA_RECV = 52
_LAST_ACK_RECV = 56
_BYTES_ACKED = 120
_SEGS_IN = 140
_DATA_SEGS_IN = 152


@dataclass
class _Activity:
    """What has arrived on one connection."""

    packets: int
    last_packet_s: float
    progress: int  # grows when data moves in either direction
    last_progress_s: float


class Arrivals:
    """Measures how long other machines have been silent on the TCP connections of this process.

    Retransmitted data counts, and so does data that they acknowledge: when a link slows down, TCP retransmits
    a lot, and waits long before it sends new data.
    """

    def __init__(self, store: Store) -> None:
        self._store_port = store.port if isinstance(store, TCPStore) else 0
        self._activities: dict[tuple[str, int, int], _Activity] = {}  # by the peer's address and both ports

    def without_data_s(self) -> dict[str, float]:
        """Returns the seconds since data last moved, by address. With a frozen process it soon stops.

        Connections with the store do not count: it answers for nodes that are lost, too.
        """
        self._poll()
        now_s = time.monotonic()
        silences_s: dict[str, float] = {}
        for (address, *ports), activity in self._activities.items():
            if self._store_port not in ports:
                silence_s = now_s - activity.last_progress_s
                silences_s[address] = min(silences_s.get(address, now_s), silence_s)
        return silences_s

    def without_packet_s(self) -> float:
        """Returns the seconds since the last packet from any other machine."""
        self._poll()
        last_packet_s = max((activity.last_packet_s for activity in self._activities.values()), default=0.0)
        return time.monotonic() - last_packet_s

    def _poll(self) -> None:
        """Reads the counters of all connections to other machines."""
        now_s = time.monotonic()
        activities = {}
        for connection in tcp_sockets():
            with suppress(OSError, struct.error):  # closed meanwhile, or no connection
                local_address, local_port, *_ = connection.getsockname()
                peer_address, peer_port, *_ = connection.getpeername()
                if local_address == peer_address:
                    continue
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_NBYTES)
                key = (peer_address.removeprefix("::ffff:"), local_port, peer_port)
                activities[key] = _parse_activity(info, self._activities.get(key), now_s)
        self._activities = activities


def _parse_activity(info: bytes, previous: _Activity | None, now_s: float) -> _Activity:
    """Parses a connection's tcp_info; the times of ``previous`` advance only if their counters did."""

    def read_field(offset: int) -> int:
        return int(struct.unpack_from("I", info, offset)[0])

    packets = read_field(_SEGS_IN)
    progress = read_field(_BYTES_ACKED) + read_field(_DATA_SEGS_IN)
    if previous is None:
        last_progress_s = now_s - read_field(_LAST_DATA_RECV) / 1000.0
        last_ack_s = now_s - read_field(_LAST_ACK_RECV) / 1000.0
        last_packet_s = max(last_progress_s, last_ack_s)
    else:
        last_packet_s = previous.last_packet_s if packets == previous.packets else now_s
        last_progress_s = previous.last_progress_s if progress == previous.progress else now_s
    return _Activity(packets, last_packet_s, progress, last_progress_s)


def find_local_address(store: Store) -> str:
    """Returns the address by which this machine reaches ``store``, and others can reach it; "" for none."""
    return address_towards(store.host, store.port) if isinstance(store, TCPStore) else ""
