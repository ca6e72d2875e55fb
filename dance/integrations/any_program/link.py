"""Measures the rate of the link between two ranks, by a few messages that the receiver acknowledges.

`dance.distributed.probe` needs all ranks of a group, but the stages of a pipeline only ever meet in pairs.
The fastest message counts, so a busy machine does not make a link seem slow.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

import torch
import torch.distributed as dist

from dance.distributed.group import group_and_state
from dance.errors import PeerError

FAST_MBPS = 3000.0  # from here on `lossless` takes longer than the bytes that it saves
_NBYTES = 1 << 20
_TRIES = 8
_PATIENCE_S = 0.15  # no third or later try begins after so long, ...
_SLOW_S = 1.0  # ... and no second one after this
_TAG = (1 << 30) + (1 << 21) - 4  # four tags, just below those of dance's collectives


class Probe:
    """This rank's end of a measurement: one rank calls `measure`, and its ``peer`` calls `answer`.

    A probe ``in_ring`` has tags of its own, because one of a pair may still be running.
    """

    def __init__(self, group: dist.ProcessGroup, peer: int, *, in_ring: bool = False) -> None:
        self._tag = _TAG + 2 * in_ring
        self._group, self._peer = group, peer  # the group must outlive a probe in the background
        self._wire = group_and_state(group)[1].wire

    def measure(self) -> float:
        """Returns the rate to the peer in Mbit/s."""
        message = torch.ones(_NBYTES, dtype=torch.uint8, device="cpu")
        self._round_trip_s(message[:1])  # waits for the peer
        empty_s, full_s, rate_mbps = [], [], 0.0
        for _ in range(_TRIES):
            empty_s.append(self._round_trip_s(message[:1]))
            full_s.append(self._round_trip_s(message))
            rate_mbps = 8e-6 * _NBYTES / max(min(full_s) - min(empty_s), min(full_s) / 8)
            is_sure = len(full_s) > 1 and (rate_mbps >= FAST_MBPS or sum(full_s) > _PATIENCE_S)
            if is_sure or full_s[0] > _SLOW_S:
                break
        self._round_trip_s(message[:1].zero_())  # the last message
        return rate_mbps

    def answer(self) -> None:
        """Acknowledges the peer's messages until one begins with 0."""
        room = torch.ones(_NBYTES, dtype=torch.uint8, device="cpu")
        while room[0]:
            self._transfer("recv", room, self._tag)
            self._transfer("send", room[:1], self._tag + 1)

    def _round_trip_s(self, message: torch.Tensor) -> float:
        start_s = time.monotonic()
        self._transfer("send", message, self._tag)
        self._transfer("recv", torch.empty_like(message[:1]), self._tag + 1)
        return time.monotonic() - start_s

    def _transfer(self, what: str, buffer: torch.Tensor, tag: int) -> None:
        wire, deadline_s = self._wire, time.monotonic() + self._wire.timeout_s
        wire.wait(
            wire.post(what, buffer, self._peer, tag), deadline_s, "compress_all", "probe of", self._peer
        )


def in_background(task: Callable[[], object]) -> threading.Thread:
    """Starts one end of a probe. A lost peer ends it silently, since the program's own call reports that."""

    def run() -> None:
        with suppress(PeerError):
            task()

    thread = threading.Thread(target=run, name="dance-probe")
    thread.start()
    return thread
