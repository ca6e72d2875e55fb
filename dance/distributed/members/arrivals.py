"""TCP activity, which shows that a node is alive while its heartbeats queue behind its messages."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from dataclasses import dataclass

from dance.base.tcp.connection import tcp_sockets
from dance.distributed.members.interface import address_towards
from dance.distributed.torch_internals import Store, TCPStore

# Offsets in Linux's struct tcp_info: ms since the last data and the last acknowledgement arrived; bytes that
# the peer has acknowledged; packets received, and those of them with data.
_INFO_NBYTES, _LAST_DATA, _LAST_ACK, _TAKEN, _PACKETS, _DATA_PACKETS = 160, 52, 56, 120, 140, 152


@dataclass
class _Heard:
    packets: int
    packet_s: float  # when the last one arrived
    moved: int  # grows when data moves in either direction
    moved_s: float


class Arrivals:
    """Measures how long other machines have been silent on the TCP connections of this process.

    Retransmitted data counts, and so does data that they acknowledge: when a link slows down, TCP retransmits
    a lot, and waits long before it sends new data.
    """

    def __init__(self, store: Store) -> None:
        self._port = store.port if isinstance(store, TCPStore) else 0
        self._heard: dict[tuple[str, int, int], _Heard] = {}

    def without_data_s(self) -> dict[str, float]:
        """Returns the seconds since data last moved, by address. With a frozen process it soon stops.

        Connections with the store do not count: it answers for nodes that are lost, too.
        """
        self._look()
        now_s, found = time.monotonic(), dict[str, float]()
        for (address, *ports), heard in self._heard.items():
            if self._port not in ports:
                found[address] = min(found.get(address, now_s), now_s - heard.moved_s)
        return found

    def without_packet_s(self) -> float:
        """Returns the seconds since the last packet from any other machine."""
        self._look()
        return time.monotonic() - max((each.packet_s for each in self._heard.values()), default=0.0)

    def _look(self) -> None:
        now_s, found = time.monotonic(), dict[tuple[str, int, int], _Heard]()
        for connection in tcp_sockets():
            with suppress(OSError, struct.error):  # closed meanwhile, or no connection
                (own, own_port, *_), (other, port, *_) = connection.getsockname(), connection.getpeername()
                if own == other:
                    continue
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_NBYTES)
                key = other.removeprefix("::ffff:"), own_port, port
                found[key] = _heard(info, self._heard.get(key), now_s)
        self._heard = found


def _heard(info: bytes, before: _Heard | None, now_s: float) -> _Heard:
    """Parses a connection's tcp_info; the times of ``before`` advance only if their counters did."""
    fields = (_LAST_DATA, _LAST_ACK, _TAKEN, _PACKETS, _DATA_PACKETS)
    data_ms, ack_ms, taken, packets, data_packets = (struct.unpack_from("I", info, at)[0] for at in fields)
    moved = taken + data_packets
    if before is None:
        data_s, ack_s = now_s - data_ms / 1000.0, now_s - ack_ms / 1000.0
        return _Heard(packets, max(data_s, ack_s), moved, data_s)
    return _Heard(
        packets,
        before.packet_s if packets == before.packets else now_s,
        moved,
        before.moved_s if moved == before.moved else now_s,
    )


def own_address(store: Store) -> str:
    """Returns the address by which this machine reaches ``store``, and others can reach it; "" for none."""
    return address_towards(store.host, store.port) if isinstance(store, TCPStore) else ""
