"""All-reduce and reduce-scatter in packets, one-shot or two-shot (`dance.plan`).

In two-shot a rank adds its own part of its shard exactly. Its residual of that shard holds the error of
encoding the sum; it sends no part of its own there, so nothing else needs that place.

Both work in chunks (`dance.plan.chunks`): while one is on the wire the next is encoded, and a chunk that has
arrived from all ranks is added up while others still arrive. Each window of a large call costs two round
trips.

A window consists of rows, and a `Row` has a part for each rank: the chunks that this rank adds up, which
reach it in one message from each peer. The parts of a two-shot row differ; otherwise all are the same.

A buffer that ``gathers`` gets the vectors of all ranks instead of their sum. A refused packet appears as
None. A message that ``is_only`` has no others in its phase, so the sender may save the round trip of a
separate header.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch

from dance.codecs import Codec, Fp16, coding
from dance.codecs.packet import Packet
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.request import Request
from dance.distributed.transports.gloo.call import WireCall
from dance.distributed.transports.gloo.messages import Arena, Outgoing
from dance.distributed.transports.gloo.receiver import Incoming
from dance.distributed.transports.gloo.schedule import Part, Row, Vector, schedule
from dance.distributed.transports.gloo.stager import make_stager

_INPUT_PHASE = 0
_SUM_PHASE = 1
_WHOLE_SUM = 1  # in the seed of a packet of fp16, which needs none: this sum is not divided by a headroom


def find_schedule(
    request: Request, buffers: Sequence[EncodeBuffer], world: int
) -> tuple[Sequence[Codec], Sequence[Sequence[Row]]]:
    """Returns the `schedule` of a reduction of ``buffers``."""
    vectors = [
        Vector(buffer.codec, buffer.values.numel(), buffer.dtype, buffer.gathers, buffer.is_one_chunk)
        for buffer in buffers
    ]
    return schedule(
        tuple(vectors),
        world,
        scatters=request.outputs is not None,
        two_hops=request.two_hops,
        star=request.star,
        window_nbytes=request.window_nbytes,
    )


class AllReduce:
    """One all-reduce of ``buffers`` in place, at one rank; `run` executes it.

    With ``output`` it is a reduce-scatter of the only buffer: the sum of part r ends in the output of rank r,
    and residuals of its own part are added there.
    """

    def __init__(
        self, call: WireCall, request: Request, buffers: Sequence[EncodeBuffer], output: EncodeBuffer | None
    ) -> None:
        self._call = call
        self._buffers = buffers
        self._output = output
        self._rank = call.wire.rank
        self._peers = call.wire.peers
        self._send_order = call.wire.send_order
        self._divisor = call.wire.world if request.mean else 1
        self._stager = make_stager(buffers)
        codecs, self._windows = find_schedule(request, buffers, call.wire.world)
        for buffer, codec in zip(buffers, codecs, strict=True):
            buffer.codec = codec  # two-shot divides the bytes of a sparse codec between its phases

    def run(self) -> None:
        """Runs all windows, waits for their last messages, and raises the errors of the call."""
        self._call.run(self._run_windows, self._buffers)

    def resume(self) -> None:
        """Executes the rest of a two-shot call of one row, within `WireCall.run` of a resumed call."""
        self._start_window(self._windows[0])
        self._sum_row(0)

    def _run_windows(self) -> None:
        self._start_window(self._windows[0])
        for buffer in self._buffers:
            # If error feedback has momentum, this adds the decayed velocity to the residual, and the input to
            # the velocity. It must precede the first encode.
            buffer.correct_momentum()
        self._run_window()
        for rows in self._windows[1:]:
            self._call.next_window()  # waits for all messages so far, whose memory is then reused
            self._start_window(rows)
            self._run_window()

    def _start_window(self, rows: Sequence[Row]) -> None:
        """Registers the messages of both phases, and starts to receive them."""
        self._rows = rows
        self._addends: list[dict[int, Sequence[Packet | None]]] = [{} for _ in rows]  # by row and rank
        receiver = self._call.receiver
        targets = set()  # the peers that get an input message; the others get an empty header
        for peer in self._peers:
            for index, row in enumerate(rows):
                if part := row.parts[self._rank]:
                    receiver.expect(peer, _INPUT_PHASE, index, part.layout)
            for index, row in enumerate(rows):
                if part := row.parts[peer]:
                    targets.add(peer)
                    if row.sharded and self._output is None:
                        receiver.expect(peer, _SUM_PHASE, index, part.layout)
        self._call.start(self._stager.bind_to_stream(self._accept), targets)

    def _run_window(self) -> None:
        num_summed = 0
        for index, row in enumerate(self._rows):
            if row.sharded:
                self._send_shards(index, row)
            else:
                self._send_to_all(index, row)
            # On a fast link a chunk is summed while its elements are still in the cache.
            while num_summed < index and self._can_sum_early(num_summed):
                self._sum_row(num_summed)
                num_summed += 1
        for index in range(num_summed, len(self._rows)):
            self._sum_row(index)

    def _can_sum_early(self, index: int) -> bool:
        return not self._rows[index].sharded and self._call.receiver.has_arrived(_INPUT_PHASE, index)

    def _accept(self, message: Incoming) -> None:
        """Keeps a peer's input as an addend, or stores its sums; the receiving threads call it."""
        if message.phase == _INPUT_PHASE:
            self._addends[message.index][message.source] = message.packets
        elif part := self._rows[message.index].parts[message.source]:
            self._decode_sums(part, message.packets)

    def _send_to_all(self, index: int, row: Row) -> None:
        """Encodes one-shot chunks and sends them to all ranks."""
        if part := row.parts[self._rank]:
            message, packets = self._encode_part(part)
            self._addends[index][self._rank] = packets
            self._call.sender.send(
                message, self._send_order, _INPUT_PHASE, index, is_only=len(self._rows) == 1
            )

    def _send_shards(self, index: int, row: Row) -> None:
        """Encodes each rank's part of two-shot chunks and sends it there.

        In a reduce-scatter the whole row is encoded before any of it is sent, so that all messages carry the
        non-finite flag. In an all-reduce the second phase carries it.
        """
        messages = {}
        for peer in self._peers:
            if part := row.parts[peer]:
                messages[peer], _ = self._encode_part(part)
        local_part = row.parts[self._rank]
        if local_part and self._output is not None:
            self._keep_local_part(index, local_part, self._call.wire.send_arena, feedback=True)
        for peer in self._send_order:
            if peer in messages:
                self._call.sender.send(
                    messages[peer], [peer], _INPUT_PHASE, index, is_only=len(self._rows) == 1
                )

    def _encode_part(self, part: Part) -> tuple[Outgoing, Sequence[Packet]]:
        """Returns the message of ``part``, and its packets on the device of the buffers."""
        message = self._call.wire.send_arena.take(part.layout)
        packets = self._stager.make_packets(message)
        for (buffer_index, span), packet in zip(part.chunks, packets, strict=True):
            self._buffers[buffer_index].encode(span, packet)
        self._flag_nonfinite(part, self._stager.download(packets, message))
        return message, packets

    def _keep_local_part(self, index: int, part: Part, arena: Arena[Any], *, feedback: bool) -> None:
        """Makes this rank's own elements an uncompressed addend of the row."""
        packets = self._stager.make_packets(arena.take(part.exact_layout))
        for (buffer_index, span), packet in zip(part.chunks, packets, strict=True):
            self._buffers[buffer_index].encode_local_part(span, packet, feedback=feedback)
        self._flag_nonfinite(part, packets)
        self._addends[index][self._rank] = packets

    def _flag_nonfinite(self, part: Part, packets: Sequence[Packet]) -> None:
        """Sets the non-finite flag in all later headers if encoding ``packets`` met NaN or infinity."""
        for (buffer_index, span), packet in zip(part.chunks, packets, strict=True):
            buffer = self._buffers[buffer_index]
            buffer.read_kernel_report(span, packet)  # waits for a GPU, and records what it has found
            self._call.flag_nonfinite(buffer)

    def _sum_row(self, index: int) -> None:
        """Waits for this rank's part of a row from all others, and adds it up."""
        row = self._rows[index]
        part = row.parts[self._rank]
        if part is None:
            return
        if row.sharded and self._output is None:
            self._call.wire.scratch.reset()
            # The residual is added later, when the sum is encoded.
            self._keep_local_part(index, part, self._call.wire.scratch, feedback=False)
            self._call.receiver.wait_for(_INPUT_PHASE, index)
            self._add_and_send(index, part)
        else:
            self._call.receiver.wait_for(_INPUT_PHASE, index)
            self._add_and_store(index, part)
        self._addends[index].clear()

    def _add_and_store(self, index: int, part: Part) -> None:
        """Adds up chunks, in order of rank, into the buffers or the output."""
        start_s = time.perf_counter()
        for position, (buffer_index, span) in enumerate(part.chunks):
            buffer = self._buffers[buffer_index]
            packets = self._collect_addends(index, position)
            if len(packets) < self._call.wire.world:
                continue  # one was refused, so the call raises at its end
            if buffer.gathers:
                buffer.store_gathered([coding.decode(packet) for packet in packets])
            elif self._output is None:
                buffer.store_sum(span, packets, self._divisor)
            else:
                offset = self._rank * self._output.values.numel()
                self._output.store_sum((span[0] - offset, span[1] - offset), packets, self._divisor)
        self._call.decode_times_s.append(time.perf_counter() - start_s)

    def _add_and_send(self, index: int, part: Part) -> None:
        """Adds up this rank's shards, encodes the sums and sends them to all ranks."""
        message = self._call.wire.send_arena.take(part.layout)
        sums = self._stager.make_packets(message)
        start_s = time.perf_counter()
        for position, (buffer_index, span) in enumerate(part.chunks):
            buffer = self._buffers[buffer_index]
            seed = buffer.packet_seed("sum", span[0])
            addends = self._collect_addends(index, position)
            if self._may_skip_headroom(buffer) and _fits_float16(addends, buffer.get_residual(span)):
                buffer.encode_sum(addends, span, sums[position], _WHOLE_SUM, headroom=1)
            else:
                buffer.encode_sum(addends, span, sums[position], seed, buffer.find_headroom(self._divisor))
        self._flag_nonfinite(part, self._stager.download(sums, message))
        self._call.decode_times_s.append(time.perf_counter() - start_s)
        self._call.sender.send(message, self._send_order, _SUM_PHASE, index)
        self._decode_sums(part, sums)

    def _may_skip_headroom(self, buffer: EncodeBuffer) -> bool:
        """Dividing a sum before it is rounded to float16 would lose the digits of tiny means."""
        return self._divisor > 1 and isinstance(buffer.codec, Fp16)

    def _collect_addends(self, index: int, position: int) -> list[Packet]:
        """Returns the packets of a chunk on the buffers' device, in order of rank, without refused ones."""
        packets_by_rank = self._addends[index]
        addends = []
        for rank in sorted(packets_by_rank):
            packet = packets_by_rank[rank][position]
            if packet is not None:
                addends.append(self._stager.upload(packet))
        return addends

    def _decode_sums(self, part: Part, packets: Sequence[Packet | None]) -> None:
        start_s = time.perf_counter()
        for (buffer_index, span), packet in zip(part.chunks, packets, strict=True):
            if packet is None:
                continue
            buffer = self._buffers[buffer_index]
            if self._divisor == 1 and buffer.values.dtype == torch.float16:
                buffer.store_float16_sum(span, self._stager.upload(packet))
                continue
            is_whole = self._may_skip_headroom(buffer) and packet.seed == _WHOLE_SUM
            divisor = self._divisor / (1 if is_whole else buffer.find_headroom(self._divisor))
            buffer.store_sum(span, [self._stager.upload(packet)], divisor)
        self._call.decode_times_s.append(time.perf_counter() - start_s)


def _fits_float16(addends: Sequence[Packet], residual: torch.Tensor | None) -> bool:
    parts = [
        packet.payload.view(torch.float16) if isinstance(packet.codec, Fp16) else coding.decode(packet)
        for packet in addends
    ]
    if residual is not None:
        parts.append(residual)
    bounds = [torch.stack(torch.aminmax(part)).abs().max().float() for part in parts if part.numel()]
    return float(sum(bounds)) <= torch.finfo(torch.float16).max
