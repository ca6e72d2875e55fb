"""Mbit/s that a CUBIC download keeps while two ranks share its link.

The link has 50 Mbit/s and a round trip of 100 ms, and loses packets only when its queue is full. The ranks
either reduce 4 MB without a pause, or 1 MB every 3.5 s, which loads the link as local SGD loads
one of 100 Mbit/s. The download is measured for 30 s, after 10 s.
Beside plain gloo it keeps its fair share.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area import launch

_PORT = 5001
_SKIPPED_S = 10.0
_TIMED_S = 30.0
# Bytes of a call, the pause after it, and whether dance makes it.
LOADS = {
    "nothing": (4, 1.0, False),
    "dance, every 3.5 s": (1_000_000, 3.5, True),
    "plain gloo, every 3.5 s": (1_000_000, 3.5, False),
    "dance, without a pause": (4_000_000, 0.0, True),
    "plain gloo, without a pause": (4_000_000, 0.0, False),
}
# Milliseconds of the queue, and of the jitter.
_LINKS = {"queue of 10 ms": (10, 0), "20 ms, jitter of 5 ms": (20, 5), "50 ms": (50, 0), "200 ms": (200, 0)}


def _reduce_forever(nbytes: int, pause_s: float, with_dance: bool) -> None:
    values = torch.randn(nbytes if with_dance else nbytes // 4)
    reduce = partial(dd.all_reduce, op=dist.ReduceOp.AVG) if with_dance else dist.all_reduce
    with contextlib.suppress(RuntimeError):  # the other rank has ended
        while True:
            reduce(values)
            time.sleep(pause_s)


def _receive_mbps(download: socket.socket, seconds: float) -> float:
    nbytes = 0
    start_s = time.monotonic()
    while time.monotonic() < start_s + seconds:
        nbytes += len(download.recv(1 << 20))
        time.sleep(0.01)
    return 8e-6 * nbytes / (time.monotonic() - start_s)


def _compete(load: str, rank: int, bed: Testbed) -> float:
    server = socket.create_server((bed.address(rank), _PORT))
    dist.init_process_group("gloo")
    download = socket.create_connection((bed.address(0), _PORT)) if rank else server.accept()[0]
    threading.Thread(target=_reduce_forever, args=LOADS[load], daemon=True).start()
    with server, download:
        if rank:
            _receive_mbps(download, _SKIPPED_S)
            return _receive_mbps(download, _TIMED_S)
        with contextlib.suppress(ConnectionError):
            while True:
                download.sendall(bytes(1 << 20))
    return 0.0


def _row(load: str, link: str) -> dict[str, Any]:
    queue_ms, jitter_ms = _LINKS[link]
    # The queue is at the receiver: a sender's own queue would hold TCP back without losing packets.
    profile = Profile(
        up_mbps=500.0, down_mbps=50.0, round_trip_s=0.1, queue_s=queue_ms / 1e3, jitter_s=jitter_ms / 1e3
    )
    mbps = launch.run_nodes(partial(_compete, load), 2, profile)[1]
    return {"beside": load, "queue": link, "mbps": mbps}


def measure(run: int) -> list[dict[str, Any]]:
    rows = []
    for link in _LINKS:
        rows += launch.side_by_side([partial(_row, load, link) for load in LOADS])
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "beside", "queue", "mbps", ".1f")
