"""Plans of collectives: the algorithm, how a tensor is split, and the cost in bytes and elements.

Policies predict costs with a plan, and `dance.distributed` splits tensors with the same functions. These
depend only on arguments that every rank knows, so all ranks make the same plan.

One-shot: every rank sends its packets to all others, which sum them in rank order.

Two-shot: rank r owns shard r, sums all ranks' packets for it, and sends the encoded sum to all
(reduce-scatter, then all-gather): 2 / N of the bytes of one-shot, but two phases and two roundings.

Small packets and sparse ones go one-shot, except where bytes matter most (``two_hops``): in
`dance.local_sgd`, and in `dance.ddp` with feedback, which keeps the error of the second rounding.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache

from dance.codecs import Codec, Like, Uncompressed, codec
from dance.codecs.sparse import SPARSE, Dgc, TopK

__all__ = ["Plan", "plan"]

SHARD_ALIGN = 256  # shards and chunks start at multiples of it, so residuals stay valid if the codec changes
CHUNK_NUMEL = 1 << 19  # 2 MiB of float32, 4 ms of int8 at 1 Gbit/s
MAX_CHUNKS = 1 << 16  # of one shard; larger shards have larger chunks
TWO_HOP = (TopK, Dgc)  # sparse codecs whose sums can be encoded again
ONE_SHOT_NBYTES = 8192  # up to this packet size a second phase costs more than it saves

COLLECTIVES = ("all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all", "neighbor_exchange")
COPIES = ("all_gather", "broadcast", "all_to_all", "neighbor_exchange")  # they add nothing up
_ITEM_NBYTES = {"float32": 4, "float16": 2, "bfloat16": 2}
Span = tuple[int, int]  # of elements: first, and one past the last


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Cost of a collective, for the busiest rank.

    bytes_sent: headers included (an upper bound for codecs of varying size). phases: how often ranks wait for
    each other's messages. encoded, decoded: elements that pass an encoder and a decoder. chunks: parts of a
    message, which let encoding and decoding overlap with the transfer.
    """

    algorithm: str
    bytes_sent: int
    phases: int
    encoded: int
    decoded: int
    chunks: int = 1


def shards(numel: int, world: int) -> tuple[Span, ...]:
    """Returns the span of elements that each rank owns; the last ones may be shorter, or empty."""
    size = _align(_divide_up(numel, world))
    return tuple((min(r * size, numel), min((r + 1) * size, numel)) for r in range(world))


def chunks(c: Codec, span: Span) -> tuple[Span, ...]:
    """Returns the parts in which ``span`` is sent: one packet each; none of an empty span.

    A codec that selects from the whole array has one part.
    """
    start, stop = span
    numel = stop - start
    if numel <= CHUNK_NUMEL or isinstance(c, SPARSE):
        return (span,) if numel else ()
    size = max(CHUNK_NUMEL, _align(_divide_up(numel, MAX_CHUNKS)))
    return tuple((first, min(first + size, stop)) for first in range(start, stop, size))


def plan(
    collective: str,
    codec_or_text: Like,
    numel: int,
    world: int,
    *,
    dtype: str = "float32",
    two_hops: bool = False,
) -> Plan:
    """Returns the cost of ``collective`` if each rank's input has ``numel`` elements of ``dtype``.

    With ``two_hops`` an all_reduce is two-shot for sparse and small packets, too, as in `dance.ddp` and
    `dance.local_sgd`; other collectives and two ranks are not affected. A neighbor_exchange is planned with
    world - 1 neighbours. Raises ValueError for an unknown collective.

    The algorithm is "direct" if torch's own collective sends float32. In "one-shot", every rank sends its
    packet to all others; that is used for two ranks, sparse codecs, and packets of up to 8,192 bytes. In
    "two-shot", each rank sums one shard of all ranks, and sends the encoded sum to all. With P(n) for the
    bytes of a packet of n elements (`Codec.packet_nbytes`), the busiest of N ranks sends:

        collective                        direct               one-shot        two-shot
        all_reduce of n                   8 n (N-1)/N          (N-1) P(n)      2 (N-1) P(n/N)
        reduce_scatter of n               4 n (N-1)/N          (N-1) P(n/N)
        all_gather of n each              4 n (N-1)            (N-1) P(n)
        all_to_all of n                   4 n (N-1)/N          (N-1) P(n/N)
        broadcast of n, at the source     4 n ceil(log2 N)     (N-1) P(n)
        neighbor_exchange, d neighbours   4 n d                d P(n)

    A direct reduce_scatter over gloo sends twice as much.
    """
    if collective not in COLLECTIVES:
        raise ValueError(f"plan: unknown collective {collective!r}; there is {', '.join(COLLECTIVES)}")
    if world < 1 or numel < 0:
        raise ValueError(f"plan: expected numel >= 0 and world >= 1, got {numel} and {world}")
    return _plan(collective, codec(codec_or_text), numel, world, dtype, two_hops)


@lru_cache(maxsize=4096)
def _plan(collective: str, c: Codec, numel: int, world: int, dtype: str, two_hops: bool) -> Plan:
    if isinstance(c, Uncompressed) or world == 1 or numel == 0:
        return _plan_direct(collective, numel, world, dtype)
    peers = world - 1
    if collective == "all_reduce" and two_shot(c, numel, world, dtype, two_hops=two_hops):
        c = for_two_hops(c, world) if adds_again(c, world) else c
        spans = shards(numel, world)
        sizes = [_count_packet_nbytes(c, span, dtype) for span in spans]
        # The owner of the largest shard is busiest: it sends all other shards, and its sum to all peers.
        shard_nbytes = max(sizes)
        return Plan(
            algorithm="two-shot",
            bytes_sent=sum(sizes) - shard_nbytes + peers * shard_nbytes,
            phases=2,
            encoded=numel,
            decoded=world * spans[0][1] + numel,
            chunks=len(chunks(c, spans[0])),
        )
    divided = collective in ("all_to_all", "reduce_scatter")  # a peer gets its share of the input
    part = (0, _divide_up(numel, world) if divided else numel)
    return Plan(
        algorithm="one-shot",
        bytes_sent=peers * _count_packet_nbytes(c, part, dtype),
        phases=1,
        encoded=numel,
        decoded=numel if divided or collective == "broadcast" else world * numel,
        chunks=len(chunks(c, part)),
    )


def _divide_up(number: int, divisor: int) -> int:
    return (number + divisor - 1) // divisor


def _align(numel: int) -> int:
    return _divide_up(numel, SHARD_ALIGN) * SHARD_ALIGN


def adds_again(c: Codec, world: int) -> bool:
    """Returns whether sums of ``c`` can be encoded again, which pays only with more than two ranks."""
    return world > 2 and isinstance(c, TWO_HOP)


def for_two_hops(c: Codec, world: int) -> Codec:
    """Returns ``c`` with the ratio at which a rank sends as much in two hops as ``c`` does to one peer."""
    assert isinstance(c, TWO_HOP)
    return replace(c, ratio=c.ratio * world / (2 * (world - 1)))


def two_shot(c: Codec, numel: int, world: int, dtype: str, *, two_hops: bool = False) -> bool:
    """Returns whether an all_reduce is two-shot; with two ranks both algorithms send the same bytes."""
    if world <= 2:
        return False
    if isinstance(c, SPARSE):
        return two_hops and isinstance(c, TWO_HOP)
    return two_hops or c.packet_nbytes(numel, dtype) > ONE_SHOT_NBYTES


def broadcast_sends(rank: int, world: int) -> int:
    """Returns how many copies ``rank`` sends in a broadcast from rank 0 along gloo's binomial tree."""
    # In each round, the ranks below ``distance`` have the data, and send it that far ahead.
    distances = [1 << round_index for round_index in range(world.bit_length())]
    return sum(1 for distance in distances if rank < distance and rank + distance < world)


def _count_packet_nbytes(c: Codec, span: Span, dtype: str) -> int:
    return sum(c.packet_nbytes(stop - start, dtype) for start, stop in chunks(c, span))


def direct_nbytes(collective: str, num_bytes: int, world: int) -> int:
    """Returns what the busiest rank sends in torch's own collectives: rings, and a tree for broadcast."""
    factor = {
        "all_reduce": 2 * (world - 1) / world,
        "broadcast": (world - 1).bit_length(),
        "all_gather": world - 1,
        "neighbor_exchange": world - 1,
    }.get(collective, (world - 1) / world)
    return round(factor * num_bytes)


def _plan_direct(collective: str, numel: int, world: int, dtype: str) -> Plan:
    bytes_sent = direct_nbytes(collective, numel * _ITEM_NBYTES.get(dtype, 4), world)
    phases = 2 if collective == "all_reduce" else 1
    return Plan(algorithm="direct", bytes_sent=bytes_sent, phases=phases, encoded=0, decoded=0)
