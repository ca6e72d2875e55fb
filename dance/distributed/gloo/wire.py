"""The memory layout of messages, and one rank's end of the gloo group that carries them.

A message is one or more packets, back to back. The `round` field of every packet's header holds a
`CallId` and two flags, so that ranks in different calls refuse each other's packets.
"""

from __future__ import annotations

import math
import time
import weakref
import zlib
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache
from itertools import count
from typing import Any, Generic, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from dance.codecs import DTYPES, HEADER_NBYTES, Codec, _native
from dance.codecs.arrays import CPU, kind_of
from dance.codecs.header import Header, parse_header
from dance.codecs.packet import Packet
from dance.distributed.gloo.distance import agree_on_distance
from dance.distributed.request import CallId
from dance.distributed.threads import Waiters, Worker
from dance.distributed.timeouts import lost, why_lost
from dance.distributed.torch_internals import timeout_of
from dance.errors import FrameError, PeerError
from dance.plan import COLLECTIVES  # headers hold positions in it

NONFINITE = 1 << 31  # flag: the input of a rank held NaN or infinity; its blocks count as zeros
REFUSED = 1 << 30  # flag: the sender refused a packet that this one depends on
FLAGS = NONFINITE | REFUSED

# Bits 0 to 9: number of the call; 10 to 12: collective; 13: average; 14 to 29: digest of the rest.
_COLLECTIVE, _MEAN, _DIGEST = 10, 13, 14
# A prime, because tags repeat after a power of two of calls: two calls with equal tags differ in number.
_NUMBERS = 1021
# What gloo adds on the wire: a sender's offer and the preamble of the data; a receiver's request.
SEND_FRAMING_NBYTES, RECEIVE_FRAMING_NBYTES = 96, 48
_ALIGN = 8  # packets within a message start at multiples of it: kernels read words
_MAX_DELIVERIES = 256  # kept until the meters are read; a meter uses the last 24 of its link
_MAX_KEPT_CALLS = 16
CHANNELS = 8  # calls that may be in flight together
_MAX_MESSAGES = 4096  # that an arena remembers
# A message of up to this size may be sent whole, without an announcement; it holds a chunk of int8.
WHOLE_NBYTES = 640 << 10
_WHOLE = b"\xffall"  # precedes such a message, with its size; a header begins with other bytes
MARK_NBYTES = 8
_LEAD = 64  # bytes before each message: room for that mark, which keeps payloads aligned
Fields = dict[str, Any]  # of a header, as the core parses them, and its bytes as "raw"


# ----------------------------------------------------------------------------------------------- messages


def bits_of(call: CallId) -> int:
    """Returns the identity of a call as 30 bits."""
    names = "\0".join([str(call.source), str(call.numel), *[key or "" for key in call.keys]])
    digest = zlib.crc32(names.encode()) & 0xFFFF
    collective = COLLECTIVES.index(call.collective)
    return call.number % _NUMBERS | collective << _COLLECTIVE | call.mean << _MEAN | digest << _DIGEST


def is_same_call(mine: int, theirs: int) -> bool:
    """Returns whether the bits of two calls have the same number; `difference` compares the rest."""
    return (mine ^ theirs) & ((1 << _COLLECTIVE) - 1) == 0


def difference(mine: int, theirs: int) -> str:
    """Returns how the call of a sender (bits ``theirs``) differs from this rank's, "" if it does not."""
    ours, other = mine >> _COLLECTIVE & 7, theirs >> _COLLECTIVE & 7
    if ours != other:
        name = COLLECTIVES[other] if other < len(COLLECTIVES) else "another collective"
        return (
            f"it calls {name}, this rank {COLLECTIVES[ours]}; do all ranks make the same calls in the same "
            "order?"
        )
    if (mine ^ theirs) >> _MEAN & 1:
        mean = mine >> _MEAN & 1
        return (
            f"it asks for {('AVG', 'SUM')[mean]}, this rank for {('SUM', 'AVG')[mean]}; "
            "pass the same op at all ranks"
        )
    if (mine ^ theirs) >> _DIGEST & 0xFFFF:
        what = "src or key" if COLLECTIVES[ours] == "broadcast" else "key"
        return (
            f"it passes another {what} than this rank, or another number of tensors or elements; pass the "
            "same, in the same order, at all ranks"
        )
    return ""


class PacketSpec(NamedTuple):
    """Codec, number of elements and dtype (its index in `DTYPES`) of one packet in a message."""

    codec: Codec
    numel: int
    dtype: int = 0

    def describes(self, fields: Fields) -> bool:
        """Returns whether a header is that of this packet."""
        codec, numel, dtype = self
        same = fields["numel"] == numel and fields["dtype"] == dtype and fields["spec"].id == codec.id
        return same and codec.accepts(fields["spec"], numel)

    def check(self, header: Header) -> None:
        """Raises FrameError, which names the difference, if ``header`` describes another packet."""
        header.check((self.codec, (self.numel,), DTYPES[self.dtype]))


class Layout:
    """The packets ``specs`` of a message: the offset and largest payload of each, and their total size."""

    def __init__(self, specs: Sequence[PacketSpec]) -> None:
        self.specs, self.is_fixed = specs, specs[0].codec.fixed_size
        self.places: list[tuple[int, int]] = []
        self.nbytes = 0
        for codec, numel, dtype in specs:
            offset, num_bytes = -(-self.nbytes // _ALIGN) * _ALIGN, codec.layout(numel, dtype)[1]
            self.places.append((offset, num_bytes))
            self.nbytes = offset + HEADER_NBYTES + num_bytes


@lru_cache(maxsize=_MAX_MESSAGES)
def layout_of(*specs: PacketSpec) -> Layout:
    """Returns the same object for equal packets, by which an `Arena` recognises their message."""
    return Layout(specs)


class Message:
    """The bytes ``buffer`` of a message, at the end of ``memory``, and the ``packets`` that lie in it."""

    def __init__(self, layout: Layout, memory: torch.Tensor) -> None:
        buffer = memory[_LEAD:]
        self.layout, self.buffer, self.rest = layout, buffer, buffer[HEADER_NBYTES:]
        self.bytes = buffer.numpy().data
        self._address, kind = buffer.data_ptr(), kind_of(buffer, "wire")
        self.packets: list[Packet] = []
        for (codec, numel, dtype), (offset, num_bytes) in zip(layout.specs, layout.places, strict=True):
            start = offset + HEADER_NBYTES
            payload = (self._address + start, num_bytes, CPU, buffer[start : start + num_bytes], 0)
            packet = Packet(codec, (numel,), codec.layout(numel, dtype)[0], kind, payload, numel)
            packet._dtype = dtype
            self.packets.append(packet)


class Outgoing(Message):
    """A message to encode into and send."""

    def __init__(self, layout: Layout, memory: torch.Tensor) -> None:
        super().__init__(layout, memory)
        self.uses = 0  # how often it was sent
        self._parts = self.buffer[:HEADER_NBYTES], self.rest
        self._whole = memory[_LEAD - MARK_NBYTES :]
        self._mark = self._whole[:MARK_NBYTES].numpy().data

    def whole(self) -> torch.Tensor:
        """Returns the finalized message behind the mark by which a `Doorway` recognises a whole one."""
        self._mark[:] = _WHOLE + self.layout.nbytes.to_bytes(4, "little")
        return self._whole

    def finalize(self, rank: int, call_bits: int) -> torch.Tensor:
        """Writes the headers of all packets and returns the bytes of the message."""
        for (offset, _), packet in zip(self.layout.places, self.packets, strict=True):
            packet.sender, packet.round = rank, call_bits
            self.bytes[offset : offset + HEADER_NBYTES] = packet.header()
        return self.buffer if self.layout.is_fixed else self.buffer[: offset + packet.nbytes]

    def split(self, data: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the first header and the rest of the ``data`` that `finalize` returned."""
        return self._parts if data is self.buffer else (data[:HEADER_NBYTES], data[HEADER_NBYTES:])


class Inbox(Message):
    """A message to receive into. Its first header, if it is sent alone, arrives in ``header``."""

    def __init__(self, layout: Layout, memory: torch.Tensor) -> None:
        super().__init__(layout, memory)
        self.wire_s = math.inf  # how long the message was on the wire when that was last measured
        # Separate memory: a receive that a faulty peer leaves open outlives the call.
        self.header = torch.empty(HEADER_NBYTES, dtype=torch.uint8, device="cpu")
        self.header_bytes = self.header.numpy().data

    def filled_nbytes(self) -> int:
        """Returns the size of the message that has arrived; the largest possible if its header is damaged."""
        if not self.layout.is_fixed:
            with suppress(FrameError):
                return min(HEADER_NBYTES + parse_header(self.bytes).payload_nbytes, self.layout.nbytes)
        return self.layout.nbytes

    def packet(self, k: int, fields: Fields) -> Packet:
        """Returns packet ``k``, whose header has been checked; FrameError if its payload is invalid."""
        packet, start = self.packets[k], self.layout.places[k][0] + HEADER_NBYTES
        if not self.layout.is_fixed:
            payload = self.buffer[start : start + fields["payload_nbytes"]]
            return Packet.of_header(parse_header(fields["raw"]), payload, packet.codec, packet.shape)
        if packet.numel >= packet.codec.parallel_numel:
            _native.sync_threads_with_torch(packet.numel)
        _native.payload_check(fields["raw"], self._address + start, self.layout.places[k][1])
        packet.seed = fields["seed"]
        return packet


class Doorway:
    """Receives the first thing that a peer sends in a call: a header, or a whole message.

    gloo aborts the receiver of an over-long message, and the peer may be in any call. So ``buffer`` always
    has room for the largest whole message.
    """

    def __init__(self) -> None:
        self._memory = torch.empty(_LEAD + WHOLE_NBYTES, dtype=torch.uint8, device="cpu")
        self.buffer = self._memory[_LEAD - MARK_NBYTES :]
        self._bytes = self.buffer.numpy().data
        self._inboxes: dict[Layout, Inbox] = {}

    def read(self) -> tuple[bytes, int | None]:
        """Returns the header that has arrived, and the size of its message if that came whole."""
        first = bytes(self._bytes[: MARK_NBYTES + HEADER_NBYTES])
        if first[:4] != _WHOLE:
            return first[:HEADER_NBYTES], None
        return first[MARK_NBYTES:], int.from_bytes(first[4:MARK_NBYTES], "little")

    def inbox(self, layout: Layout) -> Inbox:
        """Returns the whole message that has arrived."""
        if layout not in self._inboxes:
            if len(self._inboxes) >= _MAX_MESSAGES:
                self._inboxes.clear()
            self._inboxes[layout] = Inbox(layout, self._memory[: _LEAD + layout.nbytes])
        return self._inboxes[layout]


M = TypeVar("M", bound=Message)


class Arena(Generic[M]):
    """Memory for messages of one ``kind`` that every call reuses.

    Allocating fresh memory takes longer than any codec, and making the views and packets of a message longer
    than a small call. So a message that lies where it did in an earlier call is the same object.
    """

    def __init__(self, kind: type[M]) -> None:
        self._kind, self._used = kind, 0
        self._allocate(0)

    def _allocate(self, num_bytes: int) -> None:
        with torch.inference_mode(False):  # tensors made in inference mode cannot be written outside it
            self._memory = torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
        self._nbytes = num_bytes
        self._known: dict[tuple[int, Layout], M] = {}

    def reset(self) -> None:
        """Makes all memory available again, and grows it to the amount used since the last reset."""
        if self._used > self._nbytes:
            self._allocate(self._used)
        self._used = 0

    def forget(self) -> None:
        """Makes later messages new objects, because a peer may still write to the headers of these."""
        self._known = {}

    def abandon(self) -> list[torch.Tensor]:
        """Returns all memory for the caller to keep, because a peer may still write to it."""
        memory = self._memory
        self._allocate(0)
        return [memory]

    def take(self, layout: Layout) -> M:
        """Returns a message, valid until the next reset."""
        start = self._used
        self._used = start + _LEAD + -(-layout.nbytes // 64) * 64
        message = self._known.get((start, layout))
        if message is not None:
            return message
        if self._used > self._nbytes:
            return self._kind(layout, torch.empty(_LEAD + layout.nbytes, dtype=torch.uint8, device="cpu"))
        if len(self._known) >= _MAX_MESSAGES:
            self.forget()
        memory = self._memory[start : start + _LEAD + layout.nbytes]
        message = self._known[start, layout] = self._kind(layout, memory)
        return message


@dataclass(slots=True)
class Incoming:
    """Message number ``index`` that ``source`` sends in a phase, received into ``inbox``.

    ``announced``: its first header is sent alone, with ``tag``, and the rest with the next tag. ``empty``:
    there is no rest; the header only says which call its sender is in. ``packets``: those that have arrived,
    in order, with None for a refused one.
    """

    source: int
    phase: int
    index: int
    inbox: Inbox
    tag: int
    announced: bool
    empty: bool = False
    doorway: Doorway | None = None  # receives the header of a source's first message
    header_work: Any = None
    work: Any = None
    packets: Sequence[Packet | None] = ()


# --------------------------------------------------------------------------------------------- the group


class Wire:
    """Sends and receives for one rank of a group; keeps the group's timeout and buffers.

    ``deliveries``: source, bytes and seconds of the payloads received since `stats.links` last took them.
    """

    def __init__(self, group: dist.ProcessGroup, *, is_distant: bool | None = None) -> None:
        self.rank = group.rank()
        self.world = group.size()
        self.peers = [rank for rank in range(self.world) if rank != self.rank]
        self._group = weakref.ref(group)
        self.timeout_s = timeout_of(group).total_seconds()
        self.broken: str | None = None  # why the group cannot be used any more
        self.deliveries: deque[tuple[int, int, float]] = deque(maxlen=_MAX_DELIVERIES)
        self.sending, self.receiving, self.scratch = Arena(Outgoing), Arena(Inbox), Arena(Message)
        self.doorways: defaultdict[int, Doorway] = defaultdict(Doorway)  # by peer
        self.waiters = Waiters(group)
        self._kept: dict[int, list[Any]] = {}  # by call: buffers that gloo may still read or write
        self._is_distant = is_distant
        self._channels: dict[int, tuple[Wire, Worker]] = {}
        # The numbers of `ExactReduction`s, and a thread for each of their phases.
        self.exact_calls = count()
        self.reducer = Worker("dance-reducer")
        self.collector = Worker("dance-collector")

    @property
    def is_distant(self) -> bool:
        """Whether round trips are long; the same at all ranks."""
        if self._is_distant is None:
            self._is_distant = self.world > 1 and agree_on_distance(self._live_group())
        return self._is_distant

    def channel(self, call_number: int) -> tuple[Wire, Worker]:
        """Returns memory and a thread for a call that runs beside others, over the same connections."""
        index = call_number % CHANNELS
        if index not in self._channels:
            wire = Wire(self._live_group(), is_distant=self.is_distant)
            wire.deliveries = self.deliveries
            self._channels[index] = wire, Worker(f"dance-channel-{index}")
        return self._channels[index]

    def _live_group(self) -> dist.ProcessGroup:
        group = self._group()
        if group is None:
            raise PeerError("collective: the process group is gone; destroy it only after all calls are done")
        return group

    def post(self, what: str, buffer: torch.Tensor, peer: int, tag: int) -> Any:
        """Starts to "send" ``buffer`` to ``peer`` or to "recv" it from there; returns gloo's work."""
        group = self._live_group()
        try:
            return getattr(group, what)([buffer], peer, tag)
        except RuntimeError as error:
            raise self.fail(f"rank {peer}", error) from error

    def wait(self, work: Any, deadline_s: float, collective: str, what: str, peer: int) -> None:
        """Waits for ``work``; PeerError after a timeout or a lost peer, which make the group unusable."""
        try:
            # At least 1 ms, because gloo reads a timeout of 0 as no timeout.
            work.wait(timedelta(0, max(0.001, deadline_s - time.monotonic())))
        except RuntimeError as error:
            raise self.fail(f"{collective}: {what} rank {peer}", error) from error

    def fail(self, what: str, error: BaseException) -> PeerError:
        """Marks the group as unusable because of ``error``; returns the error to raise."""
        if self.broken is None:
            why = why_lost(error)
            self.broken = lost(what, error) + (f"; {why}" if why else "")
        return PeerError(self.broken)

    def keep(self, number: int, what: Sequence[Any]) -> None:
        """Keeps works and buffers of call ``number`` forever; after 16 such calls the group is unusable."""
        self.receiving.forget()
        self.doorways = defaultdict(Doorway)
        self._kept.setdefault(number, []).extend(what)
        if len(self._kept) >= _MAX_KEPT_CALLS and self.broken is None:
            self.broken = (
                f"{len(self._kept)} calls were refused, here or by a peer, and their memory cannot be used "
                "again; the process group is now unusable; do all ranks use the same codecs and sizes?"
            )

    def close(self) -> None:
        self.waiters.close()
        self.reducer.close()
        self.collector.close()
        for wire, worker in self._channels.values():
            wire.close()
            worker.close()
