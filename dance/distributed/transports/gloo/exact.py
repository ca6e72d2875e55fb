"""`ExactReduction`: an uncompressed reduction for distant ranks, with the bytes and the bits of gloo's ring.

That ring takes 2 (N - 1) round trips. Here each rank sends every shard straight to its owner, which combines
the parts in the order of the ring and sends the result to all. That takes one and a half round trips. Two
ranks exchange their whole tensors, in one.

Phase 0 sends the parts and phase 1 the results. Each call has a tag for either, and the wire's threads
``reducer`` and ``collector`` wait for them.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist

from dance.distributed.engine.request import FLOATS
from dance.distributed.transports.gloo.wire import Wire
from dance.distributed.work import Work, capture_exception
from dance.errors import PeerError
from dance.plan import CHUNK_NUMEL

Combine = Callable[..., torch.Tensor]

_FIRST_TAG = 0x7100_0000  # above the tags of compressed calls
_CALLS = 1 << 20  # after so many calls the tags repeat
_SEGMENT_NBYTES = 1 << 20  # the most that gloo's ring sends at once
GLOO_DTYPES = FLOATS | {torch.float64, torch.uint8, torch.int8, torch.int32, torch.int64}
_COMBINE: tuple[tuple[object, Combine], ...] = (
    (dist.ReduceOp.SUM, torch.add),
    (dist.ReduceOp.MAX, torch.maximum),
    (dist.ReduceOp.MIN, torch.minimum),
    (dist.ReduceOp.PRODUCT, torch.mul),
)


def find_combine(op: object, dtype: torch.dtype) -> Combine | None:
    """Returns the function that applies ``op`` to two tensors; None if the reduction is left to gloo."""
    for known_op, combine in _COMBINE:
        if op == known_op and dtype in GLOO_DTYPES:
            return combine
    return None


def view_as_bytes(vector: torch.Tensor) -> torch.Tensor:
    """Returns the bytes of a contiguous vector, which may have any stride if it has one element."""
    return vector.detach().as_strided(vector.shape, (1,)).view(torch.uint8)


def _split_as_ring(values: torch.Tensor, world: int) -> list[torch.Tensor]:
    """Returns the shard that each rank owns in gloo's ring; the last ones may be empty."""
    segments_per_rank = max(2, math.ceil(values.nbytes / (_SEGMENT_NBYTES * world)))
    segment_numel = math.ceil(values.numel() / (segments_per_rank * world))
    shard_numel = segments_per_rank * segment_numel
    return [values[rank * shard_numel : (rank + 1) * shard_numel] for rank in range(world)]


class ExactReduction:
    """Reduces the vector ``x`` of all ranks into ``out``, and then completes ``work``.

    A shorter ``out`` receives this rank's part, as in a reduce-scatter. Each message may take ``timeout``.
    """

    def __init__(
        self, wire: Wire, x: torch.Tensor, out: torch.Tensor, combine: Combine, work: Work, timeout: timedelta
    ) -> None:
        self._timeout = timeout
        self._wire = wire
        self._out = out.detach()
        self._combine = combine
        self._work = work
        self._number = next(wire.exact_calls)
        self._tag = _FIRST_TAG + 2 * (self._number % _CALLS)
        # The values are reduced in place, but a reduce-scatter must leave its input unchanged.
        self._values = x.detach().to("cpu", copy=out.numel() < x.numel())
        self._is_sharded = wire.world > 2
        self._shards = _split_as_ring(self._values, wire.world) if self._is_sharded else [self._values] * 2
        self._parts = {peer: torch.empty_like(self._shards[wire.rank]) for peer in wire.peers}
        # For the phase of parts and that of results: gloo's works, each with its peer.
        self._transfers: list[list[tuple[dist.Work, int]]] = [[], []]
        self._error: BaseException | None = None

    def start(self, *, wait: bool) -> None:
        """Sends this rank's parts. Unless it is to ``wait``, threads do the rest, so that calls overlap."""
        self._attempt(self._send_parts)
        if wait:
            self._attempt(self._reduce_shard)
            self._finish()
        else:
            self._wire.reducer.submit(self._reduce_and_pass_on)

    def _reduce_and_pass_on(self) -> None:
        self._attempt(self._reduce_shard)
        self._wire.collector.submit(self._finish)

    def _finish(self) -> None:
        self._attempt(self._collect)
        if self._error is not None:
            self._wire.keep_forever(self._number, self._transfers)  # gloo may still use their memory
        if isinstance(self._error, PeerError):  # as torch's own collective reports it
            self._error = RuntimeError(str(self._error))
        self._work.finish(self._error)

    def _attempt(self, stage: Callable[[], None]) -> None:
        """Runs ``stage`` unless an earlier one has failed, and keeps its error for `_finish`."""
        if self._error is None:
            with torch.inference_mode():  # in which tensors of either mode may be changed
                self._error = capture_exception(stage)

    def _send_parts(self) -> None:
        # Receives come first: gloo tells the peer of each, and that notice must not queue behind data.
        for peer in self._wire.peers:
            self._post("recv", self._parts[peer], peer, phase=0)
            # The result can share memory with the part sent below: it cannot arrive before that has left.
            if self._is_sharded:
                self._post("recv", self._shards[peer], peer, phase=1)
            self._post("send", self._shards[peer], peer, phase=0)

    def _reduce_shard(self) -> None:
        self._wait(phase=0)
        shard = self._shards[self._wire.rank]
        self._combine_parts(shard)
        if self._is_sharded:
            for peer in self._wire.peers:
                self._post("send", shard, peer, phase=1)

    def _combine_parts(self, shard: torch.Tensor) -> None:
        rank = self._wire.rank
        world = self._wire.world
        total = self._parts[(rank - 1) % world]
        for distance in range(2, world):
            self._combine(self._parts[(rank - distance) % world], total, out=total)
        self._combine(shard, total, out=shard)

    def _collect(self) -> None:
        self._wait(phase=1)
        result = self._values
        if self._out.numel() < result.numel():
            result = result.view(self._wire.world, -1)[self._wire.rank]
        self._out.copy_(result)

    def _post(self, direction: str, tensor: torch.Tensor, peer: int, *, phase: int) -> None:
        if tensor.numel():
            transfer = self._wire.post(direction, view_as_bytes(tensor), peer, self._tag + phase)
            self._transfers[phase].append((transfer, peer))

    def _wait(self, *, phase: int) -> None:
        collective = self._work.stats().collective
        for transfer, peer in self._transfers[phase]:
            self._wire.wait_for_message(transfer, collective, "exchange with", peer, self._timeout)


class HalfMean(ExactReduction):
    """A mean of float16 that is added up in float32, also between near ranks.

    In gloo's ring the sum of large values would overflow, and tiny ones would vanish if divided first.
    """

    def _combine_parts(self, shard: torch.Tensor) -> None:
        for start in range(0, len(shard), CHUNK_NUMEL):
            chunk = slice(start, start + CHUNK_NUMEL)
            total = shard[chunk].float()
            for part in self._parts.values():
                total += part[chunk]
            shard[chunk] = total.div_(self._wire.world)
