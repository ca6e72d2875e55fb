"""The messages of a `StreamedMean` between sites.

Whole buffers are read and reduced in two levels. Their errors are then divided equally among the ranks of the
site, so that replicas within a site keep equal states.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist

from dance.distributed.buffers import EncodeBuffer
from dance.distributed.request import Request
from dance.distributed.transport import Transport
from dance.distributed.two_level import Share, TwoLevel, TwoLevelCall
from dance.local_sgd.update import Derived


def gather_notes(transport: Transport, request: Request, own: int) -> list[int]:
    """Returns the note of each rank of all sites."""
    assert isinstance(transport, TwoLevel)
    notes = torch.empty(transport.levels.world, dtype=torch.int64, device="cpu")
    gather = replace(request, collective="all_gather")
    TwoLevelCall(transport.levels, gather, _Notes(transport.inner, own), [notes[:1]]).run(notes)
    return notes.tolist()


def average(
    transport: Transport, request: Request, buffers: Sequence[EncodeBuffer], numel: int | None
) -> None:
    """Averages ``buffers`` in batches of about ``numel`` elements; None: they are a shard, for one lane."""
    assert isinstance(transport, TwoLevel)
    levels, inner = transport.levels, transport.inner
    if numel is None:
        inner.over(levels.lanes[levels.index]).run(request, buffers, buffers[0].values)
        return
    for some in _batches(buffers, numel):
        read = [*map(_read_whole, some)]
        _in_two_levels(TwoLevelCall(levels, request, inner, [each.values for each in read], read), read)


class _Whole(Share):
    """All elements of the source of the buffer ``whole``, read to be added up within a site."""

    def sent_as(self, share: EncodeBuffer) -> EncodeBuffer:
        return self.whole.over(share) if isinstance(self.whole, Derived) else share


class _Undivided(_Whole):
    gathers = True


class _Notes(Transport):
    """Wraps a transport, so that its all-gather sends the note ``own`` in empty headers."""

    def __init__(self, inner: Transport, own: int) -> None:
        self._inner, self._own, self.stats = inner, own, inner.stats

    def over(self, group: dist.ProcessGroup) -> _Notes:
        return _Notes(self._inner.over(group), self._own)

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        out.copy_(out.new_tensor(self._inner.gather_number(self._own)))


def _source(buffer: EncodeBuffer) -> EncodeBuffer:
    return buffer.source if isinstance(buffer, Derived) else buffer


def _batches(buffers: Sequence[EncodeBuffer], most_numel: int) -> Iterator[list[EncodeBuffer]]:
    """Yields the buffers in groups of about ``most_numel`` elements, each of which takes a round trip."""
    some, numel = [], 0
    for buffer in buffers:
        some.append(buffer)
        numel += len(_source(buffer).values)
        if numel >= most_numel or buffer is buffers[-1]:
            yield some
            some, numel = [], 0


def _read_whole(buffer: EncodeBuffer) -> Share:
    source, kind = _source(buffer), _Undivided if buffer.gathers else _Whole
    span = 0, len(source.values)
    read = kind(source.codec, source.read(span), whole=buffer, errors=source.residual_of(span))
    read.key, read.seed, read.step, read.rank = source.key, source.seed, source.step, source.rank
    return read


def _in_two_levels(call: TwoLevelCall, read: Sequence[Share]) -> None:
    call.run(read[0].values)
    for each, spans in zip(read, call.lane_spans(), strict=True):
        source, span = _source(each.whole), (0, len(each.values))
        if each.errors is not None:
            call.settle([each.errors], [spans])
            source.keep(span, each.errors / call.levels.size, None)
        source.store(span, each.values)
