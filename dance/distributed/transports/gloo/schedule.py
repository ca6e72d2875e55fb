"""The schedule of an all-reduce: which spans share a message, and which rank adds them up.

It depends only on codecs and sizes, so it is the same at all ranks, and a repeated call finds it in a cache.

Each window fits into the arenas. In a star network rank 0 owns the only shard.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import zip_longest
from typing import NamedTuple

from dance.codecs import Codec
from dance.codecs.base import DTYPES
from dance.distributed.engine.buffers import EXACT
from dance.distributed.transports.gloo.identity import MAX_MESSAGES
from dance.distributed.transports.gloo.messages import WINDOW_NBYTES, Layout, PacketSpec, get_layout
from dance.plan import Span, adds_again, chunks, for_two_hops, shards, two_shot

_MESSAGE_NBYTES = 1 << 17  # packets of several buffers share a message up to this size
_MAX_REQUESTED_WINDOWS = 8  # each costs round trips


class Vector(NamedTuple):
    """The attributes of an `EncodeBuffer` that a schedule depends on."""

    codec: Codec
    numel: int
    dtype: int
    gathers: bool  # whether the buffer takes the vector of every rank instead of their sum
    is_one_chunk: bool  # whether each shard is one packet, however large


@dataclass
class Part:
    """The ``chunks`` (index of the buffer, span) that one rank adds up, and their message's ``layout``."""

    chunks: Sequence[tuple[int, Span]]
    layout: Layout

    @cached_property
    def exact_layout(self) -> Layout:
        """The layout of the same chunks without compression."""
        specs = [spec._replace(codec=EXACT) for spec in self.layout.specs]
        return get_layout(*specs)


@dataclass
class Row:
    """One message for each rank, or None. If ``sharded``, ranks add up different spans; else all the same."""

    sharded: bool
    parts: Sequence[Part | None]


@dataclass
class _Chunk:
    """A piece of a buffer, with the span that each rank adds up."""

    buffer_index: int
    vector: Vector
    spans: Sequence[Span]


@lru_cache(maxsize=512)
def schedule(
    vectors: tuple[Vector, ...],
    world: int,
    *,
    scatters: bool,
    two_hops: bool,
    star: bool,
    window_nbytes: int | None,
) -> tuple[Sequence[Codec], Sequence[Sequence[Row]]]:
    """Returns the codec that each vector is sent in, and the rows of each window.

    ``scatters``: it is a reduce-scatter of the only vector. ``two_hops``: small and sparse packets are
    sent two-shot too. ``window_nbytes`` asks for smaller windows than the arenas allow.
    """
    codecs = []
    sharded_chunks = []
    whole_chunks = []
    for index, vector in enumerate(vectors):
        codec, numel, dtype, gathers, _ = vector
        if scatters:
            shard_numel = numel // world
            spans = [(rank * shard_numel, (rank + 1) * shard_numel) for rank in range(world)]
            sharded_chunks += _split_into_chunks(index, vector, spans)
        elif numel and not gathers and two_shot(codec, numel, world, DTYPES[dtype], two_hops=two_hops):
            if adds_again(codec, world):  # a sparse codec divides its bytes between both hops
                codec = for_two_hops(codec, world)
            spans = list(shards(numel, world))
            if star:
                spans = [(0, numel)] + [(numel, numel)] * (world - 1)
            sharded_chunks += _split_into_chunks(index, vector._replace(codec=codec), spans)
        elif numel:
            whole_chunks += _split_into_chunks(index, vector, [(0, numel)])
        codecs.append(codec)

    # A star has smaller messages, because rank 0 can return a sum only after all of its message has arrived.
    message_nbytes = _MESSAGE_NBYTES // 4 if star else _MESSAGE_NBYTES
    rows = []
    for message in _pack_messages(sharded_chunks, message_nbytes):
        parts = [_make_part(message, rank) for rank in range(world)]
        rows.append(Row(sharded=True, parts=parts))
    for message in _pack_messages(whole_chunks, message_nbytes):
        parts = [_make_part(message, 0)] * world
        rows.append(Row(sharded=False, parts=parts))
    return codecs, _split_into_windows(rows, window_nbytes, scatters)


def _split_into_chunks(buffer_index: int, vector: Vector, shard_spans: Sequence[Span]) -> list[_Chunk]:
    """Cuts each shard into spans of one packet. Chunk k has the k-th span of each shard, or an empty one."""
    if vector.is_one_chunk:
        return [_Chunk(buffer_index, vector, shard_spans)]
    spans_by_rank = [chunks(vector.codec, span) for span in shard_spans]
    return [_Chunk(buffer_index, vector, spans) for spans in zip_longest(*spans_by_rank, fillvalue=(0, 0))]


def _pack_messages(all_chunks: Sequence[_Chunk], message_nbytes: int) -> list[list[_Chunk]]:
    """Lets small chunks of different buffers share a message, if their packets have a fixed size."""
    messages: list[list[_Chunk]] = []
    free_nbytes = 0
    for chunk in all_chunks:
        codec = chunk.vector.codec
        start, stop = chunk.spans[0]  # no other rank's is longer
        num_bytes = codec.packet_nbytes(stop - start, DTYPES[chunk.vector.dtype])
        fits = codec.fixed_size and num_bytes <= free_nbytes
        if fits and messages[-1][-1].buffer_index != chunk.buffer_index:
            messages[-1].append(chunk)
            free_nbytes -= num_bytes
        else:
            messages.append([chunk])
            free_nbytes = message_nbytes - num_bytes if codec.fixed_size else 0
    return messages


def _make_part(message: Sequence[_Chunk], rank: int) -> Part | None:
    filled_chunks = []
    specs = []
    for chunk in message:
        start, stop = chunk.spans[rank]
        if start < stop:
            filled_chunks.append((chunk.buffer_index, (start, stop)))
            specs.append(PacketSpec(chunk.vector.codec, stop - start, chunk.vector.dtype))
    return Part(filled_chunks, get_layout(*specs)) if specs else None


def _split_into_windows(rows: list[Row], requested_nbytes: int | None, scatters: bool) -> list[list[Row]]:
    """Divides rows into windows that fit the arenas, and into smaller ones of about ``requested_nbytes``."""
    sizes = [_measure_row(row, scatters) for row in rows]
    max_rows = MAX_MESSAGES
    if requested_nbytes is not None and len(rows) > 1:
        num_windows = min(_MAX_REQUESTED_WINDOWS, math.ceil(sum(sizes) / requested_nbytes))
        max_rows = min(max_rows, math.ceil(len(rows) / num_windows))
    windows: list[list[Row]] = [[]]
    used_nbytes = 0
    for row, num_bytes in zip(rows, sizes, strict=True):
        is_full = len(windows[-1]) == max_rows or used_nbytes + num_bytes > WINDOW_NBYTES
        if windows[-1] and is_full:
            windows.append([])
            used_nbytes = 0
        windows[-1].append(row)
        used_nbytes += num_bytes
    return windows


def _measure_row(row: Row, scatters: bool) -> int:
    """Returns the most that a row takes of any arena of a rank.

    Each phase has one message per peer, and a sharded all-reduce has two phases. A reduce-scatter has one,
    and also keeps the rank's own part uncompressed.
    """
    part = row.parts[0]
    if part is None:
        return 0
    phase_nbytes = max(1, len(row.parts) - 1) * part.layout.arena_nbytes
    if scatters:
        return phase_nbytes + part.exact_layout.arena_nbytes
    return 2 * phase_nbytes if row.sharded else phase_nbytes
