"""`Traffic`: the statistics of one kind of traffic; `Counter`, which keeps them; why calls are left alone."""

from __future__ import annotations

import threading
from dataclasses import asdict, dataclass
from enum import Enum

from dance.distributed import CallStats
from dance.integrations.any_program.rules import KINDS

_MEGABITS_PER_BYTE = 8e-6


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


class Reason(Enum):
    """Why a call is not compressed. The value continues "3 calls ..." in the summary."""

    SMALL = "under 64 KiB"
    DTYPE = "without dense float32, float16 or bfloat16 tensors"
    OPERATION = "with another operation than SUM or AVG"
    OLD_TORCH = "whose operation this torch hides (upgrade torch)"
    ROOTED = "of reduce, gather or scatter"
    ARGUMENTS = "with tensors of unequal size, dtype or layout"
    ONE_RANK = "in a group of one rank"
    BACKEND = "on an unsupported device or backend"
    RULE = "under the rule none"
    FAST_LINK = "on a link too fast for lossless compression to pay (--always or always=True forces it)"
    SAME_MACHINE = "within one machine"
    WIDE_BROADCAST = "of broadcast among more than three ranks"
    INCOMPRESSIBLE = "whose data did not shrink"
    SENDER = "that the sender did not compress"
    NO_KERNELS = "on GPUs without dance's CUDA kernels (see `dance info`)"
    SMALL_FOR_NCCL = "under 4 MiB over NCCL (--always or always=True forces lossless compression)"
    NCCL_MESSAGE = "of send or receive over NCCL, which only a lossy rule for pairs compresses"
    NCCL_BATCH = "in a batch of NCCL"
    CUDA_GRAPH = "captured in a CUDA graph"


class Counter:
    """Adds up calls by kind, also in ``outer``, the counter of the enclosing rules; thread-safe."""

    def __init__(self, outer: Counter | None) -> None:
        self._outer = outer
        self._lock = threading.Lock()
        self._counts = {kind: asdict(Traffic()) for kind in KINDS}
        self._calls_by_reason: dict[Reason, int] = {}
        # Of the calls that have timed their messages:
        self._received_nbytes = 0
        self._wire_s = 0.0

    def traffic(self) -> dict[str, Traffic]:
        """Returns a copy of the totals, by kind."""
        with self._lock:
            return {kind: Traffic(**counts) for kind, counts in self._counts.items()}

    def calls_by_reason(self) -> dict[Reason, int]:
        """Returns how many calls were left to torch, for each reason."""
        with self._lock:
            return dict(self._calls_by_reason)

    def arrival_mbps(self) -> float | None:
        """Returns the rate at which compressed collectives have arrived, if any were timed."""
        if not self._wire_s:
            return None
        return _MEGABITS_PER_BYTE * self._received_nbytes / self._wire_s

    def add_reason(self, reason: Reason) -> None:
        """Counts a call that is left alone, but not its bytes."""
        with self._lock:
            self._calls_by_reason[reason] = self._calls_by_reason.get(reason, 0) + 1
        if self._outer is not None:
            self._outer.add_reason(reason)

    def add_uncompressed(self, kind: str, raw_bytes: int, reason: Reason) -> None:
        """Counts a large call that is left to torch, with its bytes and its ``reason``."""
        self.add(kind, raw_bytes, raw_bytes, compressed=False)
        self.add_reason(reason)

    def add(self, kind: str, raw_bytes: int, bytes_sent: int, *, compressed: bool = True) -> None:
        """Counts one call of this ``kind`` and its bytes."""
        with self._lock:
            counts = self._counts[kind]
            counts["calls"] += 1
            if compressed:
                counts["compressed"] += 1
            counts["bytes_sent"] += bytes_sent
            counts["raw_bytes"] += raw_bytes
        if self._outer is not None:
            self._outer.add(kind, raw_bytes, bytes_sent, compressed=compressed)

    def add_call(self, kind: str, raw_bytes: int, stats: CallStats) -> None:
        """Counts a collective that dance has run, from its ``stats``, and records the rate of arrival."""
        if stats.algorithm == "direct":  # the policy has chosen torch's own collective
            self.add_uncompressed(kind, raw_bytes, Reason.FAST_LINK)
        else:
            self.add(kind, raw_bytes, stats.bytes_sent)
        if stats.wire_s:
            self.add_arrival(stats.bytes_received, stats.wire_s)

    def add_arrival(self, nbytes: int, wire_s: float) -> None:
        """Records that ``nbytes`` have taken ``wire_s`` to arrive."""
        with self._lock:
            self._received_nbytes += nbytes
            self._wire_s += wire_s
        if self._outer is not None:
            self._outer.add_arrival(nbytes, wire_s)
