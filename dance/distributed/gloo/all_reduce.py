"""All-reduce and reduce-scatter in packets, one-shot or two-shot (`dance.plan`).

One-shot: every rank sends its packets to every other, and adds up those of all in order of rank. Two-shot:
rank r receives the packets of shard r, adds its own part exactly, encodes the sum and sends that to all. Its
residual of that shard holds the error of encoding the sum; it sends no part of its own there, so nothing else
needs that place.

Both work in chunks (`dance.plan.chunks`): while one is on the wire the next is encoded, and a chunk that has
arrived from all ranks is added up while others still arrive. A large call may be divided into windows that
reuse one piece of memory for their packets, at the cost of two round trips each.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from dance.codecs import coding
from dance.codecs.packet import Packet
from dance.distributed.buffers import EXACT, EncodeBuffer
from dance.distributed.gloo.call import MAX_MESSAGES, WireCall
from dance.distributed.gloo.wire import Incoming, Outgoing, PacketSpec, layout
from dance.distributed.request import Request
from dance.plan import Span, adds_again, chunks, for_two_hops, shards, two_shot

_MESSAGE_NBYTES = 1 << 17  # packets of several buffers share a message up to this size
_WINDOWS = 8  # at most, unless they would have more messages than a phase can


@dataclass
class _Chunk:
    """Part of a buffer: rank r adds up ``spans[r]``, a part of its shard, or the same span at all ranks."""

    buffer: EncodeBuffer
    spans: Sequence[Span]

    def spec(self, rank: int) -> PacketSpec:
        return PacketSpec.of(self.buffer, self.spans[rank])


@dataclass
class _Row:
    """Chunks that share messages: sharded ones are sent to the owners of the shards, others to all ranks."""

    sharded: bool
    chunks: list[_Chunk]

    def of(self, rank: int) -> list[_Chunk]:
        """Returns the chunks that are not empty for ``rank``."""
        return [chunk for chunk in self.chunks if chunk.spans[rank][0] < chunk.spans[rank][1]]


def _rows_of(buffers: Sequence[EncodeBuffer], world: int, two_hops: bool, star: bool) -> list[_Row]:
    """Splits buffers into rows, in the same way at all ranks; the options are those of `Request`."""
    rows: list[_Row] = []
    most_nbytes = _MESSAGE_NBYTES // 4 if star else _MESSAGE_NBYTES  # the last one delays the owner's answer
    free_nbytes = 0  # in the messages of the last row
    for sharded in (True, False):
        for buffer in buffers:
            numel = buffer.values.numel()
            dtype = str(buffer.values.dtype).removeprefix("torch.")
            # Uncompressed buffers are included: in a coalesced call they are sent in packets too.
            shared = not buffer.gathers and two_shot(buffer.codec, numel, world, dtype, two_hops=two_hops)
            if numel == 0 or shared is not sharded:
                continue
            if sharded and adds_again(buffer.codec, world):
                buffer.codec = for_two_hops(buffer.codec, world)
            parts = shards(numel, world) if sharded else [(0, numel)] * world
            if sharded and star:
                parts = [(0, numel), *[(numel, numel)] * (world - 1)]
            for chunk in _chunks_of(buffer, parts):
                num_bytes = buffer.codec.packet_nbytes(chunk.spans[0][1] - chunk.spans[0][0], dtype)
                fits = rows and rows[-1].sharded is sharded and num_bytes <= free_nbytes
                if fits and rows[-1].chunks[-1].buffer is not buffer and buffer.codec.fixed_size:
                    rows[-1].chunks.append(chunk)
                    free_nbytes -= num_bytes
                else:
                    rows.append(_Row(sharded, [chunk]))
                    free_nbytes = most_nbytes - num_bytes if buffer.codec.fixed_size else 0
    return rows


def _chunks_of(buffer: EncodeBuffer, parts: Sequence[Span]) -> list[_Chunk]:
    """Splits the ``parts`` of the ranks, of which none is longer than the first, into chunks."""
    if buffer.is_one_chunk:
        return [_Chunk(buffer, parts)]
    by_rank = [chunks(buffer.codec, part) for part in parts]
    return [
        _Chunk(buffer, [spans[k] if k < len(spans) else (0, 0) for spans in by_rank])
        for k in range(len(by_rank[0]))
    ]


def _windows_of(rows: list[_Row], world: int, window_nbytes: int | None) -> list[list[_Row]]:
    """Divides rows into windows of equal size, in each of which a rank sends about ``window_nbytes``."""
    if window_nbytes is None or len(rows) < 2:
        return [rows]
    total = sum((world - 1) * (1 + row.sharded) * layout([c.spec(0) for c in row.chunks])[1] for row in rows)
    size = min(MAX_MESSAGES, -(-len(rows) // min(_WINDOWS, -(-total // window_nbytes))))
    return [rows[first : first + size] for first in range(0, len(rows), size)]


class AllReduce:
    """One all-reduce of ``buffers`` in place, at one rank; `run` executes it.

    With ``output`` it is a reduce-scatter of the only buffer: the sum of part r ends in the output of rank r,
    and residuals of its own part are added there.
    """

    def __init__(
        self,
        call: WireCall,
        request: Request,
        buffers: Sequence[EncodeBuffer],
        output: torch.Tensor | None,
    ) -> None:
        self._call = call
        self._buffers = buffers
        self._output = output
        self._rank, self._world = call.rank, call.world
        self._peers, self._divisor = call.peers, call.world if request.mean else 1
        if output is None:
            self._rows = _rows_of(buffers, self._world, request.two_hops, request.star)
        else:
            parts = [(rank * output.numel(), (rank + 1) * output.numel()) for rank in range(self._world)]
            self._rows = [_Row(True, [chunk]) for chunk in _chunks_of(buffers[0], parts)]
        self._windows = _windows_of(self._rows, self._world, request.window_nbytes)

    def run(self) -> None:
        with self._call.running(self._buffers):
            for number, rows in enumerate(self._windows):
                if number:
                    self._call.next_window()
                self._rows = rows
                self._start_window()
                if not number:
                    for buffer in self._buffers:
                        buffer.begin()
                self._run_window()

    def _start_window(self) -> None:
        call = self._call
        self._received: list[dict[int, list[Packet | None]]] = [{} for _ in self._rows]  # by rank
        for source in self._peers:
            for phase, rank in ((0, self._rank), (1, source)):
                for index, row in enumerate(self._rows):
                    specs = [chunk.spec(rank) for chunk in row.of(rank)]
                    if specs and (phase == 0 or (row.sharded and self._output is None)):
                        call.expect(source, phase, index, specs)
        call.start(self._accept, [rank for rank in self._peers if any(row.of(rank) for row in self._rows)])

    def _run_window(self) -> None:
        for index, row in enumerate(self._rows):
            (self._send_shards if row.sharded else self._send_to_all)(index, row)
        for index, row in enumerate(self._rows):
            mine = row.of(self._rank)
            if mine and row.sharded and self._output is None:
                # This rank's own part joins the sum exactly; its residual is added when that is encoded.
                self._encode_own(index, mine, self._call.scratch(self._exact(mine)), feedback=False)
                self._call.wait_for(0, index, len(self._peers))
                self._add_and_send(index, mine)
            elif mine:
                self._call.wait_for(0, index, len(self._peers))
                self._add(index, mine)

    def _accept(self, message: Incoming) -> None:
        if message.phase == 0:
            self._received[message.index][message.source] = message.packets
            return
        for chunk, packet in zip(self._rows[message.index].of(message.source), message.packets, strict=True):
            if packet is not None:
                self._decode(chunk, message.source, packet)

    def _send_to_all(self, index: int, row: _Row) -> None:
        """Encodes one-shot chunks and sends them to all ranks."""
        message = self._encoded(row.chunks, self._rank)
        self._received[index][self._rank] = list(message.packets)
        self._call.send(message, self._peers, 0, index)

    def _send_shards(self, index: int, row: _Row) -> None:
        """Encodes each rank's part of two-shot chunks and sends it there.

        In a reduce-scatter everything is encoded before anything is sent, so that all messages carry the
        non-finite flag. In an all-reduce the second phase carries it.
        """
        messages = [(rank, self._encoded(row.of(rank), rank)) for rank in self._peers if row.of(rank)]
        own = row.of(self._rank)
        if own and self._output is not None:
            self._encode_own(index, own, self._call.outgoing(self._exact(own)).packets, feedback=True)
        for rank, message in messages:
            self._call.send(message, [rank], 0, index)

    def _exact(self, own: Sequence[_Chunk]) -> list[PacketSpec]:
        return [replace(chunk.spec(self._rank), codec=EXACT) for chunk in own]

    def _encode_own(
        self, index: int, own: Sequence[_Chunk], packets: list[Packet], *, feedback: bool
    ) -> None:
        for chunk, packet in zip(own, packets, strict=True):
            chunk.buffer.encode_own(chunk.spans[self._rank], packet, feedback=feedback)
            self._call.flag_nonfinite(chunk.buffer)
        self._received[index][self._rank] = list(packets)

    def _encoded(self, row: Sequence[_Chunk], rank: int) -> Outgoing:
        message = self._call.outgoing([chunk.spec(rank) for chunk in row])
        for chunk, packet in zip(row, message.packets, strict=True):
            chunk.buffer.encode(chunk.spans[rank], packet)
            self._call.flag_nonfinite(chunk.buffer)
        return message

    def _add(self, index: int, row: Sequence[_Chunk]) -> None:
        """Adds up chunks, in order of rank, into the buffers or the output."""
        start_s = time.perf_counter()
        for k, chunk in enumerate(row):
            packets = self._packets(index, k)
            if len(packets) == self._world:  # otherwise the call raises at its end
                span = start, stop = chunk.spans[self._rank]
                if chunk.buffer.gathers:
                    chunk.buffer.store_each([coding.decode(packet) for packet in packets])
                elif self._output is None:
                    chunk.buffer.store_sum(span, packets, self._divisor)
                else:
                    offset = self._rank * self._output.numel()
                    out = self._output[start - offset : stop - offset]
                    coding.reduce(packets, mean=self._divisor > 1, out=out)
        self._call.decode_s.append(time.perf_counter() - start_s)

    def _add_and_send(self, index: int, row: Sequence[_Chunk]) -> None:
        """Adds up this rank's shards, encodes the sums and sends them to all ranks."""
        message = self._call.outgoing([chunk.spec(self._rank) for chunk in row])
        start_s = time.perf_counter()
        for k, (chunk, out) in enumerate(zip(row, message.packets, strict=True)):
            buffer, span = chunk.buffer, chunk.spans[self._rank]
            buffer.encode_sum(self._packets(index, k), span, out, buffer.packet_seed("sum", span[0]))
            self._call.flag_nonfinite(buffer)
        self._call.decode_s.append(time.perf_counter() - start_s)
        self._call.send(message, self._peers, 1, index)
        for chunk, out in zip(row, message.packets, strict=True):
            self._decode(chunk, self._rank, out)

    def _packets(self, index: int, k: int) -> list[Packet]:
        """Returns the packets of a chunk in order of rank, without refused ones."""
        received = self._received[index]
        packets = [received[rank][k] for rank in range(self._world) if received.get(rank)]
        return [packet for packet in packets if packet is not None]

    def _decode(self, chunk: _Chunk, rank: int, packet: Packet) -> None:
        start_s = time.perf_counter()
        chunk.buffer.store_sum(chunk.spans[rank], [packet], self._divisor)
        self._call.decode_s.append(time.perf_counter() - start_s)
