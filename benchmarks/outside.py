"""What the kernel says of this process (Linux): bytes sent over TCP, and resident memory."""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import struct
from pathlib import Path

_INFO_NBYTES, _BYTES_SENT = 216, 200  # in struct tcp_info: tcpi_bytes_sent, followed by tcpi_bytes_retrans


def tcp_bytes() -> int:
    """Returns the bytes that the open TCP sockets have sent, without retransmissions and TCP's headers."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile, or not TCP
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
            with socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as each:
                info = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_NBYTES)
            sent, repeated = struct.unpack_from("QQ", info, _BYTES_SENT)
            total += sent - repeated
    return total


def peak_nbytes() -> int:
    """Returns the largest resident memory since the process began."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM"))
