"""The memory layout of messages, and one rank's end of the gloo group that carries them.

A message is one or more packets, back to back. The `round` field of every packet's header holds a
`CallId` and two flags, so that ranks in different calls refuse each other's packets.
"""

from __future__ import annotations

import time
import weakref
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from dance.codecs import DTYPES, HEADER_NBYTES, Codec
from dance.codecs.arrays import CPU, kind_of
from dance.codecs.header import Header
from dance.codecs.packet import Packet
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.threads import Waiters
from dance.distributed.timeouts import lost, why_lost
from dance.distributed.torch_internals import timeout_of
from dance.errors import PeerError
from dance.plan import (
    Span,
)

NONFINITE = 1 << 31  # flag: the input of a rank held NaN or infinity; its blocks count as zeros
REFUSED = 1 << 30  # flag: the sender refused a packet that this one depends on
FLAGS = NONFINITE | REFUSED

# What gloo adds on the wire: a sender's offer and the preamble of the data; a receiver's request.
SEND_FRAMING_NBYTES, RECEIVE_FRAMING_NBYTES = 96, 48
_ALIGN = 8  # packets within a message start at multiples of it: kernels read words
_NOTHING = torch.empty(0, dtype=torch.uint8, device="cpu")
_MAX_DELIVERIES = 256  # kept until the meters are read; a meter uses the last 24 of its link
_MAX_KEPT_CALLS = 16


# ----------------------------------------------------------------------------------------------- messages


class Arena:
    """Memory that every call reuses, because allocating fresh memory takes longer than any codec."""

    def __init__(self) -> None:
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._used = 0

    def reset(self) -> None:
        """Makes all memory available again, and grows it to the amount used since the last reset."""
        if self._used > self._memory.numel():
            with torch.inference_mode(False):  # tensors made in inference mode cannot be written outside it
                self._memory = torch.empty(self._used, dtype=torch.uint8, device="cpu")
        self._used = 0

    def abandon(self) -> list[torch.Tensor]:
        """Returns all memory for the caller to keep, because a peer may still write to it."""
        memory, self._memory = [self._memory], torch.empty(0, dtype=torch.uint8, device="cpu")
        return memory

    def take(self, num_bytes: int) -> torch.Tensor:
        """Returns uint8 memory, valid until the next reset."""
        start = self._used
        self._used = start + -(-num_bytes // 64) * 64
        if self._used > self._memory.numel():
            return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
        return self._memory[start : start + num_bytes]


@dataclass(frozen=True)
class PacketSpec:
    """Codec, number of elements and dtype (its index in `DTYPES`) of one packet in a message."""

    codec: Codec
    numel: int
    dtype: int = 0

    @classmethod
    def of(cls, buffer: EncodeBuffer, span: Span) -> PacketSpec:
        return cls(buffer.codec, span[1] - span[0], buffer.dtype)

    def check(self, header: Header) -> None:
        """Raises FrameError if ``header`` describes another packet."""
        same = header.numel == self.numel and header.codec.id == self.codec.id
        if not (same and header.dtype == DTYPES[self.dtype] and self.codec.accepts(header.spec, self.numel)):
            header.check((self.codec, (self.numel,), DTYPES[self.dtype]))  # its error names the difference

    def __str__(self) -> str:
        return f"{self.numel} {DTYPES[self.dtype]} as {self.codec}"


def layout(specs: Sequence[PacketSpec]) -> tuple[list[tuple[int, int]], int]:
    """Returns the offset and the largest payload of each packet of a message, and the message's bytes."""
    places = []
    end = 0
    for spec in specs:
        offset = -(-end // _ALIGN) * _ALIGN
        num_bytes = spec.codec.layout(spec.numel, spec.dtype)[1]
        places.append((offset, num_bytes))
        end = offset + HEADER_NBYTES + num_bytes
    return places, end


class Outgoing:
    """Message to send: ``packets`` to encode into, which share one piece of memory."""

    def __init__(self, specs: Sequence[PacketSpec], arena: Arena) -> None:
        self.specs = specs
        places, num_bytes = layout(specs)
        self._buffer = arena.take(num_bytes)
        self._bytes = self._buffer.numpy()
        self._offsets = [offset for offset, _ in places]
        kind, address = kind_of(self._buffer, "wire"), self._buffer.data_ptr()
        self.packets: list[Packet] = []
        for spec, (offset, payload_nbytes) in zip(specs, places, strict=True):
            start = offset + HEADER_NBYTES
            payload = self._buffer[start : start + payload_nbytes]
            memory = (address + start, payload_nbytes, CPU, payload, 0)
            parameters = spec.codec.layout(spec.numel, spec.dtype)[0]
            packet = Packet(spec.codec, (spec.numel,), parameters, kind, memory, spec.numel)
            packet._dtype = spec.dtype
            self.packets.append(packet)

    def finalize(self, rank: int, call_bits: int) -> torch.Tensor:
        """Writes the headers of all packets and returns the bytes of the message."""
        for offset, packet in zip(self._offsets, self.packets, strict=True):
            packet.sender, packet.round = rank, call_bits
            self._bytes[offset : offset + HEADER_NBYTES] = np.frombuffer(packet.header(), np.uint8)
        return self._buffer[: self._offsets[-1] + self.packets[-1].nbytes]


@dataclass
class Incoming:
    """Message number ``index`` that ``source`` sends in a phase, received into ``buffer``.

    ``announced``: its first header is sent alone, with ``tag``, and the rest with the next tag. ``empty``:
    there is no rest; the header only says which call its sender is in.
    """

    source: int
    phase: int
    index: int
    specs: Sequence[PacketSpec]
    tag: int
    announced: bool
    empty: bool = False
    header: torch.Tensor = _NOTHING
    header_work: Any = None
    buffer: torch.Tensor = _NOTHING
    work: Any = None
    packets: list[Packet | None] = field(default_factory=list)


# --------------------------------------------------------------------------------------------- the group


class Wire:
    """Sends and receives for one rank of a group; keeps the group's timeout and buffers.

    ``deliveries``: source, bytes and seconds of the payloads received since `stats.links` last took them.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.rank = group.rank()
        self.world = group.size()
        self._group = weakref.ref(group)
        self.timeout_s = timeout_of(group).total_seconds()
        self.broken: str | None = None  # why the group cannot be used any more
        self.deliveries: deque[tuple[int, int, float]] = deque(maxlen=_MAX_DELIVERIES)
        self.sending, self.receiving, self.scratch = Arena(), Arena(), Arena()
        self.waiters = Waiters(group)
        self._kept: dict[int, list[Any]] = {}  # by call: buffers that gloo may still read or write

    def send(self, buffer: torch.Tensor, target: int, tag: int) -> Any:
        return self._post("send", buffer, target, tag)

    def receive(self, buffer: torch.Tensor, source: int, tag: int) -> Any:
        return self._post("recv", buffer, source, tag)

    def _post(self, what: str, buffer: torch.Tensor, peer: int, tag: int) -> Any:
        group = self._group()
        if group is None:
            raise PeerError("collective: the process group is gone; destroy it only after all calls are done")
        try:
            return getattr(group, what)([buffer], peer, tag)
        except RuntimeError as error:
            raise self.fail(f"rank {peer}", error) from error

    def wait(self, work: Any, deadline_s: float, what: str) -> None:
        """Waits for ``work``; PeerError after a timeout or a lost peer, which make the group unusable."""
        try:
            # At least 1 ms, because gloo reads a timeout of 0 as no timeout.
            work.wait(timedelta(seconds=max(0.001, deadline_s - time.monotonic())))
        except RuntimeError as error:
            raise self.fail(what, error) from error

    def fail(self, what: str, error: BaseException) -> PeerError:
        """Marks the group as unusable because of ``error``; returns the error to raise."""
        if self.broken is None:
            why = why_lost(error)
            self.broken = lost(what, error) + (f"; {why}" if why else "")
        return PeerError(self.broken)

    def keep(self, number: int, what: Sequence[Any]) -> None:
        """Keeps works and buffers of call ``number`` forever; after 16 such calls the group is unusable."""
        self._kept.setdefault(number, []).extend(what)
        if len(self._kept) >= _MAX_KEPT_CALLS and self.broken is None:
            self.broken = (
                f"{len(self._kept)} calls were refused, here or by a peer, and their memory cannot be used "
                "again; the process group is now unusable; do all ranks use the same codecs and sizes?"
            )

    def close(self) -> None:
        self.waiters.close()
