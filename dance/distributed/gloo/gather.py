"""Packet collectives without a reduction: all-gather, broadcast, all-to-all, exchange with neighbours.

Window w holds the same numbers of chunks for every pair of ranks, so that a rank need not know how much the
others send to each other.

A request has a ``source`` only in a broadcast, and ``send_spans`` and ``recv_spans``, by rank, only in an
all-to-all or an exchange with neighbours. Once a buffer has met a NaN or infinity, all further headers tell
the peers so.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.gloo.call import WireCall
from dance.distributed.gloo.identity import MAX_MESSAGES
from dance.distributed.gloo.messages import WINDOW_NBYTES, Layout, Outgoing, PacketSpec, get_layout
from dance.distributed.gloo.receiver import Incoming
from dance.distributed.gloo.stager import make_stager
from dance.distributed.request import Request
from dance.plan import CHUNK_NUMEL, Span, chunks

_ONLY_PHASE = 0


@dataclass
class _Transfer:
    """Chunks of the input that are encoded once and sent to ``targets``."""

    spans: Sequence[Span]
    targets: Sequence[int]


@dataclass
class _EncodedChunk:
    """Message ``index`` of a window, and its packet on the device of the input."""

    index: int
    transfer: _Transfer
    span: Span
    message: Outgoing
    packet: Packet


class Gather:
    """Sends ``buffer``, and decodes what the other ranks send into ``output``; `run` executes it."""

    def __init__(self, call: WireCall, request: Request, buffer: EncodeBuffer, output: EncodeBuffer) -> None:
        self._call = call
        self._request = request
        self._buffer = buffer
        self._output = output
        self._stager = make_stager([buffer])
        self._is_all_to_all = request.collective == "all_to_all"
        self._involves_all_ranks = request.collective != "neighbor_exchange"
        output_spans = dict(self._plan_output())
        self._local_span = output_spans.pop(call.wire.rank, None)  # of the output, for this rank's own data
        self._incoming = {source: chunks(buffer.codec, span) for source, span in output_spans.items()}
        self._transfers = self._plan_transfers()

    def _plan_output(self) -> Mapping[int, Span]:
        """Returns the span of the output that the data of each rank goes to."""
        numel = self._buffer.values.numel()
        if self._request.source is not None:
            return {self._request.source: (0, numel)}
        if self._request.collective == "all_gather":
            return {rank: (rank * numel, (rank + 1) * numel) for rank in range(self._call.wire.world)}
        return self._request.recv_spans

    def _plan_transfers(self) -> list[_Transfer]:
        """Returns what this rank sends to whom; nothing at the receivers of a broadcast."""
        codec = self._buffer.codec
        peers = self._call.wire.peers
        if self._is_all_to_all:
            return [_Transfer(chunks(codec, self._request.send_spans[peer]), [peer]) for peer in peers]
        spans = chunks(codec, (0, self._buffer.values.numel()))
        if self._local_span is not None:  # an all-gather, or the source of a broadcast
            return [_Transfer(spans, self._call.wire.send_order)]
        if self._request.send_spans:  # an exchange with neighbours
            return [_Transfer(spans, list(self._request.send_spans))]
        return []

    def run(self) -> None:
        """Sends and receives all windows; an all-to-all then copies this rank's own part exactly."""
        self._call.run(self._run_windows, [self._buffer])
        if self._is_all_to_all:
            start, stop = self._request.send_spans[self._call.wire.rank]
            for span in chunks(self._buffer.codec, (start, stop)):
                self._output.store_copy(self._locate_in_output(span, start), self._buffer.read(span))

    def _run_windows(self) -> None:
        counts = [len(transfer.spans) for transfer in self._transfers]
        counts += [len(spans) for spans in self._incoming.values()]
        num_chunks = max([1, *counts])
        window_size = self._count_chunks_per_window() if num_chunks > 1 else 1
        if self._is_all_to_all and num_chunks > window_size:
            self._scan_input()
        for first in range(0, num_chunks, window_size):
            if first > 0:
                self._call.next_window()  # waits for all messages of the previous one
            self._window = range(first, min(first + window_size, num_chunks))
            self._start_window()
            if first == 0:
                # Error feedback with a momentum advances its velocity once, before the first encode.
                self._buffer.correct_momentum()
            self._send_window()

    def _count_chunks_per_window(self) -> int:
        """Returns how many chunks of every sender fit into the memory of a window."""
        num_senders = 1 if self._request.source is not None else max(1, len(self._call.wire.peers))
        nbytes_per_chunk = num_senders * self._find_layout((0, CHUNK_NUMEL)).arena_nbytes
        return max(1, min(MAX_MESSAGES, WINDOW_NBYTES // nbytes_per_chunk))

    def _scan_input(self) -> None:
        """Flags a non-finite input in advance, for the peers whose part ends in an earlier window."""
        for transfer in self._transfers:
            for span in transfer.spans:
                self._buffer.scan_for_nonfinite(span)
        self._call.flag_nonfinite(self._buffer)

    def _start_window(self) -> None:
        """Starts to receive the window's messages, each of which is passed to `_accept`."""
        for source, spans in self._incoming.items():
            for index, span in enumerate(spans[self._window.start : self._window.stop]):
                self._call.receiver.expect(source, _ONLY_PHASE, index, self._find_layout(span))
        # In the first window, the ranks that are no targets get an empty header to compare their calls.
        targets = None
        if self._involves_all_ranks and self._window.start == 0:
            targets = [peer for transfer in self._transfers if transfer.spans for peer in transfer.targets]
        self._call.start(self._stager.bind_to_stream(self._accept), targets)

    def _send_window(self) -> None:
        """An all-to-all encodes the whole window first, so that all messages carry the non-finite flag."""
        deferred = []
        for index, chunk_number in enumerate(self._window):
            for transfer in self._transfers:
                if chunk_number >= len(transfer.spans):
                    continue
                chunk = self._encode(index, transfer, transfer.spans[chunk_number])
                if self._is_all_to_all:
                    deferred.append(chunk)
                else:
                    self._send(chunk)
                    self._store_local_chunk(chunk)
        for chunk in deferred:
            self._send(chunk)

    def _find_layout(self, span: Span) -> Layout:
        return get_layout(PacketSpec(self._buffer.codec, span[1] - span[0], self._buffer.dtype))

    def _encode(self, index: int, transfer: _Transfer, span: Span) -> _EncodedChunk:
        message = self._call.wire.send_arena.take(self._find_layout(span))
        [packet] = self._stager.make_packets(message)
        self._buffer.encode(span, packet)
        [host_packet] = self._stager.download([packet], message)
        self._buffer.read_kernel_report(span, host_packet)  # notes a non-finite element that a GPU found
        self._call.flag_nonfinite(self._buffer)
        return _EncodedChunk(index, transfer, span, message, packet)

    def _send(self, chunk: _EncodedChunk) -> None:
        # A peer's only message may go in one piece with its header, which saves a round trip but cannot be
        # timed. Exchanges with neighbours never do that, because `probe` measures links with them.
        is_only = self._involves_all_ranks and len(chunk.transfer.spans) == 1
        self._call.sender.send(
            chunk.message, chunk.transfer.targets, _ONLY_PHASE, chunk.index, is_only=is_only
        )

    def _store_local_chunk(self, chunk: _EncodedChunk) -> None:
        """Gives this rank what the others decode. The source of a lossless broadcast has that already."""
        if self._local_span is None:
            return
        output_span = self._locate_in_output(chunk.span, 0)
        if not self._buffer.keeps_all_bits():
            self._decode(chunk.packet, output_span)
        elif self._output is not self._buffer:
            self._output.store_copy(output_span, self._buffer.read(chunk.span))

    def _locate_in_output(self, span: Span, input_start: int) -> Span:
        """Returns where a span of this rank's own data goes, which begins at ``input_start`` of the input."""
        assert self._local_span is not None
        shift = self._local_span[0] - input_start
        return span[0] + shift, span[1] + shift

    def _accept(self, message: Incoming) -> None:
        """Decodes a received chunk into the output; a packet that failed its checks is None."""
        [packet] = message.packets
        if packet is not None:
            output_span = self._incoming[message.source][self._window[message.index]]
            self._decode(self._stager.upload(packet), output_span)

    def _decode(self, packet: Packet, output_span: Span) -> None:
        start_s = time.perf_counter()
        self._output.store_sum(output_span, [packet], divisor=1)
        self._call.decode_times_s.append(time.perf_counter() - start_s)
