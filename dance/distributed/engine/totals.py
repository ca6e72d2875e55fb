"""The running totals of a group's calls, which `dance.distributed.stats` reports."""

from __future__ import annotations

import threading
from collections import Counter, deque
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from dance.distributed.engine.call_stats import CallStats

_BATCH_SIZE = 32  # calls are added up in batches, which is several times faster than one by one


@dataclass
class _Sums:
    """Counts of calls, and sums of the `CallStats` fields of the same names."""

    calls: int = 0
    compressed: int = 0
    direct: int = 0
    failed: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    raw_bytes: int = 0
    nonfinite: int = 0
    seconds: float = 0.0
    encode_s: float = 0.0
    decode_s: float = 0.0
    check_s: float = 0.0
    wire_s: float = 0.0
    agreements: int = 0


class Totals:
    """Sums of the statistics of many calls; thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sums = _Sums()
        self._by_reason: Counter[str] = Counter()
        self._by_codec: Counter[str] = Counter()
        self._by_collective: Counter[str] = Counter()
        # Calls whose bytes, and calls whose measurements, are still to be added.
        self._ended_calls: deque[CallStats] = deque()
        self._measured_calls: deque[CallStats] = deque()

    def add(self, call: CallStats, *, failed: bool) -> None:
        """Adds a call that has ended. If a GPU still works on it, its measurements are added later."""
        self._ended_calls.append(call)
        if call.enqueued is None:  # no work is pending on a GPU
            self._measured_calls.append(call)
        else:
            call.then(partial(self._measured_calls.append, call))
        if failed:
            with self._lock:
                self._sums.failed += 1
        if len(self._ended_calls) >= _BATCH_SIZE:
            self._add_up()

    def count_agreement(self) -> None:
        """Counts one all-reduce of the measurements of a policy."""
        with self._lock:
            self._sums.agreements += 1

    def read(self) -> dict[str, Any]:
        """Returns the totals under the names that `dance.distributed.stats` lists."""
        self._add_up()
        with self._lock:
            return {
                **asdict(self._sums),
                "under_min_bytes": self._by_reason["under min_bytes"],
                "by_reason": dict(self._by_reason),
                "by_codec": dict(self._by_codec),
                "by_collective": dict(self._by_collective),
            }

    def _add_up(self) -> None:
        with self._lock:
            while self._ended_calls:
                self._count_call(self._ended_calls.popleft())
            while self._measured_calls:
                self._add_measurements(self._measured_calls.popleft())

    def _count_call(self, call: CallStats) -> None:
        sums = self._sums
        sums.calls += 1
        if call.algorithm == "direct":  # torch's own uncompressed collective
            sums.direct += 1
        else:
            sums.compressed += 1
        sums.bytes_sent += call.bytes_sent
        sums.bytes_received += call.bytes_received
        sums.raw_bytes += call.raw_bytes
        self._by_collective[call.collective] += 1
        if call.codec:
            self._by_codec[call.codec] += 1
        if call.reason:
            self._by_reason[call.reason] += 1

    def _add_measurements(self, call: CallStats) -> None:
        sums = self._sums
        if call.nonfinite:
            sums.nonfinite += 1
        sums.seconds += call.seconds
        sums.encode_s += call.encode_s
        sums.decode_s += call.decode_s
        sums.check_s += call.check_s
        if call.wire_s is not None:
            sums.wire_s += call.wire_s
