"""The NCCL transport: payloads that stay on the GPU, moved by torch's own collectives of raw bytes.

Everything is enqueued in the current stream, on the caller's thread and without waiting. There are no headers
and no checksums: all ranks know the sizes beforehand, and the kernels check indices. Receivers derive a
packet's seed from its sender. If the CUDA kernels are unusable, the same code encodes on the CPU.
Only for ``lossless`` does the host wait: its sizes are sent first.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from copy import copy
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.arrays import kind_of
from dance.codecs.coding import decode
from dance.codecs.dense import Eden
from dance.codecs.packet import Packet
from dance.codecs.sparse import RandK, Sparse
from dance.distributed.buffers import EXACT, EncodeBuffer
from dance.distributed.direct import torch_all_gather
from dance.distributed.request import CallId, Request
from dance.distributed.streams import Stopwatch, upload
from dance.distributed.transport import PlainCall, Transport, places_of
from dance.distributed.work import CallStats
from dance.plan import Span, adds_again, for_two_hops, shards, two_shot

_ALIGN = 32  # payloads start at multiples of a GPU's memory sector, which suits the widest loads
_FINITE = 2**63 - 1  # the flag of a kernel that found only finite elements


class _InMemory(EncodeBuffer):
    """All elements of a buffer that streams, with its residuals."""

    def __init__(self, of: EncodeBuffer) -> None:
        super().__init__(of.codec, of.read((0, len(of.values))), None, of.key, of.seed, of.step, of.rank)
        self.residual_of, self.keep = of.residual_of, of.keep  # type: ignore[method-assign]


class Nccl(Transport):
    """Enqueues a call on the device.

    ``via`` is the device on which the group communicates. ``watch`` times coding and communication in turn.
    """

    watch: Stopwatch

    def __init__(
        self, group: dist.ProcessGroup, call: CallId, stats: CallStats, via: torch.device, watch: Stopwatch
    ) -> None:
        self.group, self.rank, self.world = group, group.rank(), group.size()
        self._call, self.stats, self.via, self.watch = call, stats, via, watch
        self._flags: list[torch.Tensor | None] = []  # of each packet encoded here: where it is not finite

    def over(self, group: dist.ProcessGroup) -> Nccl:
        other = copy(self)
        other.group, other.rank, other.world = group, group.rank(), group.size()
        return other

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        match request.collective:
            case "all_reduce":
                for buffer in buffers:
                    self._reduce_any(buffer, request)
            case "reduce_scatter":
                self._reduce_scatter(buffers[0], out, request.mean)
            case "all_gather":
                self._gather_into(buffers[0], out)
            case "broadcast":
                assert request.source is not None
                self._broadcast(buffers[0], request.source)
            case "all_to_all":
                places = places_of(request, out, self.world)
                self._all_to_all(buffers[0], [*request.given.values()], places)
                places[self.rank].copy_(buffers[0].values[slice(*request.given[self.rank])])
            case "neighbor_exchange":
                self._neighbors(buffers[0], [*request.given], places_of(request, out, self.world))

    def run_plain(self, group: dist.ProcessGroup, calls: Sequence[PlainCall]) -> None:
        for start, tensor in calls:
            self._move(partial(start, group=group), tensor)

    def _reduce_any(self, buffer: EncodeBuffer, request: Request) -> None:
        """All-reduces a buffer of any kind; one that streams is read and stored as a whole."""
        whole = _InMemory(buffer) if buffer.streams else buffer
        if buffer.gathers:
            vectors = whole.values.new_empty(self.world, len(whole.values))
            self._gather_into(whole, vectors)
            buffer.store_each(vectors.unbind())
            return
        if self.world > 1:
            self._all_reduce(whole, request.mean, request.two_hops)
        buffer.store((0, len(whole.values)), whole.values)

    def _all_reduce(self, buffer: EncodeBuffer, mean: bool, two_hops: bool) -> None:
        numel = buffer.values.numel()
        dtype = str(buffer.values.dtype).removeprefix("torch.")
        buffer.begin()
        if not numel or not two_shot(buffer.codec, numel, self.world, dtype, two_hops=two_hops):
            buffer.add(self._gather(buffer, (0, numel)), buffer.values, mean=mean)
            return
        if adds_again(buffer.codec, self.world):
            buffer.codec = for_two_hops(buffer.codec, self.world)
        spans = shards(numel, self.world)
        start, stop = spans[self.rank]
        room, num_bytes = self._room(buffer, spans[0]), 0
        if stop > start:
            packets = self._collect(buffer, spans, feedback=False)
            total = self._packet(buffer, buffer.codec, stop - start, room)
            buffer.encode_sum(packets, (start, stop), total, buffer.packet_seed("sum", self.rank))
            self._flags.append(total._flags)
            num_bytes = total.payload.numel()
        else:
            self._trade(buffer, spans, [0] * self.world)
        gathered = self._all_gather(buffer, room if buffer.codec.fixed_size else room[:num_bytes])
        for rank, (first, last) in enumerate(spans):
            if last > first:
                packet = self._packet(buffer, buffer.codec, last - first, gathered[rank])
                packet.seed = buffer.packet_seed("sum", rank, rank=rank)
                weight = 1.0 / self.world if mean else 1.0
                decode(packet, out=buffer.values[first:last], weight=weight)

    def _reduce_scatter(self, buffer: EncodeBuffer, output: torch.Tensor, mean: bool) -> None:
        buffer.begin()
        share = output.numel()
        spans = [(rank * share, (rank + 1) * share) for rank in range(self.world)]
        packets = self._collect(buffer, spans, feedback=True)
        if share:
            buffer.add(packets, output, mean=mean)

    def _gather_into(self, buffer: EncodeBuffer, output: torch.Tensor) -> None:
        buffer.begin()
        packets = self._gather(buffer, (0, buffer.values.numel()))
        for packet, place in zip(packets, output.view(self.world, -1), strict=True):
            decode(packet, out=place)

    def _broadcast(self, buffer: EncodeBuffer, root: int) -> None:
        numel = buffer.values.numel()
        room = self._room(buffer, (0, numel))
        packet = self._packet(buffer, buffer.codec, numel, room)
        if self.rank == root:
            buffer.begin()
            self._encode(buffer, (0, numel), packet, "to all")
        if not buffer.codec.fixed_size:
            room = room[: self._sizes([packet.payload.numel()] * self.world)[root]]
            packet = self._packet(buffer, buffer.codec, numel, room)
        if self.rank == root:
            self._count((self.world - 1) * room.numel(), 0)
        else:
            self._count(0, room.numel())
        self._move(partial(dist.broadcast, group=self.group, group_src=root), room)
        packet.seed = buffer.packet_seed("to all", 0, rank=root)
        decode(packet, out=buffer.values)

    def _all_to_all(
        self, buffer: EncodeBuffer, given: Sequence[Span], places: dict[int, torch.Tensor]
    ) -> None:
        """Sends span r of the buffer to rank r; decodes the data from that rank into ``places[r]``."""
        buffer.begin()
        taken = [places[rank].numel() if rank in places else 0 for rank in range(self.world)]
        for rank, packet in self._trade(buffer, given, taken).items():
            decode(packet, out=places[rank])

    def _neighbors(
        self, buffer: EncodeBuffer, targets: Sequence[int], places: dict[int, torch.Tensor]
    ) -> None:
        """Sends the buffer to ``targets``; decodes the data from rank r into ``places[r]``."""
        buffer.begin()
        numel = buffer.values.numel()
        one = self._filled(buffer, (0, numel), "to all") if targets else None
        rooms = [one if rank in targets else None for rank in range(self.world)]
        taken = [places[rank].numel() if rank in places else 0 for rank in range(self.world)]
        for rank, packet in self._exchange(buffer, rooms, taken).items():
            packet.seed = buffer.packet_seed("to all", 0, rank=rank)
            decode(packet, out=places[rank])

    def findings(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor:
        for buffer in buffers:
            if buffer.residual is not None:
                buffer.residual.drop_spike(buffer.codec)
        seeds = [(int(each.seed), each.step) for each in buffers if _decodes_by_seed(each.codec)]
        call = zlib.crc32(
            repr((self._call[:-1], [key or "" for key in self._call.keys], self.stats.codec, seeds)).encode()
        )
        found = any(buffer.nonfinite_at >= 0 for buffer in buffers)  # known at once on the CPU
        most = upload(
            torch.tensor([found, call, -call], dtype=torch.int64, device="cpu"), buffers[0].values.device
        )
        flags = [each[:1] for each in self._flags if each is not None]
        if flags:
            most[:1] |= (torch.cat(flags) != _FINITE).any()
        self._move(partial(dist.all_reduce, op=dist.ReduceOp.MAX, group=self.group), most)
        return torch.stack([most[0], most[1] + most[2]]) != 0

    def _move(self, start: partial[Any], out: torch.Tensor, *given: torch.Tensor) -> None:
        """Calls ``start(out, *given)``, one of torch's collectives, with tensors on `via`."""
        self.watch.lap()
        there = [each.to(self.via) for each in (out, *given)]
        if self.observer is not None:
            self.observer(start, there)
        start(*there, async_op=True).wait()  # with NCCL the stream waits, not the host
        if there[0] is not out:
            out.copy_(there[0])
        self.watch.lap()

    # ------------------------------------------------------------------------------------------- messages

    def _gather(self, buffer: EncodeBuffer, span: Span) -> list[Packet]:
        """Sends ``span`` to all ranks; returns the packets of all, in order of rank."""
        numel = span[1] - span[0]
        packets = []
        for rank, payload in enumerate(self._all_gather(buffer, self._filled(buffer, span, "to all"))):
            packet = self._packet(buffer, buffer.codec, numel, payload)
            packet.seed = buffer.packet_seed("to all", 0, rank=rank)
            packets.append(packet)
        return packets

    def _trade(self, buffer: EncodeBuffer, given: Sequence[Span], taken: Sequence[int]) -> dict[int, Packet]:
        """Sends span r to rank r; returns the packets, of ``taken[r]`` elements, that the others sent."""
        rooms: list[torch.Tensor | None] = [None] * self.world
        for rank, span in enumerate(given):
            if rank != self.rank and span[1] > span[0]:
                rooms[rank] = self._filled(buffer, span, "to", rank)
        packets = self._exchange(buffer, rooms, taken)
        for rank, packet in packets.items():
            packet.seed = buffer.packet_seed("to", self.rank, rank=rank)
        return packets

    def _collect(self, buffer: EncodeBuffer, spans: Sequence[Span], *, feedback: bool) -> list[Packet]:
        """Sends span r to rank r; returns the packets of this rank's span from all ranks, its own exact."""
        start, stop = spans[self.rank]
        own = self._packet(buffer, EXACT, stop - start)
        buffer.encode_own((start, stop), own, feedback=feedback)
        self._flags.append(own._flags)
        packets = self._trade(buffer, spans, [stop - start] * self.world) | {self.rank: own}
        return [packets[rank] for rank in sorted(packets)]

    def _exchange(
        self, buffer: EncodeBuffer, rooms: Sequence[torch.Tensor | None], taken: Sequence[int]
    ) -> dict[int, Packet]:
        """Sends ``rooms[r]`` to rank r; returns the received packets, of ``taken[r]`` elements."""
        to = [0 if room is None else room.numel() for room in rooms]
        of = [0 if rank == self.rank else self._nbytes(buffer, numel) for rank, numel in enumerate(taken)]
        of = of if buffer.codec.fixed_size else self._sizes(to)
        none = torch.empty(0, dtype=torch.uint8, device=buffer.values.device)
        sends = torch.cat([none, *(room for room in rooms if room is not None)])
        received = none.new_empty(sum(of))
        sizes: dict[str, Any] = {"output_split_sizes": of, "input_split_sizes": to}
        self._move(partial(dist.all_to_all_single, **sizes, group=self.group), received, sends)
        self._count(sends.numel(), received.numel())
        packets = {}
        for rank, payload in enumerate(torch.split(received, of)):
            if of[rank]:
                packets[rank] = self._packet(buffer, buffer.codec, taken[rank], payload)
        return packets

    def _encode(self, buffer: EncodeBuffer, span: Span, packet: Packet, phase: str, at: int = 0) -> None:
        buffer.encode(span, packet, seed=buffer.packet_seed(phase, at))
        self._flags.append(packet._flags)

    def _filled(self, buffer: EncodeBuffer, span: Span, phase: str, at: int = 0) -> torch.Tensor:
        """Returns the bytes to send for ``span``."""
        room = self._room(buffer, span)
        packet = self._packet(buffer, buffer.codec, span[1] - span[0], room)
        self._encode(buffer, span, packet, phase, at)
        return room if buffer.codec.fixed_size else room[: packet.payload.numel()]

    def _sizes(self, to: Sequence[int]) -> list[int]:
        """Sends the size ``to[r]`` to rank r; waits for and returns the sizes that the ranks sent here."""
        told = torch.tensor(to, dtype=torch.int64, device=self.via)
        self._move(partial(dist.all_to_all_single, group=self.group), sizes := torch.empty_like(told), told)
        self._count(8 * (self.world - 1), 8 * (self.world - 1))
        return sizes.tolist()

    def _all_gather(self, buffer: EncodeBuffer, room: torch.Tensor) -> list[torch.Tensor]:
        """Returns the ``room`` of each rank; their sizes may differ if those of the codec vary."""
        sizes = [room.numel()] * self.world
        if not buffer.codec.fixed_size:
            sizes = self._sizes(sizes)
            room = torch.cat([room, room.new_zeros(max(sizes) - room.numel())])
        gathered = room.new_empty(self.world * room.numel())
        sent = (self.world - 1) * room.numel()
        self._move(partial(torch_all_gather, group=self.group), gathered, room)
        self._count(sent, sent)
        return [row[:size] for row, size in zip(gathered.view(self.world, room.numel()), sizes, strict=True)]

    def _count(self, sent: int, received: int) -> None:
        self.stats.bytes_sent += sent
        self.stats.bytes_received += received

    def _nbytes(self, buffer: EncodeBuffer, numel: int) -> int:
        payload_nbytes = buffer.codec.layout(numel, buffer.dtype)[1] if numel else 0
        return -(-payload_nbytes // _ALIGN) * _ALIGN

    def _room(self, buffer: EncodeBuffer, span: Span) -> torch.Tensor:
        num_bytes = self._nbytes(buffer, span[1] - span[0])
        return torch.zeros(num_bytes, dtype=torch.uint8, device=buffer.values.device)

    def _packet(
        self, buffer: EncodeBuffer, codec: Codec, numel: int, room: torch.Tensor | None = None
    ) -> Packet:
        """Returns a packet at the start of ``room``, to encode into or with a received payload."""
        spec, num_bytes, _ = codec.layout(numel, buffer.dtype)
        device = buffer.values.device
        if room is None:
            room = torch.empty(num_bytes, dtype=torch.uint8, device=device)
        payload = room[:num_bytes]
        ordinal = device.index if device.type == "cuda" else -1
        memory = (payload.data_ptr(), payload.numel(), ordinal, payload, 0)
        packet = Packet(codec, (numel,), spec, kind_of(payload, "payload"), memory, numel)
        packet._dtype = buffer.dtype
        return packet


def _decodes_by_seed(codec: Codec) -> bool:
    return isinstance(codec, RandK) or isinstance(codec.dense if isinstance(codec, Sparse) else codec, Eden)
