"""The schedule of an all-reduce: which spans share a message, and which rank adds them up.

It depends only on codecs and sizes, so it is the same at all ranks, and a repeated call finds it in a cache.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple

from dance.codecs import DTYPES, Codec
from dance.distributed.buffers import EXACT
from dance.distributed.gloo.call import MAX_MESSAGES
from dance.distributed.gloo.wire import Layout, PacketSpec, layout_of
from dance.plan import Span, adds_again, chunks, for_two_hops, shards, two_shot

_MESSAGE_NBYTES = 1 << 17  # packets of several buffers share a message up to this size
_WINDOWS = 8  # at most, unless they would have more messages than a phase can

# A chunk: the number of its buffer, and for each rank the span that it adds up.
_Chunk = tuple[int, Sequence[Span]]


class Vector(NamedTuple):
    """The attributes of an `EncodeBuffer` that a schedule depends on."""

    codec: Codec
    numel: int
    dtype: int
    gathers: bool
    is_one_chunk: bool


@dataclass
class Part:
    """The ``chunks`` (number of the buffer, span) that one rank adds up, and their message's ``layout``."""

    chunks: Sequence[tuple[int, Span]]
    layout: Layout

    @cached_property
    def exact(self) -> Layout:
        """The layout of the same chunks without compression."""
        return layout_of(*(each._replace(codec=EXACT) for each in self.layout.specs))


@dataclass
class Row:
    """One message for each rank, or None. If ``sharded``, ranks add up different spans; else all the same."""

    sharded: bool
    parts: Sequence[Part | None]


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

    ``scatters``: it is a reduce-scatter of the only vector. The other options are those of `Request`.
    """
    sent = [*vectors]
    if scatters:
        share = vectors[0].numel // world
        spans = [(rank * share, (rank + 1) * share) for rank in range(world)]
        rows = [(True, [(0, each)]) for each in _chunks_of(vectors[0], spans)]
    else:
        rows = _rows_of(sent, world, two_hops, star)
    made = [
        Row(
            sharded,
            [_part(sent, some, rank) for rank in range(world)] if sharded else [_part(sent, some, 0)] * world,
        )
        for sharded, some in rows
    ]
    return [each.codec for each in sent], _windows_of(made, world, window_nbytes)


def _rows_of(
    vectors: list[Vector], world: int, two_hops: bool, star: bool
) -> list[tuple[bool, list[_Chunk]]]:
    """Returns whether each row is sharded, and its chunks. Replaces codecs that change for two hops."""
    rows: list[tuple[bool, list[_Chunk]]] = []
    most_nbytes = _MESSAGE_NBYTES // 4 if star else _MESSAGE_NBYTES  # the last one delays the owner's answer
    free_nbytes = 0  # in the messages of the last row
    # Uncompressed buffers are included: in a coalesced call they are sent in packets too.
    shared = [
        not each.gathers and two_shot(each.codec, each.numel, world, DTYPES[each.dtype], two_hops=two_hops)
        for each in vectors
    ]
    for sharded in (True, False):
        for k, (codec, numel, dtype, _, _) in enumerate(vectors):
            if numel == 0 or shared[k] is not sharded:
                continue
            if sharded and adds_again(codec, world):
                codec = for_two_hops(codec, world)
                vectors[k] = vectors[k]._replace(codec=codec)
            parts = shards(numel, world) if sharded else [(0, numel)] * world
            if sharded and star:
                parts = [(0, numel), *[(numel, numel)] * (world - 1)]
            for spans in _chunks_of(vectors[k], parts):
                num_bytes = codec.packet_nbytes(spans[0][1] - spans[0][0], DTYPES[dtype])
                fits = rows and rows[-1][0] is sharded and num_bytes <= free_nbytes
                if fits and rows[-1][1][-1][0] != k and codec.fixed_size:
                    rows[-1][1].append((k, spans))
                    free_nbytes -= num_bytes
                else:
                    rows.append((sharded, [(k, spans)]))
                    free_nbytes = most_nbytes - num_bytes if codec.fixed_size else 0
    return rows


def _chunks_of(vector: Vector, parts: Sequence[Span]) -> list[Sequence[Span]]:
    """Splits the ``parts`` of the ranks, of which none is longer than the first, into chunks."""
    if vector.is_one_chunk:
        return [parts]
    by_rank = [chunks(vector.codec, part) for part in parts]
    return [[spans[k] if k < len(spans) else (0, 0) for spans in by_rank] for k in range(len(by_rank[0]))]


def _part(vectors: Sequence[Vector], row: Sequence[_Chunk], rank: int) -> Part | None:
    filled = [(k, spans[rank]) for k, spans in row if spans[rank][0] < spans[rank][1]]
    specs = (PacketSpec(vectors[k].codec, stop - start, vectors[k].dtype) for k, (start, stop) in filled)
    return Part(filled, layout_of(*specs)) if filled else None


def _windows_of(rows: list[Row], world: int, window_nbytes: int | None) -> list[list[Row]]:
    """Divides rows into windows of equal size, in each of which a rank sends about ``window_nbytes``."""
    if window_nbytes is None or len(rows) < 2:
        return [rows]
    total = sum(
        (world - 1) * (1 + row.sharded) * part.layout.nbytes for row in rows if (part := row.parts[0])
    )
    size = min(MAX_MESSAGES, -(-len(rows) // min(_WINDOWS, -(-total // window_nbytes))))
    return [rows[first : first + size] for first in range(0, len(rows), size)]
