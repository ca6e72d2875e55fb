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

import torch

from dance.codecs import coding
from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.gloo.call import WireCall
from dance.distributed.gloo.schedule import Part, Row, Vector, schedule
from dance.distributed.gloo.wire import Incoming, Outgoing
from dance.distributed.request import Request


class AllReduce:
    """One all-reduce of ``buffers`` in place, at one rank; `run` executes it.

    With ``output`` it is a reduce-scatter of the only buffer: the sum of part r ends in the output of rank r,
    and residuals of its own part are added there.
    """

    def __init__(
        self, call: WireCall, request: Request, buffers: Sequence[EncodeBuffer], output: torch.Tensor | None
    ) -> None:
        self._call, self._buffers, self._output = call, buffers, output
        self._rank, self._peers, self._divisor = call.rank, call.peers, call.world if request.mean else 1
        codecs, self._windows = schedule(
            tuple([Vector(b.codec, b.values.numel(), b.dtype, b.gathers, b.is_one_chunk) for b in buffers]),
            call.world,
            scatters=output is not None,
            two_hops=request.two_hops,
            star=request.star,
            window_nbytes=request.window_nbytes,
        )
        for buffer, codec in zip(buffers, codecs, strict=True):
            buffer.codec = codec

    def run(self) -> None:
        self._call.run(self._run, self._buffers)

    def _run(self) -> None:
        for number, rows in enumerate(self._windows):
            if number:
                self._call.next_window()
            self._rows = rows  # only now: until then threads accept the messages of the previous window
            self._start_window()
            if not number:
                for buffer in self._buffers:
                    buffer.begin()
            self._run_window()

    def _start_window(self) -> None:
        call, rows = self._call, self._rows
        self._received: list[dict[int, Sequence[Packet | None]]] = [{} for _ in rows]  # by rank
        targets = set()
        for peer in self._peers:
            for index, row in enumerate(rows):
                if part := row.parts[self._rank]:
                    call.expect(peer, 0, index, part.layout)
            for index, row in enumerate(rows):
                if part := row.parts[peer]:
                    targets.add(peer)
                    if row.sharded and self._output is None:
                        call.expect(peer, 1, index, part.layout)
        call.start(self._accept, targets)

    def _run_window(self) -> None:
        rows, summed = self._rows, 0
        for index, row in enumerate(rows):
            (self._send_shards if row.sharded else self._send_to_all)(index, row)
            # On a fast link a chunk is summed while its elements are still in the cache.
            while (
                summed < index
                and not rows[summed].sharded
                and self._call.has_arrived(0, summed, len(self._peers))
            ):
                self._sum(summed)
                summed += 1
        for index in range(summed, len(rows)):
            self._sum(index)

    def _sum(self, index: int) -> None:
        """Waits for this rank's part of a row from all others, and adds it up."""
        row = self._rows[index]
        if not (mine := row.parts[self._rank]):
            return
        sends_sum = row.sharded and self._output is None
        if (
            sends_sum
        ):  # this rank's own part joins the sum exactly; its residual is added when that is encoded
            self._encode_own(index, mine, self._call.scratch(mine.exact), feedback=False)
        self._call.wait_for(0, index, len(self._peers))
        (self._add_and_send if sends_sum else self._add)(index, mine)

    def _accept(self, message: Incoming) -> None:
        if message.phase == 0:
            self._received[message.index][message.source] = message.packets
        elif part := self._rows[message.index].parts[message.source]:
            self._decode(part, message.packets)

    def _send_to_all(self, index: int, row: Row) -> None:
        """Encodes one-shot chunks and sends them to all ranks."""
        if part := row.parts[self._rank]:
            message = self._encoded(part)
            self._received[index][self._rank] = message.packets
            self._call.send(message, self._peers, 0, index, is_only=len(self._rows) == 1)

    def _send_shards(self, index: int, row: Row) -> None:
        """Encodes each rank's part of two-shot chunks and sends it there.

        In a reduce-scatter everything is encoded before anything is sent, so that all messages carry the
        non-finite flag. In an all-reduce the second phase carries it.
        """
        messages = [(rank, self._encoded(part)) for rank in self._peers if (part := row.parts[rank])]
        if (own := row.parts[self._rank]) and self._output is not None:
            self._encode_own(index, own, self._call.outgoing(own.exact).packets, feedback=True)
        for rank, message in messages:
            self._call.send(message, [rank], 0, index, is_only=len(self._rows) == 1)

    def _encode_own(self, index: int, own: Part, packets: list[Packet], *, feedback: bool) -> None:
        for (k, span), packet in zip(own.chunks, packets, strict=True):
            self._buffers[k].encode_own(span, packet, feedback=feedback)
            self._call.flag_nonfinite(self._buffers[k])
        self._received[index][self._rank] = packets

    def _encoded(self, part: Part) -> Outgoing:
        message = self._call.outgoing(part.layout)
        for (k, span), packet in zip(part.chunks, message.packets, strict=True):
            self._buffers[k].encode(span, packet)
            self._call.flag_nonfinite(self._buffers[k])
        return message

    def _add(self, index: int, part: Part) -> None:
        """Adds up chunks, in order of rank, into the buffers or the output."""
        start_s = time.perf_counter()
        for number, (k, span) in enumerate(part.chunks):
            buffer, packets = self._buffers[k], self._packets(index, number)
            if len(packets) < self._call.world:
                continue  # the call raises at its end
            if buffer.gathers:
                buffer.store_each([coding.decode(packet) for packet in packets])
            elif self._output is None:
                buffer.store_sum(span, packets, self._divisor)
            else:
                offset = self._rank * self._output.numel()
                out = self._output[span[0] - offset : span[1] - offset]
                buffer.add(packets, out, mean=self._divisor > 1)
        self._call.decode_s.append(time.perf_counter() - start_s)

    def _add_and_send(self, index: int, part: Part) -> None:
        """Adds up this rank's shards, encodes the sums and sends them to all ranks."""
        message = self._call.outgoing(part.layout)
        start_s = time.perf_counter()
        for number, ((k, span), out) in enumerate(zip(part.chunks, message.packets, strict=True)):
            buffer = self._buffers[k]
            buffer.encode_sum(self._packets(index, number), span, out, buffer.packet_seed("sum", span[0]))
            self._call.flag_nonfinite(buffer)
        self._call.decode_s.append(time.perf_counter() - start_s)
        self._call.send(message, self._peers, 1, index)
        self._decode(part, message.packets)

    def _packets(self, index: int, number: int) -> list[Packet]:
        """Returns the packets of a chunk in order of rank, without refused ones."""
        received = self._received[index]
        return [packet for rank in sorted(received) if (packet := received[rank][number]) is not None]

    def _decode(self, part: Part, packets: Sequence[Packet | None]) -> None:
        start_s = time.perf_counter()
        for (k, span), packet in zip(part.chunks, packets, strict=True):
            if packet is not None:
                self._buffers[k].store_sum(span, [packet], self._divisor)
        self._call.decode_s.append(time.perf_counter() - start_s)
