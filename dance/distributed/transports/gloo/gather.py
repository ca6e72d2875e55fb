"""Packet collectives without a reduction: all-gather, broadcast, all-to-all, exchange with neighbours.

Window w holds the same numbers of chunks for every pair of ranks, so that a rank need not know how much the
others send to each other.

A request has a ``source`` only in a broadcast, and ``send_spans`` and ``recv_spans``, by rank, only in an
all-to-all or an exchange with neighbours. Once a buffer has met a NaN or infinity, all further headers tell
the peers so.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from dance.codecs.packet import Packet
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.request import Request
from dance.distributed.transports.gloo.call import WireCall
from dance.distributed.transports.gloo.identity import MAX_MESSAGES
from dance.distributed.transports.gloo.messages import WINDOW_NBYTES, Layout, Outgoing, PacketSpec, get_layout
from dance.distributed.transports.gloo.receiver import Incoming
from dance.distributed.transports.gloo.stager import make_stager
from dance.distributed.transports.gloo.wire import Wire
from dance.plan import CHUNK_NUMEL, Span, chunks

_ONLY_PHASE = 0
NOWHERE = -1


class Transfer(NamedTuple):
    """A message that ``sender`` encodes once; only at that rank it has ``targets``.

    ``places`` has for each packet the index of its buffer, and its start in the input and in the output. The
    latter is `NOWHERE` if this rank does not store it.
    """

    sender: int
    layout: Layout
    places: Sequence[tuple[int, int, int]]
    targets: Sequence[int] = ()


class Copy(NamedTuple):
    """This rank's own part, if it goes to the output as it is."""

    input_start: int = 0
    output_start: int = 0
    numel: int = 0


def plan_gather(wire: Wire, request: Request, buffer: EncodeBuffer) -> tuple[list[list[Transfer]], Copy]:
    """Returns in list k the k-th message that this rank sends to or gets from each peer, and its `Copy`."""
    numel = buffer.values.numel()
    output_spans = dict(request.recv_spans)
    if request.source is not None:
        output_spans = {request.source: (0, numel)}
    elif request.collective == "all_gather":
        output_spans = {rank: (rank * numel, (rank + 1) * numel) for rank in range(wire.world)}
    local_span = output_spans.pop(wire.rank, None)

    # For each sender: the span of its input or of the output, its start in the output, and the targets.
    parts: list[tuple[int, Span, int, Sequence[int]]]
    parts = [(source, span, span[0], ()) for source, span in output_spans.items()]
    copy = Copy()
    if request.collective == "all_to_all":
        parts += [(wire.rank, request.send_spans[peer], NOWHERE, [peer]) for peer in wire.peers]
        start, stop = request.send_spans[wire.rank]
        copy = Copy(start, request.recv_spans[wire.rank][0], stop - start)
    elif local_span is not None and not buffer.keeps_all_bits():  # this rank gets what the others decode
        parts.append((wire.rank, (0, numel), local_span[0], wire.send_order))
    elif local_span is not None:
        parts.append((wire.rank, (0, numel), NOWHERE, wire.send_order))
        if request.outputs is not None:
            copy = Copy(0, local_span[0], numel)
    elif request.send_spans:  # an exchange with neighbours
        parts.append((wire.rank, (0, numel), NOWHERE, list(request.send_spans)))

    rows: list[list[Transfer]] = [[]]
    for sender, span, output_start, targets in parts:
        for index, (start, stop) in enumerate(chunks(buffer.codec, span)):
            if index == len(rows):
                rows.append([])
            layout = get_layout(PacketSpec(buffer.codec, stop - start, buffer.dtype))
            place = (0, start, NOWHERE if output_start == NOWHERE else output_start + start - span[0])
            rows[index].append(Transfer(sender, layout, [place], targets))
    return rows, copy


class Gather:
    """Sends ``buffer``, and decodes what the other ranks send into ``output``; `run` executes it."""

    def __init__(self, call: WireCall, request: Request, buffer: EncodeBuffer, output: EncodeBuffer) -> None:
        self._call = call
        self._request = request
        self._buffer = buffer
        self._output = output
        self._rank = call.wire.rank
        self._stager = make_stager([buffer])
        self._rows, self._copy = plan_gather(call.wire, request, buffer)
        # Each peer of an all-to-all gets other messages, all of which must carry the non-finite flag.
        self._encodes_first = request.collective == "all_to_all" and not buffer.keeps_all_bits()

    def run(self) -> None:
        """Sends and receives all windows."""
        self._call.run(self._run_windows, [self._buffer])

    def _run_windows(self) -> None:
        window_size = self._count_chunks_per_window() if len(self._rows) > 1 else 1
        if self._encodes_first and len(self._rows) > window_size:
            self._scan_input()
        for first in range(0, len(self._rows), window_size):
            if first > 0:
                self._call.next_window()  # waits for all messages of the previous one
            self._window = self._rows[first : first + window_size]
            self._start_window(is_first=first == 0)
            if first == 0:
                # Error feedback with a momentum advances its velocity once, before the first encode.
                self._buffer.correct_momentum()
            self._send_window()
        input_start, output_start, numel = self._copy
        for start, stop in chunks(self._buffer.codec, (0, numel)):
            values = self._buffer.read((input_start + start, input_start + stop))
            self._output.store_copy((output_start + start, output_start + stop), values)

    def _count_chunks_per_window(self) -> int:
        """Returns how many chunks of every sender fit into the memory of a window."""
        num_senders = 1 if self._request.source is not None else max(1, len(self._call.wire.peers))
        layout = get_layout(PacketSpec(self._buffer.codec, CHUNK_NUMEL, self._buffer.dtype))
        return max(1, min(MAX_MESSAGES, WINDOW_NBYTES // (num_senders * layout.arena_nbytes)))

    def _scan_input(self) -> None:
        """Flags a non-finite input in advance, for the peers whose part ends in an earlier window."""
        for _, transfer in self._list_sent(self._rows):
            self._buffer.scan_for_nonfinite(_find_spans(transfer)[0])
        self._call.flag_nonfinite(self._buffer)

    def _list_sent(self, rows: Sequence[Sequence[Transfer]]) -> list[tuple[int, Transfer]]:
        return [(index, each) for index, row in enumerate(rows) for each in row if each.sender == self._rank]

    def _start_window(self, *, is_first: bool) -> None:
        """Starts to receive the window's messages, each of which is passed to `_accept`."""
        for index, row in enumerate(self._window):
            for transfer in row:
                if transfer.sender != self._rank:
                    self._call.receiver.expect(transfer.sender, _ONLY_PHASE, index, transfer.layout)
        # In the first window, the ranks that are no targets get an empty header to compare their calls.
        targets = None
        if is_first and self._request.collective != "neighbor_exchange":
            targets = [peer for transfer in self._rows[0] for peer in transfer.targets]
        self._call.start(self._stager.bind_to_stream(self._accept), targets)

    def _send_window(self) -> None:
        encoded = (self._encode(index, transfer) for index, transfer in self._list_sent(self._window))
        # A peer's only message may go in one piece with its header, which saves a round trip but cannot be
        # timed, as `probe` needs.
        is_probe = self._request.collective == "neighbor_exchange" and not self._request.allows_direct
        is_only = len(self._rows) == 1 and not is_probe
        for index, transfer, message, packet in list(encoded) if self._encodes_first else encoded:
            self._call.sender.send(message, transfer.targets, _ONLY_PHASE, index, is_only=is_only)
            self._store(transfer, packet)

    def _encode(self, index: int, transfer: Transfer) -> tuple[int, Transfer, Outgoing, Packet]:
        """Returns its arguments, the message, and its packet on the device of the input."""
        span, _ = _find_spans(transfer)
        message = self._call.wire.send_arena.take(transfer.layout)
        [packet] = self._stager.make_packets(message)
        self._buffer.encode(span, packet)
        [host_packet] = self._stager.download([packet], message)
        self._buffer.read_kernel_report(span, host_packet)  # notes a non-finite element that a GPU found
        self._call.flag_nonfinite(self._buffer)
        return index, transfer, message, packet

    def _accept(self, message: Incoming) -> None:
        """Decodes a received chunk into the output; a packet that failed its checks is None."""
        [packet] = message.packets
        if packet is not None:
            [transfer] = [each for each in self._window[message.index] if each.sender == message.source]
            self._store(transfer, self._stager.upload(packet))

    def _store(self, transfer: Transfer, packet: Packet) -> None:
        _, span = _find_spans(transfer)
        if span[0] != NOWHERE:
            start_s = time.perf_counter()
            self._output.store_sum(span, [packet], divisor=1)
            self._call.decode_times_s.append(time.perf_counter() - start_s)


def _find_spans(transfer: Transfer) -> tuple[Span, Span]:
    """Returns the spans of a transfer's only packet in the input and in the output."""
    [(_, input_start, output_start)] = transfer.places
    numel = transfer.layout.specs[0].numel
    return (input_start, input_start + numel), (output_start, output_start + numel)
