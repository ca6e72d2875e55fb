"""The messages of a `StreamedMean` between sites.

Whole buffers are read and reduced in two levels. Their errors are then divided equally among the ranks of the
site, so that they keep equal states.

A `DerivedBuffer` sends a function of its source, such as low-rank factors. It needs every sender's whole
vector instead of a sum.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist

from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.request import Request
from dance.distributed.transports.transport import Transport
from dance.distributed.transports.two_level import Share, TwoLevel, TwoLevelCall
from dance.local_sgd.update import DerivedBuffer


def gather_notes(transport: Transport, request: Request, note: int) -> list[int]:
    """Returns the note of each rank of all sites: the number that describes its next message."""
    assert isinstance(transport, TwoLevel)
    notes = torch.empty(transport.levels.world, dtype=torch.int64, device="cpu")
    gather_request = replace(request, collective="all_gather")
    placeholder = notes[:1]  # gives only the size of the input; the transport supplies the note
    call = TwoLevelCall(
        transport.levels, gather_request, _NoteTransport(transport.inner, note), [placeholder]
    )
    call.run(notes)
    return notes.tolist()


def average_shards(transport: Transport, request: Request, buffers: Sequence[EncodeBuffer]) -> None:
    """Averages ``buffers`` along this rank's lane, whose ranks hold the same shard of the model."""
    assert isinstance(transport, TwoLevel)
    lane = transport.levels.lanes[transport.levels.index]
    transport.inner.with_group(lane).run(request, buffers, buffers[0].values)


def average_replicas(
    transport: Transport, request: Request, buffers: Sequence[EncodeBuffer], batch_numel: int
) -> None:
    """Averages ``buffers`` over all ranks of all sites, in batches of about ``batch_numel`` elements."""
    assert isinstance(transport, TwoLevel)
    for batch in _make_batches(buffers, batch_numel):
        loaded_buffers = [_read_whole(buffer) for buffer in batch]
        vectors = [buffer.values for buffer in loaded_buffers]
        call = TwoLevelCall(transport.levels, request, transport.inner, vectors, loaded_buffers)
        call.run(vectors[0])
        _store_results(call, loaded_buffers)


class _LoadedBuffer(Share):
    """The pseudo-gradients of the buffer ``whole``, read into memory to be added up within a site."""

    @property
    def is_wrapped(self) -> bool:
        return isinstance(self.whole, DerivedBuffer)

    def wrap_share(self, share: EncodeBuffer) -> EncodeBuffer:
        """Returns the buffer that a lane sends for ``share``: that itself, or its low-rank factors."""
        return self.whole.with_source(share) if isinstance(self.whole, DerivedBuffer) else share


class _UndividedBuffer(_LoadedBuffer):
    """A `_LoadedBuffer` that a single lane sends, because it cannot be encoded in pieces."""

    gathers = True


class _NoteTransport(Transport):
    """Wraps a transport, so that its all-gather sends just the number ``note``."""

    def __init__(self, inner: Transport, note: int) -> None:
        self._inner = inner
        self._note = note
        self.stats = inner.stats

    def with_group(self, group: dist.ProcessGroup) -> _NoteTransport:
        """Returns this transport for the lane ``group``."""
        return _NoteTransport(self._inner.with_group(group), self._note)

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        """Writes the notes of all ranks of the lane into ``out``; it ignores ``buffers``."""
        out.copy_(out.new_tensor(self._inner.gather_number(self._note)))


def _find_source(buffer: EncodeBuffer) -> EncodeBuffer:
    """Returns the buffer that holds the pseudo-gradients behind ``buffer``."""
    return buffer.source if isinstance(buffer, DerivedBuffer) else buffer


def _make_batches(buffers: Sequence[EncodeBuffer], batch_numel: int) -> Iterator[list[EncodeBuffer]]:
    """Yields the buffers in groups of about ``batch_numel`` elements, each of which takes a round trip."""
    batch = []
    numel = 0
    for buffer in buffers:
        batch.append(buffer)
        numel += len(_find_source(buffer).values)
        if numel >= batch_numel:
            yield batch
            batch = []
            numel = 0
    if batch:
        yield batch


def _read_whole(buffer: EncodeBuffer) -> Share:
    """Returns all elements of ``buffer`` in memory, with their residuals."""
    source = _find_source(buffer)
    span = (0, len(source.values))
    buffer_class = _UndividedBuffer if buffer.gathers else _LoadedBuffer
    return buffer_class(
        source.codec,
        source.read(span),
        key=source.key,
        seed=source.seed,
        step=source.step,
        rank=source.rank,
        whole=buffer,
        errors=source.get_residual(span),
    )


def _store_results(call: TwoLevelCall, loaded_buffers: Sequence[Share]) -> None:
    """Gives the original buffers their means, and an equal share of the site's encoding errors."""
    for buffer, lane_spans in zip(loaded_buffers, call.lane_spans(), strict=True):
        source = _find_source(buffer.whole)
        span = (0, len(buffer.values))
        if buffer.errors is not None:
            # Broadcast each lane's errors within the site.
            call.finish_within_site([buffer.errors], [lane_spans])
            source.store_residual(span, buffer.errors / call.levels.size, sent=None)
        source.store(span, buffer.values)
