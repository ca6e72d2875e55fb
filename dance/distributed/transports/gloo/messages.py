"""The memory layout of messages, each of which holds one or more packets, back to back."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple, TypedDict

import torch

from dance.codecs import Codec, Uncompressed, _native
from dance.codecs.base import DTYPES, HEADER_NBYTES
from dance.codecs.header import Header, parse_header
from dance.codecs.packet import Packet, wrap_payload
from dance.errors import FrameError

# The messages that a rank sends in one window of a call take at most this, and so do those that it receives.
WINDOW_NBYTES = 34 << 20
# A message of up to this size may be sent whole, without an announcement; it holds any dense chunk.
WHOLE_NBYTES = (2 << 20) + 4096
MARK_NBYTES = 8
_WHOLE_MARK = b"\xffall"  # precedes such a message, with its size; a header begins with other bytes
_LEAD_NBYTES = 64  # before each message: room for that mark, which keeps payloads aligned
_PACKET_ALIGN = 8  # kernels read words
_MAX_CACHED = 4096  # messages or layouts
_SMALL_ARENA_NBYTES = 4 << 20


class HeaderFields(TypedDict):
    """A header as the core parses it, and its ``raw`` bytes. It is made faster than a `Header`."""

    spec: _native.Spec
    dtype: int
    numel: int
    seed: int
    round: int
    sender: int
    payload_nbytes: int
    raw: bytes


class PacketSpec(NamedTuple):
    """Codec, number of elements and dtype (its index in `DTYPES`) of one packet in a message."""

    codec: Codec
    numel: int
    dtype: int = 0

    def describes(self, fields: HeaderFields) -> bool:
        """Returns whether a header is that of this packet."""
        codec, numel, dtype = self
        if fields["numel"] != numel or fields["dtype"] != dtype or fields["spec"].id != codec.id:
            return False
        return codec.accepts(fields["spec"], numel)

    def check(self, header: Header) -> None:
        """Raises FrameError, which names the difference, if ``header`` describes another packet."""
        header.check((self.codec, (self.numel,), DTYPES[self.dtype]))


class Layout:
    """Where the packets ``specs`` lie in a message.

    Attributes:
        offsets: The start of each packet's header.
        payload_sizes: The largest size of each payload.
        nbytes: The largest size of the message.
        arena_nbytes: What the message takes of an `Arena`.
    """

    def __init__(self, specs: Sequence[PacketSpec]) -> None:
        self.specs = specs
        self.is_fixed = specs[0].codec.fixed_size
        self.offsets: list[int] = []
        self.payload_sizes: list[int] = []
        self.nbytes = 0
        for codec, numel, dtype in specs:
            offset = _round_up(self.nbytes, _PACKET_ALIGN)
            _, payload_nbytes, _ = codec.layout(numel, dtype)
            self.offsets.append(offset)
            self.payload_sizes.append(payload_nbytes)
            self.nbytes = offset + HEADER_NBYTES + payload_nbytes
        self.arena_nbytes = _LEAD_NBYTES + _round_up(self.nbytes, _LEAD_NBYTES)


def _round_up(number: int, multiple: int) -> int:
    return (number + multiple - 1) // multiple * multiple


def _allocate_bytes(num_bytes: int) -> torch.Tensor:
    with torch.inference_mode(False):  # tensors made in inference mode cannot be written outside it
        return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")


@lru_cache(maxsize=_MAX_CACHED)
def get_layout(*specs: PacketSpec) -> Layout:
    """Returns the same object for equal packets, by which an `Arena` recognises their message."""
    return Layout(specs)


EMPTY_LAYOUT = get_layout(PacketSpec(Uncompressed(), 0))


class Message:
    """The bytes ``buffer`` of a message, at the end of ``memory``, and the ``packets`` that lie in it.

    The buffer consists of ``first_header`` and ``rest``.
    """

    def __init__(self, layout: Layout, memory: torch.Tensor) -> None:
        self.layout = layout
        self.buffer = memory[_LEAD_NBYTES:]
        self.first_header = self.buffer[:HEADER_NBYTES]
        self.rest = self.buffer[HEADER_NBYTES:]
        self.bytes = self.buffer.numpy().data
        self.address = self.buffer.data_ptr()
        self.packets: list[Packet] = []
        for spec, offset, num_bytes in zip(layout.specs, layout.offsets, layout.payload_sizes, strict=True):
            payload = self.rest[offset : offset + num_bytes]
            self.packets.append(wrap_payload(spec.codec, spec.numel, spec.dtype, payload))


class Outgoing(Message):
    """A message to encode into and send."""

    def __init__(self, layout: Layout, memory: torch.Tensor) -> None:
        super().__init__(layout, memory)
        self.was_sent = False
        self._marked = memory[_LEAD_NBYTES - MARK_NBYTES :]
        self._mark = self._marked[:MARK_NBYTES].numpy().data

    def finalize(self, rank: int, call_bits: int) -> torch.Tensor:
        """Writes the headers of all packets and returns the bytes of the message.

        ``call_bits`` hold the identity of the call and its flags; they travel in the field ``round``.
        """
        for offset, packet in zip(self.layout.offsets, self.packets, strict=True):
            packet.sender = rank
            packet.round = call_bits
            self.bytes[offset : offset + HEADER_NBYTES] = packet.header()
        return self.trim(self.layout.offsets[-1] + self.packets[-1].nbytes)

    def trim(self, num_bytes: int) -> torch.Tensor:
        """Returns the part of the buffer that its packets fill."""
        return self.buffer if num_bytes == self.layout.nbytes else self.buffer[:num_bytes]

    def mark_whole(self, num_bytes: int) -> torch.Tensor:
        """Returns the finalized ``num_bytes`` behind the mark by which an `OpeningBuffer` recognises them."""
        self._mark[:] = _WHOLE_MARK + num_bytes.to_bytes(4, "little")
        return self._marked if num_bytes == self.layout.nbytes else self._marked[: MARK_NBYTES + num_bytes]

    def split(self, data: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the first header and the rest of the ``data`` that `finalize` returned."""
        if data is self.buffer:
            return self.first_header, self.rest
        return data[:HEADER_NBYTES], data[HEADER_NBYTES:]


class Inbox(Message):
    """A message to receive into. Its first header, if it is sent alone, arrives in ``header``."""

    def __init__(self, layout: Layout, memory: torch.Tensor) -> None:
        super().__init__(layout, memory)
        self.wire_s = math.inf  # how long the message was on the wire when that was last measured
        # Separate memory: a receive that a faulty peer leaves open outlives the call.
        self.header = _allocate_bytes(HEADER_NBYTES)
        self.header_bytes = self.header.numpy().data

    def filled_nbytes(self) -> int:
        """Returns the size of the message that has arrived; the largest possible if its header is damaged."""
        if not self.layout.is_fixed:
            with suppress(FrameError):
                return min(HEADER_NBYTES + parse_header(self.bytes).payload_nbytes, self.layout.nbytes)
        return self.layout.nbytes

    def open_packet(self, index: int, fields: HeaderFields) -> Packet:
        """Returns a packet whose header has been checked. Raises FrameError if its payload is invalid."""
        packet = self.packets[index]
        start = self.layout.offsets[index] + HEADER_NBYTES
        if not self.layout.is_fixed:
            payload = self.buffer[start : start + fields["payload_nbytes"]]
            return Packet.of_header(parse_header(fields["raw"]), payload, packet.codec, packet.shape)
        if packet.numel >= packet.codec.parallel_numel:  # large enough to be checked by several threads
            _native.sync_threads_with_torch(packet.numel)
        _native.payload_check(fields["raw"], self.address + start, self.layout.payload_sizes[index])
        packet.seed = fields["seed"]
        return packet


class OpeningBuffer:
    """Receives the first thing that a peer sends in a call: a header, or a whole message.

    gloo aborts the receiver of an over-long message, and the peer may be in any call. So ``buffer`` always
    has room for the largest whole message.
    """

    def __init__(self) -> None:
        self._memory = _allocate_bytes(_LEAD_NBYTES + WHOLE_NBYTES)
        self.buffer = self._memory[_LEAD_NBYTES - MARK_NBYTES :]
        self.address = self.buffer.data_ptr()
        self._bytes = self.buffer.numpy().data
        self._inboxes: dict[Layout, Inbox] = {}

    def read(self) -> tuple[bytes, int | None]:
        """Returns the header that has arrived, and the size of its message if that came whole."""
        prefix = bytes(self._bytes[: MARK_NBYTES + HEADER_NBYTES])
        if not prefix.startswith(_WHOLE_MARK):
            return prefix[:HEADER_NBYTES], None
        return prefix[MARK_NBYTES:], int.from_bytes(prefix[len(_WHOLE_MARK) : MARK_NBYTES], "little")

    def as_inbox(self, layout: Layout) -> Inbox:
        """Returns the whole message that has arrived."""
        if layout not in self._inboxes:
            if len(self._inboxes) >= _MAX_CACHED:
                self._inboxes.clear()
            self._inboxes[layout] = Inbox(layout, self._memory[: _LEAD_NBYTES + layout.nbytes])
        return self._inboxes[layout]


class Arena[MessageT: Message]:
    """Memory for messages, which every call reuses. It keeps at most `WINDOW_NBYTES`.

    Allocating fresh memory takes longer than any codec, and making the views and packets of a message longer
    than a small call. So a message that lies where it did in an earlier call is the same object.
    """

    def __init__(self, message_class: type[MessageT]) -> None:
        self._message_class = message_class
        self._used_nbytes = 0
        self._allocate(0)

    def _allocate(self, num_bytes: int) -> None:
        self._memory = _allocate_bytes(num_bytes)
        self._capacity = num_bytes
        self._messages: dict[tuple[int, Layout], MessageT] = {}

    def reset(self) -> None:
        """Makes all memory available again. A small arena grows to the amount used since the last reset."""
        if self._capacity < self._used_nbytes <= _SMALL_ARENA_NBYTES:
            self._allocate(self._used_nbytes)
        self._used_nbytes = 0

    def forget(self) -> None:
        """Makes later messages new objects, because a peer may still write to the headers of these."""
        self._messages = {}

    def abandon(self) -> list[torch.Tensor]:
        """Returns all memory for the caller to keep, because a peer may still write to it."""
        memory = self._memory
        self._allocate(0)
        return [memory]

    def take(self, layout: Layout) -> MessageT:
        """Returns a message, valid until the next reset."""
        start = self._used_nbytes
        self._used_nbytes += layout.arena_nbytes
        message = self._messages.get((start, layout))
        if message is not None:
            return message
        if self._capacity <= _SMALL_ARENA_NBYTES < self._used_nbytes:
            self._allocate(WINDOW_NBYTES)  # pages that are never written take no memory
        num_bytes = _LEAD_NBYTES + layout.nbytes
        if self._used_nbytes > self._capacity:
            return self._message_class(layout, _allocate_bytes(num_bytes))
        if len(self._messages) >= _MAX_CACHED:
            self.forget()
        message = self._message_class(layout, self._memory[start : start + num_bytes])
        self._messages[start, layout] = message
        return message
