"""`Sliced` bounds the memory of a transport that copies whole vectors, by giving it one slice at a time.

A transport that ``works_in_spans`` bounds its memory itself, and needs no slices.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from dance.codecs.sparse import SPARSE
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.request import Bundle, Request
from dance.distributed.engine.temporaries import concatenate, new_temporary
from dance.distributed.transports.transport import Transport, make_output
from dance.errors import NonFiniteError
from dance.plan import SHARD_ALIGN, Span

_Slice = tuple[EncodeBuffer, Span]

SLICE_NUMEL = 1 << 21
_ENQUEUED_SLICE_NUMEL = 7 << 20  # holds a bucket of DDP; a GPU's allocator reuses memory better than malloc


def should_slice(request: Request, bundles: Sequence[Bundle], transport: Transport) -> bool:
    """Returns whether the call is large, and slices would not change its meaning; the same at all ranks."""
    if transport.works_in_spans or request.feedback is not None or request.errors is not None:
        return False
    if request.collective in ("all_to_all", "neighbor_exchange"):
        return False
    if any(isinstance(bundle.codec, SPARSE) for bundle in bundles):  # they select from the whole vector
        return False
    return request.largest_numel() > _find_slice_numel(transport)


class Sliced(Transport):
    """Executes a call as several calls of ``inner``, on one slice each.

    With ``is_read_only`` no result is stored in the input, as at the source of a lossless broadcast.
    """

    works_in_spans = True

    def __init__(self, inner: Transport, *, is_read_only: bool) -> None:
        self._is_read_only = is_read_only
        self._inner = inner
        self.stats = inner.stats
        self.stopwatch = inner.stopwatch
        self._has_nonfinite = False
        self._nonfinite_errors: list[NonFiniteError] = []

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        output = make_output(request, buffers[0], out)
        if output is None:  # the results replace the inputs
            for batch in self._batch_slices(buffers):
                self._run_in_place(request, batch)
        elif request.collective == "reduce_scatter":
            self._reduce_scatter(request, buffers[0], output)
        else:
            self._all_gather(request, buffers[0], output)
        if self._has_nonfinite:
            self.stats.nonfinite = True
        if self._nonfinite_errors:
            raise self._nonfinite_errors.pop()

    def collect_error_flags(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor | None:
        return self._inner.collect_error_flags(buffers)

    def _batch_slices(self, buffers: Sequence[EncodeBuffer]) -> list[list[_Slice]]:
        """Returns the slices of each call of ``inner``; short ones of several buffers share a call."""
        batches: list[list[_Slice]] = []
        free_numel = 0
        for buffer in buffers:
            for start, stop in self._slice_shard(buffer.values.numel(), num_shards=1):
                if stop - start > free_numel:
                    batches.append([])
                    free_numel = _find_slice_numel(self._inner)
                batches[-1].append((buffer, (start, stop)))
                free_numel -= stop - start
        return batches

    def _run_in_place(self, request: Request, batch: Sequence[_Slice]) -> None:
        vectors = [buffer.read(span) for buffer, span in batch]
        self._run_slices(request, batch, vectors, vectors[0])
        if not self._is_read_only:
            for (buffer, span), values in zip(batch, vectors, strict=True):
                buffer.store(span, values)

    def _reduce_scatter(self, request: Request, buffer: EncodeBuffer, output: EncodeBuffer) -> None:
        shard_numel = output.values.numel()
        offsets = range(0, buffer.values.numel(), shard_numel)
        for span in self._slice_shard(shard_numel, len(offsets)):
            parts = [buffer.read(_shift(span, offset)) for offset in offsets]
            result = output.get_output(span)
            self._run_slices(request, [(buffer, span)], [concatenate(parts)], result)
            output.store(span, result)

    def _all_gather(self, request: Request, buffer: EncodeBuffer, output: EncodeBuffer) -> None:
        shard_numel = buffer.values.numel()
        offsets = range(0, output.values.numel(), shard_numel)
        for span in self._slice_shard(shard_numel, len(offsets)):
            values = buffer.read(span)
            gathered = new_temporary(len(offsets) * len(values), values.dtype, values.device)
            self._run_slices(request, [(buffer, span)], [values], gathered)
            for offset, part in zip(offsets, gathered.chunk(len(offsets)), strict=True):
                output.store_copy(_shift(span, offset), part)

    def _run_slices(
        self, request: Request, batch: Sequence[_Slice], vectors: Sequence[torch.Tensor], out: torch.Tensor
    ) -> None:
        parts = [
            _make_part(buffer, span, values) for (buffer, span), values in zip(batch, vectors, strict=True)
        ]
        try:
            self._inner.run(request, parts, out)
        except NonFiniteError as error:  # all ranks get it; `run` raises it after the last slice
            self._nonfinite_errors = [error]
        self._has_nonfinite |= bool(self.stats.nonfinite)
        for (buffer, _), part in zip(batch, parts, strict=True):
            buffer.nonfinite_at = max(buffer.nonfinite_at, part.nonfinite_at)

    def _slice_shard(self, shard_numel: int, num_shards: int) -> list[Span]:
        """Returns spans of one shard, such that the same span of all shards makes a slice."""
        max_numel = _find_slice_numel(self._inner) // num_shards
        size = max(1, max_numel // SHARD_ALIGN) * SHARD_ALIGN
        return [(start, min(start + size, shard_numel)) for start in range(0, shard_numel, size)]


def _make_part(buffer: EncodeBuffer, span: Span, values: torch.Tensor) -> EncodeBuffer:
    return EncodeBuffer(
        buffer.codec,
        values,
        key=f"{buffer.key} from {span[0]}",  # it seeds stochastic codecs, so each slice needs its own
        seed=buffer.seed,
        step=buffer.step,
        rank=buffer.rank,
        is_summed=buffer.is_summed,
    )


def _find_slice_numel(transport: Transport) -> int:
    return _ENQUEUED_SLICE_NUMEL if transport.is_enqueued else SLICE_NUMEL


def _shift(span: Span, offset: int) -> Span:
    return span[0] + offset, span[1] + offset
