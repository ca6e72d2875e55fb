"""A switch that delays and loses frames, as many kernels have no netem.

    python -m benchmarks.testbed.switch PROFILE_AS_JSON PORT...

Runs in the namespace of the ports, in place of the bridge, until its standard input closes. Port i leads to
the node whose hardware address ends in i. Frames are read and written together with the kernel's notes on
segmentation and checksums (PACKET_VNET_HDR in packet(7)), so that a frame is a TCP segment of up to 64 KB.
"""

from __future__ import annotations

import contextlib
import errno
import json
import math
import os
import random
import socket
import sys
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from select import select

from benchmarks.testbed.profiles import Profile

_SOL_PACKET, _PACKET_VNET_HDR, _PACKET_IGNORE_OUTGOING = 263, 15, 23
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_ETH_P_ALL = 3
_VNET_HEADER_NBYTES = 10
_FRAME_NBYTES = 1 << 17
_BUFFER_NBYTES = 32 << 20  # a quarter of a second at 1 Gbit/s
_BROADCAST = 0xFF
_ETHER_TYPE = slice(_VNET_HEADER_NBYTES + 12, _VNET_HEADER_NBYTES + 14)
_ARP = b"\x08\x06"  # is never lost, since it does not cross a wide-area link
_TICKS = 200  # per round trip: waking for every frame would take most of a core


class Line:
    """The frames that one node has sent, until they are due."""

    def __init__(self, profile: Profile, rng: random.Random) -> None:
        self._profile = profile
        self._rng = rng
        self._frames: deque[tuple[float, bytes]] = deque()
        self._last_frame_s = -math.inf
        self._is_out = False

    @property
    def due_s(self) -> float:
        return self._frames[0][0] if self._frames else math.inf

    def put(self, frame: bytes, now_s: float) -> None:
        profile = self._profile
        if profile.loss and frame[_ETHER_TYPE] != _ARP and self._loses(now_s):
            return
        delay_s = profile.round_trip_s / 2 + profile.jitter_s * self._rng.random()
        self._frames.append((now_s + delay_s, frame))

    def take_due(self, now_s: float) -> Iterator[bytes]:
        while self.due_s <= now_s:
            yield self._frames.popleft()[1]

    def _loses(self, now_s: float) -> bool:
        """Draws from Gilbert's model of two states, in continuous time."""
        loss = self._profile.loss
        memory = 0.0
        if self._profile.burst_s:
            memory = math.exp((self._last_frame_s - now_s) / (self._profile.burst_s * (1.0 - loss)))
        self._is_out = self._rng.random() < loss + memory * (self._is_out - loss)
        self._last_frame_s = now_s
        return self._is_out


def main(profile: Profile, ports: list[str]) -> None:
    with contextlib.suppress(OSError):  # where Linux schedules sessions as groups, `nice` alone has no effect
        Path("/proc/self/autogroup").write_text(str(os.nice(0)))
    sockets = [_open(port) for port in ports]
    lines = {source: Line(profile, random.Random()) for source in sockets}
    print("switching", flush=True)
    while True:
        wait_s = min(line.due_s for line in lines.values()) - time.monotonic()
        readable = select([sys.stdin, *sockets], [], [], min(max(wait_s, 0.0), 1.0))[0]
        if sys.stdin in readable:
            return
        now_s = time.monotonic()
        for source in readable:
            for frame in _frames(source):
                lines[source].put(frame, time.monotonic())
        for source, line in lines.items():
            for frame in line.take_due(time.monotonic()):
                node = frame[_VNET_HEADER_NBYTES + 5]  # the end of the destination's address
                for target in sockets if node == _BROADCAST else sockets[node : node + 1]:
                    if target is not source:
                        _send(target, frame)
        time.sleep(max(0.0, now_s + profile.round_trip_s / _TICKS - time.monotonic()))


def _send(target: socket.socket, frame: bytes) -> None:
    try:
        target.send(frame)
    except OSError as error:  # the port's queue is full, or its cable is pulled: a switch drops the frame
        if error.errno not in (errno.ENOBUFS, errno.EAGAIN, errno.ENETDOWN):
            raise


def _open(port: str) -> socket.socket:
    raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    raw.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    raw.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    for option in (_SO_SNDBUFFORCE, _SO_RCVBUFFORCE):
        raw.setsockopt(socket.SOL_SOCKET, option, _BUFFER_NBYTES)
    raw.setblocking(False)
    raw.bind((port, _ETH_P_ALL))
    return raw


def _frames(raw: socket.socket) -> Iterator[bytes]:
    try:
        while True:
            yield raw.recv(_FRAME_NBYTES)
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.ENETDOWN):
            raise


if __name__ == "__main__":
    main(Profile(**json.loads(sys.argv[1])), sys.argv[2:])
