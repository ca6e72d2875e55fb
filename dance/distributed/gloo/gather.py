"""Packet collectives without a reduction: all-gather, broadcast, all-to-all, exchange with neighbours."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from dance.codecs.coding import decode
from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.gloo.call import WireCall
from dance.distributed.gloo.wire import Incoming, Layout, PacketSpec, layout_of
from dance.plan import Span, chunks


@dataclass(kw_only=True)
class SendPlan:
    """Span of the buffer that is encoded once and sent to ``targets``."""

    span: Span
    targets: Sequence[int]


@dataclass(kw_only=True)
class Gather:
    """Sends ``plans`` and decodes the data from rank r into ``places[r]``; `run` executes it.

    ``own``: receives this rank's decoded copy of the first plan's data. ``encode_first``: encode everything
    before sending anything, so that all messages carry the non-finite flag. ``empty_headers``: send one to
    ranks that receive no data (`WireCall.start`).
    """

    call: WireCall
    buffer: EncodeBuffer
    plans: Sequence[SendPlan]
    places: Mapping[int, torch.Tensor]
    own: torch.Tensor | None = None
    encode_first: bool = False
    empty_headers: bool = True

    def run(self) -> None:
        self.call.run(self._run, [self.buffer])

    def _run(self) -> None:
        call, buffer = self.call, self.buffer
        for source, place in self.places.items():
            for index, span in enumerate(chunks(buffer.codec, (0, place.numel()))):
                call.expect(source, 0, index, self._layout(span))
        parts = [
            (index, plan, span)
            for plan in self.plans
            for index, span in enumerate(chunks(buffer.codec, plan.span))
        ]
        parts.sort(key=lambda part: part[0])
        targets = [rank for index, plan, _ in parts if index == 0 for rank in plan.targets]
        call.start(self._accept, targets if self.empty_headers else None)
        buffer.begin()
        for some in [parts] if self.encode_first else [[part] for part in parts]:
            self._send(some)

    def _layout(self, span: Span) -> Layout:
        return layout_of(PacketSpec(self.buffer.codec, span[1] - span[0], self.buffer.dtype))

    def _send(self, parts: Sequence[tuple[int, SendPlan, Span]]) -> None:
        call, messages = self.call, []
        for index, plan, span in parts:
            message = call.outgoing(self._layout(span))
            self.buffer.encode(span, message.packets[0])
            messages.append((index, plan, span, message))
        call.flag_nonfinite(self.buffer)
        for index, plan, (start, stop), message in messages:
            is_only = self.empty_headers and (start, stop) == plan.span  # `probe` needs all messages timed
            call.send(message, plan.targets, 0, index, is_only=is_only)
            if self.own is not None and plan is self.plans[0]:
                offset = plan.span[0]
                self._decode(message.packets[0], self.own[start - offset : stop - offset])

    def _accept(self, message: Incoming) -> None:
        packet, place = message.packets[0], self.places[message.source]
        if packet is not None:
            start, stop = chunks(self.buffer.codec, (0, place.numel()))[message.index]
            self._decode(packet, place[start:stop])

    def _decode(self, packet: Packet, out: torch.Tensor) -> None:
        start_s = time.perf_counter()
        decode(packet, out=out)
        self.call.decode_s.append(time.perf_counter() - start_s)
