"""The test bed of `dance bench`: its arrays, and the calls that it times on them."""

from __future__ import annotations

from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

import dance
from dance.bench.config import STEP, SUMS, Case
from dance.bench.roofline import REDUCED, Machine, TimedCall, element_nbytes
from dance.codecs.sparse import SPARSE

if TYPE_CHECKING:
    from dance.bench.low_rank import LowRankStep

_SECTOR_NBYTES = 32  # the least that a GPU reads from its memory


class Bed:
    """The arrays of one size, allocated and touched once, and the calls of every case on them.

    Attributes:
        x: The input: Gaussian values, or ``data``, cut or repeated.
        state: The residual or reference that `encode_feedback` and `encode_difference` update.
        other: A second array, from which `state` is restored.
        target: The output of decoding, sums and `mix`.
    """

    def __init__(
        self,
        machine: Machine,
        numel: int,
        dtype: str = "float32",
        seed: int = 0,
        *,
        data: NDArray[np.float32] | None = None,
    ) -> None:
        if data is None:
            values = np.random.default_rng(seed).standard_normal(numel, dtype=np.float32)
            other = np.random.default_rng(seed + 1).standard_normal(numel, dtype=np.float32)
        else:
            values = np.resize(data, numel)
            other = values * np.float32(0.5)  # sums and differences keep the distribution of the data
        self.machine = machine
        self.numel = numel
        self.dtype = dtype
        self.input_nbytes = numel * element_nbytes(dtype)
        self.x = machine.array(values, dtype)
        self.other = machine.array(other)
        self.state = machine.array(other)
        self.target = machine.array(other, dtype)
        self.arrays_nbytes = 2 * self.input_nbytes + 2 * other.nbytes
        self._packets_by_codec: dict[str, list[Any]] = {}
        self._low_rank_steps: dict[str, LowRankStep] = {}
        self._buffers: dict[tuple[int, int], Any] = {}

    def twin(self, *, own_arrays: bool) -> Bed:
        """Returns a bed on a GPU with the same values, its own packets, and its own or the same arrays."""
        twin = copy(self)
        twin._packets_by_codec = {}
        twin._low_rank_steps = {}
        twin._buffers = {}
        if own_arrays:
            twin.x = self.x.clone()
            twin.other = self.other.clone()
            twin.state = self.state.clone()
            twin.target = self.target.clone()
        return twin

    def touched_nbytes(self, case: Case) -> int:
        """Returns a lower estimate of the memory that one call of the case touches."""
        if case.operation != "decode_add":
            return self.input_nbytes
        (packet,) = self.packets(case.codec, 1)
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

    def read(self) -> TimedCall:
        """Returns a call that only reads the input, as ``x.sum()`` does."""
        return TimedCall(call=self.machine.bare_pass([self.x], self.target[:0], update=False))

    def bare_pass(self, case: Case) -> tuple[TimedCall, int]:
        """Returns a pass over the arrays of the case that computes nothing, and the bytes that it moves."""
        inputs, outputs = self._list_arrays(case)
        update = case.operation not in ("encode", "decode", *SUMS)
        calls = [self.machine.bare_pass(inputs, outputs[0], update=update)]
        calls += [self.machine.bare_pass([], array, update=False) for array in outputs[1:]]
        moved_nbytes = sum(array.nbytes for array in (*inputs, *outputs))
        if update:
            moved_nbytes += outputs[0].nbytes
        before = self.reset if outputs[0] is self.state else None
        return TimedCall(call=lambda: [call() for call in calls], before=before), moved_nbytes

    def _list_arrays(self, case: Case) -> tuple[list[Any], list[Any]]:
        """Returns arrays as large as those that the case only reads, and as those that it writes."""
        if case.operation == "mix":
            return [self.x, self._get_buffer(self.input_nbytes)], [self.target]
        if case.operation == STEP:
            return [self.x], [self.state, self.target]
        packet_nbytes = self.packet_nbytes(case)
        if case.operation in SUMS:
            peer_packets = [self._get_buffer(packet_nbytes, peer) for peer in range(1, REDUCED)]
            total = self._get_buffer(packet_nbytes) if case.operation == "reduce" else self.target
            return [self.x, *peer_packets], [total]
        packet = self._get_buffer(packet_nbytes)
        if case.operation.startswith("decode"):
            return [packet], [self.target]
        if case.operation == "encode":
            return [self.x], [packet]
        return [self.x], [self.state, packet]

    def _get_buffer(self, num_bytes: int, number: int = 0) -> Any:
        """Returns a cached array of this size; `number` tells several of one size apart."""
        if (num_bytes, number) not in self._buffers:
            self._buffers[num_bytes, number] = self.machine.zeros(num_bytes // 4)
        return self._buffers[num_bytes, number]

    def work(self, case: Case) -> TimedCall:
        """Returns the case's operation, which has run once and uses the same memory in every call."""
        if case.operation == "mix":
            work = self._prepare_mix()
        elif case.operation == STEP:
            step = self._get_low_rank_step(case.codec)
            call = partial(step.run_with_threads, dance.info()["threads"])
            work = TimedCall(call=call, before=step.reset, pins_memory=True)
        elif case.operation in SUMS:
            work = self._prepare_sum(case)
        elif case.operation.startswith("decode"):
            work = self._prepare_decode(case)
        else:
            return self._prepare_encode(case)  # it runs once to make its packet
        work.call()
        return work

    def _prepare_mix(self) -> TimedCall:
        # All three are of the input's dtype; over thousands of calls without a reset x would grow.
        other = self.machine.array(self.machine.host(self.other), self.dtype)
        reset = self.machine.copy(other, self.target)
        return TimedCall(call=partial(dance.mix, self.target, other, self.x, 0.5), before=reset)

    def _prepare_encode(self, case: Case) -> TimedCall:
        state = () if case.operation == "encode" else (self.state,)
        function = getattr(dance, case.operation)
        # "raise" would have a second kernel on a GPU prepare its report.
        encode = partial(function, self.x, *state, dance.codec(case.codec), nonfinite="zero")
        packet = encode()
        return TimedCall(call=partial(encode, out=packet), before=self.reset if state else None)

    def _prepare_decode(self, case: Case) -> TimedCall:
        (packet,) = self.packets(case.codec, 1)
        add = case.operation == "decode_add"
        weight = 2.0**-20 if add else 1.0  # with weight 1 the sum would grow over thousands of calls
        return TimedCall(call=partial(dance.decode, packet, out=self.target, add=add, weight=weight))

    def _prepare_sum(self, case: Case) -> TimedCall:
        """Returns the sum that rank 1 of a collective computes: its own share is not compressed."""
        shares = self.packets(case.codec, REDUCED - 1)
        shares.insert(1, dance.encode(self.x, "none"))
        if case.operation == "reduce_scatter":
            return TimedCall(call=lambda: dance.reduce(shares, out=self.target))
        codec = dance.codec(case.codec)
        total = dance.reduce(shares, codec=codec, nonfinite="zero")
        return TimedCall(call=lambda: dance.reduce(shares, codec=codec, nonfinite="zero", out=total))

    def _get_low_rank_step(self, codec: str) -> LowRankStep:
        from dance.bench.low_rank import LowRankStep  # it needs torch

        if codec not in self._low_rank_steps:
            self._low_rank_steps[codec] = LowRankStep(codec, self.x)
        return self._low_rank_steps[codec]

    def packet_nbytes(self, case: Case) -> int:
        if case.operation == STEP:
            return self._get_low_rank_step(case.codec).packet_nbytes
        return int(self.packets(case.codec, 1)[0].nbytes)

    def packets(self, codec: str, count: int) -> list[Any]:
        """Returns packets of the input with different seeds."""
        packets = self._packets_by_codec.setdefault(codec, [])
        packets += [dance.encode(self.x, codec, seed=seed) for seed in range(len(packets), count)]
        return packets[:count]

    def relative_error(self, decoded: Any) -> float:
        """Returns ||decoded - x|| / ||x||."""
        x = self.machine.host(self.x).astype(np.float64)
        return float(np.linalg.norm(decoded - x) / max(np.linalg.norm(x), 1e-300))
