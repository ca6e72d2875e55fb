"""Counts the traffic of this process from outside, by the kernel's counters of its TCP sockets."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from dance.base.tcp.connection import tcp_sockets

_BYTES_RECEIVED = 128  # the offset of tcpi_bytes_received in Linux's tcp_info


def received() -> int:
    infos = [each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256) for each in tcp_sockets()]
    return sum(struct.unpack_from("Q", each, _BYTES_RECEIVED)[0] for each in infos)


def counted(body: Callable[[], Any]) -> tuple[Any, int]:
    """Returns the result of ``body``, which all ranks call, and the bytes that all of them received in it."""
    dist.barrier()
    before = received()
    dist.barrier()
    result = body()
    dist.barrier()
    dist.all_reduce(total := torch.tensor([received() - before]))
    return result, int(total)
