"""The arrays of `dance bench`, and the calls that it times on them."""

from __future__ import annotations

from copy import copy
from typing import Any

import numpy as np

import dance
from dance.cli.bench.config import Case
from dance.cli.roofline import REDUCED, Machine, TimedCall, element_nbytes
from dance.codecs import SPARSE

_SECTOR_NBYTES = 32  # the least that a GPU reads from its memory


class Bed:
    """The arrays of one size, allocated and touched once, and the calls of every case on them."""

    def __init__(self, machine: Machine, numel: int, dtype: str = "float32", seed: int = 0) -> None:
        values = np.random.default_rng(seed).standard_normal(numel, dtype=np.float32)
        other = np.random.default_rng(seed + 1).standard_normal(numel, dtype=np.float32)
        self.machine = machine
        self.numel = numel
        self.dtype = dtype
        self.input_nbytes = numel * element_nbytes(dtype)
        self.x = machine.array(values, dtype)
        self.other = machine.array(other)
        self.state = machine.array(other)
        self.target = machine.array(other, dtype)
        self.arrays_nbytes = 2 * self.input_nbytes + 2 * other.nbytes
        self._received: dict[str, list[Any]] = {}
        self._bytes: dict[tuple[int, int], Any] = {}

    def twin(self, *, own_arrays: bool) -> Bed:
        """Returns a bed on a GPU with the same values, its own packets, and its own or the same arrays."""
        twin = copy(self)
        twin._received, twin._bytes = {}, {}
        if own_arrays:
            arrays = self.x, self.other, self.state, self.target
            twin.x, twin.other, twin.state, twin.target = (each.clone() for each in arrays)
        return twin

    def touched_nbytes(self, case: Case) -> int:
        """Returns a lower estimate of the memory that one call of the case touches."""
        if case.operation not in ("reduce", "decode_add"):
            return self.input_nbytes
        (packet,) = self.packets(case.codec, 1)
        if case.operation == "reduce":
            return int(min(self.input_nbytes, (REDUCED + 1) * packet.nbytes))
        if not isinstance(packet.codec, SPARSE):
            return self.input_nbytes
        sectors = np.unique(packet.indices() * element_nbytes(self.dtype) // _SECTOR_NBYTES)
        return int(min(self.input_nbytes, packet.nbytes + _SECTOR_NBYTES * len(sectors)))

    def reset(self) -> None:
        """Restores the residual or reference, which every call changes."""
        self.machine.copy(self.other, self.state)()

    def memcpy(self) -> TimedCall:
        """Returns a call that copies the input."""
        return TimedCall(call=self.machine.copy(self.x, self.target))

    def bare_pass(self, case: Case) -> tuple[TimedCall, int]:
        """Returns a pass over the arrays of the case that computes nothing, and the bytes that it moves."""
        update = case.operation not in ("encode", "decode", "reduce")
        if case.operation == "mix":
            read, written = [self.x, self._buffer(self.input_nbytes)], [self.target]
        else:
            num_bytes = self.packets(case.codec, 1)[0].nbytes
            packet = self._buffer(num_bytes)
            if case.operation == "reduce":
                read, written = [self._buffer(num_bytes, 1 + i) for i in range(REDUCED)], [packet]
            elif case.operation.startswith("decode"):
                read, written = [packet], [self.target]
            else:
                read, written = [self.x], [*[self.state] * update, packet]
        calls = [self.machine.bare_pass(read, written[0], update=update)]
        calls += [self.machine.bare_pass([], array, update=False) for array in written[1:]]
        moved = sum(array.nbytes for array in (*read, *written)) + update * written[0].nbytes
        before = self.reset if written[0] is self.state else None
        return TimedCall(call=lambda: [call() for call in calls], before=before), moved

    def _buffer(self, num_bytes: int, number: int = 0) -> Any:
        if (num_bytes, number) not in self._bytes:
            self._bytes[num_bytes, number] = self.machine.zeros(num_bytes // 4)
        return self._bytes[num_bytes, number]

    def work(self, case: Case) -> TimedCall:
        """Returns the case's operation, which has run once and uses the same memory in every call."""
        if case.operation == "mix":
            # All three are of the input's dtype; over thousands of calls without a reset x would grow.
            other = self.machine.array(self.machine.host(self.other), self.dtype)
            work = TimedCall(
                call=lambda: dance.mix(self.target, other, self.x, 0.5),
                before=self.machine.copy(other, self.target),
            )
            work.call()
            return work
        codec = dance.codec(case.codec)
        if case.operation.startswith("encode"):
            state = () if case.operation == "encode" else (self.state,)
            function = getattr(dance, case.operation)
            # "raise" would have a second kernel on a GPU prepare its report.
            packet = function(self.x, *state, codec, nonfinite="zero")
            before = self.reset if state else None
            return TimedCall(
                call=lambda: function(self.x, *state, codec, nonfinite="zero", out=packet), before=before
            )
        packets = self.packets(case.codec, REDUCED if case.operation == "reduce" else 1)
        if case.operation == "reduce":
            reduced = dance.reduce(packets, codec=codec, nonfinite="zero")
            return TimedCall(call=lambda: dance.reduce(packets, codec=codec, nonfinite="zero", out=reduced))
        add = case.operation == "decode_add"
        weight = 2.0**-20 if add else 1.0  # with weight 1 the sum would grow over thousands of calls
        work = TimedCall(call=lambda: dance.decode(packets[0], out=self.target, add=add, weight=weight))
        work.call()
        return work

    def packets(self, codec: str, count: int) -> list[Any]:
        """Returns packets of the input with different seeds."""
        known = self._received.setdefault(codec, [])
        known += [dance.encode(self.x, codec, seed=seed) for seed in range(len(known), count)]
        return known[:count]

    def relative_error(self, decoded: Any) -> float:
        """Returns ||decoded - x|| / ||x||."""
        x = self.machine.host(self.x).astype(np.float64)
        return float(np.linalg.norm(decoded - x) / max(np.linalg.norm(x), 1e-300))
