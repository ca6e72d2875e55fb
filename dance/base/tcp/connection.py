"""TCP connections that others own, such as gloo's: their counters and their congestion control."""

from __future__ import annotations

import ctypes
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

Address = tuple[str, int]

_LIBC = ctypes.PyDLL(None)  # keeps the GIL, so that all connections are read at nearly the same time
_SO_COOKIE = 57  # a number that no other socket ever has
_COOKIE_NBYTES = 8
_ALGORITHM_NAME_NBYTES = 16
_INFO_NBYTES = 224  # of struct tcp_info in Linux 4.19
_OLDEST_INFO_NBYTES = 104  # in Linux 2.6
_ESTABLISHED = 1
_QUEUE_FACTOR = 1.25  # a round trip of this multiple of the least one shows a queue
_CA_OPEN = 0
_NO_THRESHOLD = 0x7FFFFFFF
_UNMEASURED = 0xFFFFFFFF
_PROBE_S = 3
_PROBES = 127  # the most that Linux allows: heartbeats decide whether a node is lost


@dataclass(frozen=True, kw_only=True)
class Counters:
    """The sending side of a connection, from TCP_INFO in tcp(7). Totals count from its start.

    Attributes:
        min_round_trip_s: The least round trip of the last minutes, or else the smoothed one.
        round_trip_s: The smoothed round trip, which includes queues.
        delivered_bytes: Total that the peer has acknowledged, also out of order.
        unsent_bytes: What waits to be sent now.
        sent_bytes: Total, with retransmissions.
        lost_bytes: Total of the retransmissions, without those that were needless.
        busy_s: Total time with unacknowledged data.
        uses_bbr: Whether the congestion control is BBR.
        is_starting: Whether it has not found the link full yet, and repairs no loss.
        pacing_s: The time over which the kernel would spread a full congestion window.
        unacked_bytes: What is on its way now.
        peer_limited_s: Total time in which the peer's receive buffer held data back.
    """

    min_round_trip_s: float
    round_trip_s: float
    delivered_bytes: int
    unsent_bytes: int
    sent_bytes: int
    lost_bytes: float
    busy_s: float
    uses_bbr: bool
    is_starting: bool
    pacing_s: float
    unacked_bytes: int = 0
    peer_limited_s: float = 0.0

    @property
    def has_queue(self) -> bool:
        return self.round_trip_s > _QUEUE_FACTOR * self.min_round_trip_s


@dataclass(frozen=True)
class Connection:
    """Refers to a connection without keeping it open. The cookie shows if its descriptor was reused."""

    fd: int
    cookie: bytes
    local: Address
    peer: Address

    @classmethod
    def from_socket(cls, fd: int, sock: socket.socket) -> Connection:
        """Returns the connection of ``sock``, which its owner has as ``fd``. OSError if it has none."""
        cookie = _identify_socket(sock.fileno())
        local_host, local_port, *_ = sock.getsockname()
        peer_host, peer_port, *_ = sock.getpeername()
        return cls(
            fd, cookie, normalize_address(local_host, local_port), normalize_address(peer_host, peer_port)
        )

    def is_remote(self) -> bool:
        """Returns whether the peer is another machine."""
        local_host, _ = self.local
        peer_host, _ = self.peer
        return peer_host != local_host and not is_loopback(peer_host)

    def read(self) -> Counters | None:
        """Returns the counters; None if the connection has ended, or the kernel does not have them."""
        info = _get_option(self.fd, socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_NBYTES)
        algorithm = self.get_congestion_control()
        return parse_counters(info, algorithm) if self._is_open() else None

    def get_congestion_control(self) -> bytes:
        name = _get_option(self.fd, socket.IPPROTO_TCP, socket.TCP_CONGESTION, _ALGORITHM_NAME_NBYTES)
        return name.partition(b"\0")[0]

    def set_congestion_control(self, algorithm: bytes) -> bool:
        """Sets the congestion control; returns whether the kernel allows that."""
        if not self._is_open():
            return False
        return not _LIBC.setsockopt(
            self.fd, socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm, len(algorithm)
        )

    def _is_open(self) -> bool:
        return _identify_socket(self.fd) == self.cookie


def parse_counters(info: bytes, algorithm: bytes) -> Counters | None:
    """Returns the counters in a struct tcp_info; None unless it is that of an established connection.

    Linux before 4.19 has a shorter struct, and gVisor leaves most fields zero.
    """
    if len(info) < _OLDEST_INFO_NBYTES:
        return None
    info = info.ljust(_INFO_NBYTES, b"\0")
    # The names and the offsets are those of linux/tcp.h.
    state, ca_state = struct.unpack_from("2B", info, 0)
    if state != _ESTABLISHED:
        return None
    mss, _, unacked, sacked = struct.unpack_from("4I", info, 16)
    rtt_us, _, ssthresh, cwnd = struct.unpack_from("4I", info, 68)
    (total_retrans,) = struct.unpack_from("I", info, 100)
    pacing_rate, _, bytes_acked = struct.unpack_from("3Q", info, 104)
    notsent_bytes, min_rtt_us = struct.unpack_from("2I", info, 144)
    busy_us, rwnd_limited_us = struct.unpack_from("2Q", info, 168)
    bytes_sent, bytes_retrans, dsack_dups = struct.unpack_from("2QI", info, 200)
    if not bytes_sent:
        bytes_retrans = total_retrans * mss
        bytes_sent = bytes_acked + bytes_retrans
    return Counters(
        min_round_trip_s=0.0 if min_rtt_us == _UNMEASURED else 1e-6 * (min_rtt_us or rtt_us),
        round_trip_s=1e-6 * rtt_us,
        delivered_bytes=bytes_acked + sacked * mss,
        unsent_bytes=notsent_bytes,
        sent_bytes=bytes_sent,
        lost_bytes=bytes_retrans * max(0.0, 1.0 - dsack_dups / max(1, total_retrans)),
        busy_s=1e-6 * busy_us,
        uses_bbr=algorithm.startswith(b"bbr"),
        is_starting=ssthresh == _NO_THRESHOLD and ca_state == _CA_OPEN,
        pacing_s=cwnd * mss / max(1, pacing_rate),
        unacked_bytes=unacked * mss,
        peer_limited_s=1e-6 * rwnd_limited_us,
    )


def _identify_socket(fd: int) -> bytes:
    """Returns the cookie of a socket, or its inode where the kernel has none; no bytes if it is closed."""
    cookie = _get_option(fd, socket.SOL_SOCKET, _SO_COOKIE, _COOKIE_NBYTES)
    if cookie:
        return cookie
    try:
        status = os.fstat(fd)
    except OSError:
        return b""
    return f"{status.st_dev}:{status.st_ino}".encode()


def _get_option(fd: int, level: int, name: int, nbytes: int) -> bytes:
    """Returns at most ``nbytes`` of a socket option; no bytes if the call fails."""
    value = ctypes.create_string_buffer(nbytes)
    length = ctypes.c_uint32(nbytes)
    if _LIBC.getsockopt(fd, level, name, value, ctypes.byref(length)):
        return b""
    return value.raw[: length.value]


def remote_connections() -> list[Connection]:
    """Returns the connections of this process to other machines."""
    return [connection for connection in tcp_connections() if connection.is_remote()]


def tcp_connections() -> list[Connection]:
    """Returns all connections of this process."""
    connections = []
    for fd, sock in _duplicate_tcp_sockets():
        with suppress(OSError):  # a listener, or closed meanwhile
            connections.append(Connection.from_socket(fd, sock))
    return connections


def tcp_sockets() -> Iterator[socket.socket]:
    """Yields a duplicate of each TCP socket of this process, also of those that C++ has opened.

    It yields none where the system does not list them, as on macOS.
    """
    for _, sock in _duplicate_tcp_sockets():
        yield sock


def _duplicate_tcp_sockets() -> Iterator[tuple[int, socket.socket]]:
    """Yields the descriptor of each TCP socket, and a duplicate that is open until the next is taken."""
    try:
        names = os.listdir("/proc/self/fd")
    except OSError:
        return
    for name in names:
        try:
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            duplicate = os.dup(int(name))
        except OSError:  # closed meanwhile
            continue
        try:
            # With this flag Python leaves the blocking mode alone, whatever its default timeout is.
            sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=duplicate)
        except OSError:  # its number belongs to a file by now
            os.close(duplicate)
            continue
        with sock:
            if sock.getsockopt(socket.SOL_SOCKET, socket.SO_PROTOCOL) == socket.IPPROTO_TCP:
                yield int(name), sock


def turn_on_keepalive(sock: socket.socket) -> None:
    """Keeps an idle connection alive, which firewalls would drop."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def normalize_address(host: str, port: int) -> Address:
    """Returns the address without the notation of IPv6 for scopes and for IPv4."""
    return host.removeprefix("::ffff:").partition("%")[0], port


def is_loopback(host: str) -> bool:
    return ipaddress.ip_address(host.removeprefix("::ffff:")).is_loopback
