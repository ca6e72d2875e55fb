"""`Traffic`: the statistics of one kind of traffic, and `Counter`, which keeps them."""

from __future__ import annotations

import threading
from dataclasses import asdict, dataclass

from dance.distributed import CallStats
from dance.integrations.any_program.rules import KINDS


@dataclass(frozen=True, kw_only=True)
class Traffic:
    """What this rank has sent of one kind, in calls with floating-point tensors of at least 64 KiB.

    Args:
        calls: All such calls, receives included.
        compressed: Those of them that were compressed.
        bytes_sent: Bytes, with dance's headers.
        raw_bytes: Bytes that torch would have sent.
    """

    calls: int = 0
    compressed: int = 0
    bytes_sent: int = 0
    raw_bytes: int = 0


class Counter:
    """Adds up calls by kind, also in ``outer``, the counter of the enclosing rules; thread-safe."""

    def __init__(self, outer: Counter | None) -> None:
        self._outer, self._lock = outer, threading.Lock()
        self._counts = {kind: asdict(Traffic()) for kind in KINDS}
        self.received_nbytes, self.wire_s = 0, 0.0  # of the calls that have timed their messages

    def traffic(self) -> dict[str, Traffic]:
        with self._lock:
            return {kind: Traffic(**counts) for kind, counts in self._counts.items()}

    def add(self, kind: str, raw_bytes: int, bytes_sent: int | None = None) -> None:
        """Counts a call; without ``bytes_sent`` one that was not compressed."""
        with self._lock:
            counts = self._counts[kind]
            counts["calls"] += 1
            counts["compressed"] += bytes_sent is not None
            counts["bytes_sent"] += raw_bytes if bytes_sent is None else bytes_sent
            counts["raw_bytes"] += raw_bytes
        if self._outer is not None:
            self._outer.add(kind, raw_bytes, bytes_sent)

    def add_call(self, kind: str, raw_bytes: int, stats: CallStats) -> None:
        """Counts a call of the executor."""
        self.add(kind, raw_bytes, None if stats.algorithm == "direct" else stats.bytes_sent)
        if stats.wire_s:
            with self._lock:
                self.received_nbytes += stats.bytes_received
                self.wire_s += stats.wire_s
