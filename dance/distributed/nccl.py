"""The NCCL transport: payloads that stay on the GPU, moved by torch's own collectives of raw bytes.

Everything is enqueued in the current stream, on the caller's thread and without waiting. There are no headers
and no checksums: all ranks know the sizes beforehand, and the kernels check indices. Receivers derive a
packet's seed from its sender. If the CUDA kernels are unusable, the same code encodes on the CPU.
Only for ``lossless`` does the host wait, once per hop: NCCL must be told the sizes, which are sent first.

With momentum, the velocity advances once before a call's first encode. A buffer *keeps all bits* if its
packets decode to exactly its input.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import Codec
from dance.codecs.arrays.kind import NO_INDEX
from dance.codecs.coding import decode
from dance.codecs.dense import Eden
from dance.codecs.packet import Packet, kernel_flags, wrap_payload
from dance.codecs.sparse import RandK, Sparse
from dance.distributed.buffers import EXACT, EncodeBuffer
from dance.distributed.call_stats import CallStats
from dance.distributed.direct import torch_all_gather
from dance.distributed.request import CallId, Request
from dance.distributed.streams import Download, Stopwatch, upload
from dance.distributed.transport import PlainCall, Transport
from dance.errors import PeerError
from dance.plan import Span, adds_again, for_two_hops, shards, two_shot

_ALIGN = 32  # payloads start at multiples of a GPU's memory sector, which suits the widest loads


class _InMemory(EncodeBuffer):
    """All elements of a buffer that streams, with its residuals."""

    def __init__(self, source: EncodeBuffer) -> None:
        values = source.read((0, len(source.values)))
        super().__init__(source.codec, values, None, source.key, source.seed, source.step, source.rank)
        self._source = source

    def get_residual(self, span: Span) -> torch.Tensor | None:
        return self._source.get_residual(span)

    def store_residual(self, span: Span, residual: torch.Tensor, sent: Packet | None) -> None:
        self._source.store_residual(span, residual, sent)


@dataclass(frozen=True)
class _Message:
    """A packet to send. Its payload lies at the start of ``memory``, followed by zeros."""

    packet: Packet
    memory: torch.Tensor


@dataclass(frozen=True)
class _Sizes:
    """The sizes of the messages of one hop, by peer."""

    send_nbytes: list[int]
    recv_nbytes: list[int]
    recv_numels: list[int]


class Nccl(Transport):
    """Enqueues a call on the device.

    The group communicates on ``comm_device``. ``watch`` times coding and communication in turn.
    """

    stopwatch: Stopwatch

    def __init__(
        self,
        group: dist.ProcessGroup,
        call: CallId,
        stats: CallStats,
        comm_device: torch.device,
        watch: Stopwatch,
    ) -> None:
        self.group = group
        self.rank = group.rank()
        self.world = group.size()
        self.stats = stats
        self.comm_device = comm_device
        self.stopwatch = watch
        self._call = call
        self._flags: list[torch.Tensor | None] = []  # the `kernel_flags` of each packet encoded here
        self._has_compared_calls = False  # in an exchange of sizes within `group`

    def with_group(self, group: dist.ProcessGroup) -> Nccl:
        transport = copy(self)
        transport.group = group
        transport.rank = group.rank()
        transport.world = group.size()
        return transport

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        match request.collective:
            case "all_reduce":
                for buffer in buffers:
                    self._all_reduce_buffer(buffer, request)
            case "reduce_scatter":
                self._reduce_scatter(buffers[0], out, request.mean)
            case "all_gather":
                self._all_gather(buffers[0], out)
            case "broadcast":
                assert request.source is not None
                self._broadcast(buffers[0], request.source)
            case "all_to_all":
                self._all_to_all(buffers[0], request.send_spans, _split_output(request, out))
            case "neighbor_exchange":
                self._neighbor_exchange(buffers[0], list(request.send_spans), _split_output(request, out))

    def run_plain(self, group: dist.ProcessGroup, calls: Sequence[PlainCall]) -> None:
        """Executes uncompressed collectives of torch in ``group``, as a part of this call."""
        for collective, tensor in calls:
            self._communicate(partial(collective, group=group), tensor)

    def collect_error_flags(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor | None:
        """Returns on the device whether any input was not finite, and whether the ranks' calls differ.

        It ends the call, so it also undoes an unusually large change of a residual (a gradient spike).
        """
        if self._has_compared_calls and all(buffer.keeps_all_bits() for buffer in buffers):
            self.stats.nonfinite = False  # NaN is sent like any other value, so nothing is left to find
            return None
        for buffer in buffers:
            if buffer.residual is not None:
                buffer.residual.drop_spike(buffer.codec)
        seeds = [(int(buffer.seed), buffer.step) for buffer in buffers if _decodes_by_seed(buffer.codec)]
        digest = self._digest_call(seeds)
        nonfinite_on_cpu = any(buffer.nonfinite_at >= 0 for buffer in buffers)
        # The maxima of digest and -digest cancel only if all ranks have the same one.
        maxima = torch.tensor([nonfinite_on_cpu, digest, -digest], dtype=torch.int64, device="cpu")
        maxima = upload(maxima, buffers[0].values.device)
        nonfinite_indices = [flags[:1] for flags in self._flags if flags is not None]
        if nonfinite_indices:
            maxima[:1] |= (torch.cat(nonfinite_indices) != NO_INDEX).any()
        self._communicate(partial(dist.all_reduce, op=dist.ReduceOp.MAX, group=self.group), maxima)
        return torch.stack([maxima[0], maxima[1] + maxima[2]]) != 0

    def _digest_call(self, details: object) -> int:
        """Returns a checksum of ``details`` and of the arguments that all ranks must share."""
        call = self._call._replace(keys=[key or "" for key in self._call.keys])
        return zlib.crc32(repr((tuple(call), self.stats.codec, details)).encode())

    # ---------------------------------------------------------------------------------------- collectives

    def _all_reduce_buffer(self, buffer: EncodeBuffer, request: Request) -> None:
        """All-reduces a buffer of any kind; one that streams is read and stored as a whole."""
        in_memory = _InMemory(buffer) if buffer.is_streamed else buffer
        numel = len(in_memory.values)
        if buffer.gathers:  # it combines the vectors of all ranks by itself
            vectors = in_memory.values.new_empty(self.world, numel)
            self._all_gather(in_memory, vectors)
            buffer.store_gathered(vectors.unbind())
            return
        if self.world > 1:
            self._all_reduce(in_memory, request.mean, request.two_hops)
        buffer.store((0, numel), in_memory.values)  # hands the result to a buffer that streams

    def _all_reduce(self, buffer: EncodeBuffer, mean: bool, two_hops: bool) -> None:
        """Reduces in shards if `two_shot` selects that; otherwise every rank sums the packets of all."""
        numel = buffer.values.numel()
        dtype = str(buffer.values.dtype).removeprefix("torch.")
        buffer.correct_momentum()
        if numel and two_shot(buffer.codec, numel, self.world, dtype, two_hops=two_hops):
            self._all_reduce_in_shards(buffer, mean)
        else:
            buffer.add(self._gather_packets(buffer), buffer.values, mean=mean)

    def _all_reduce_in_shards(self, buffer: EncodeBuffer, mean: bool) -> None:
        """Each rank sums one shard, and sends that sum to all others."""
        if adds_again(buffer.codec, self.world):  # a sparse codec divides its bytes between both hops
            buffer.codec = for_two_hops(buffer.codec, self.world)
        spans = shards(buffer.values.numel(), self.world)
        shard = spans[self.rank]
        memory = _allocate(buffer, _count_elements(spans[0]))  # as for the largest shard
        sum_packet = _wrap_in_packet(buffer, _count_elements(shard), memory)
        if _count_elements(shard):
            packets = self._collect_shard(buffer, spans, feedback=False)
            buffer.encode_sum(packets, shard, sum_packet, buffer.packet_seed("sum", self.rank))
            self._flags.append(kernel_flags(sum_packet))
        else:
            self._exchange_spans(buffer, dict(enumerate(spans)), {})
        payloads = self._gather_payloads(buffer, _Message(sum_packet, memory))
        weight = 1.0 / self.world if mean else 1.0
        for sender, (start, stop) in enumerate(spans):
            if stop > start:
                packet = _wrap_in_packet(buffer, stop - start, payloads[sender])
                packet.seed = buffer.packet_seed("sum", sender, rank=sender)
                decode(packet, out=buffer.values[start:stop], weight=weight)

    def _reduce_scatter(self, buffer: EncodeBuffer, output: torch.Tensor, mean: bool) -> None:
        buffer.correct_momentum()
        shard_numel = output.numel()
        spans = [(rank * shard_numel, (rank + 1) * shard_numel) for rank in range(self.world)]
        packets = self._collect_shard(buffer, spans, feedback=True)
        if shard_numel:
            buffer.add(packets, output, mean=mean)

    def _all_gather(self, buffer: EncodeBuffer, output: torch.Tensor) -> None:
        buffer.correct_momentum()
        packets = dict(enumerate(self._gather_packets(buffer)))
        rows = output.view(self.world, buffer.values.numel())
        if buffer.keeps_all_bits() and output.dtype == buffer.values.dtype:
            del packets[self.rank]
            _copy_values(buffer.values, rows[self.rank])
        for sender, packet in packets.items():
            decode(packet, out=rows[sender])

    def _broadcast(self, buffer: EncodeBuffer, root: int) -> None:
        numel = buffer.values.numel()
        messages = {}
        if self.rank == root:
            buffer.correct_momentum()
            message = self._encode_for_all(buffer)
            messages = dict.fromkeys(range(self.world), message)
            payload = message.memory
        else:
            payload = _allocate(buffer, numel)
        if not buffer.codec.fixed_size:
            sizes = self._exchange_sizes(buffer, messages)
            payload = payload[: sizes.recv_nbytes[root]]
        self._communicate(partial(dist.broadcast, group=self.group, group_src=root), payload)
        if self.rank == root:
            self.stats.bytes_sent += (self.world - 1) * payload.numel()
        else:
            self.stats.bytes_received += payload.numel()
        if self.rank == root and buffer.keeps_all_bits():
            return  # the source is the result already, and other streams may be reading it
        packet = _wrap_in_packet(buffer, numel, payload)
        packet.seed = buffer.packet_seed("to all", 0, rank=root)
        decode(packet, out=buffer.values)

    def _all_to_all(
        self, buffer: EncodeBuffer, send_spans: Mapping[int, Span], outputs: Mapping[int, torch.Tensor]
    ) -> None:
        buffer.correct_momentum()
        recv_numels = {sender: output.numel() for sender, output in outputs.items()}
        for sender, packet in self._exchange_spans(buffer, send_spans, recv_numels).items():
            decode(packet, out=outputs[sender])
        start, stop = send_spans[self.rank]
        _copy_values(buffer.values[start:stop], outputs[self.rank])

    def _neighbor_exchange(
        self, buffer: EncodeBuffer, targets: Sequence[int], outputs: Mapping[int, torch.Tensor]
    ) -> None:
        buffer.correct_momentum()
        messages = {}
        if targets:
            messages = dict.fromkeys(targets, self._encode_for_all(buffer))
        recv_numels = {sender: output.numel() for sender, output in outputs.items()}
        for sender, packet in self._exchange_messages(buffer, messages, recv_numels).items():
            packet.seed = buffer.packet_seed("to all", 0, rank=sender)
            decode(packet, out=outputs[sender])

    # -------------------------------------------------------------------------------------------- packets

    def _encode(self, buffer: EncodeBuffer, span: Span, seed: int) -> _Message:
        memory = _allocate(buffer, _count_elements(span))
        packet = _wrap_in_packet(buffer, _count_elements(span), memory)
        buffer.encode(span, packet, seed=seed)
        self._flags.append(kernel_flags(packet))
        return _Message(packet, memory)

    def _encode_for_all(self, buffer: EncodeBuffer) -> _Message:
        return self._encode(buffer, (0, buffer.values.numel()), buffer.packet_seed("to all", 0))

    def _gather_packets(self, buffer: EncodeBuffer) -> list[Packet]:
        """Sends the buffer to all ranks; returns the packets of all, in order of rank."""
        payloads = self._gather_payloads(buffer, self._encode_for_all(buffer))
        packets = []
        for sender, payload in enumerate(payloads):
            packet = _wrap_in_packet(buffer, buffer.values.numel(), payload)
            packet.seed = buffer.packet_seed("to all", 0, rank=sender)
            packets.append(packet)
        return packets

    def _exchange_spans(
        self, buffer: EncodeBuffer, send_spans: Mapping[int, Span], recv_numels: Mapping[int, int]
    ) -> dict[int, Packet]:
        """Sends each other rank its span; returns the packets that they sent, by sender."""
        messages = {}
        for peer, span in send_spans.items():
            if peer != self.rank and _count_elements(span):
                messages[peer] = self._encode(buffer, span, buffer.packet_seed("to", peer))
        packets = self._exchange_messages(buffer, messages, recv_numels)
        for sender, packet in packets.items():
            packet.seed = buffer.packet_seed("to", self.rank, rank=sender)
        return packets

    def _collect_shard(self, buffer: EncodeBuffer, spans: Sequence[Span], *, feedback: bool) -> list[Packet]:
        """Sends span r to rank r; returns the packets of this rank's span from all ranks, its own exact.

        With ``feedback`` this rank's own part includes its residual. An all-reduce adds that later instead,
        when it encodes the sum.
        """
        numel = _count_elements(spans[self.rank])
        payload = buffer.values.new_empty(numel * buffer.values.element_size(), dtype=torch.uint8)
        exact_packet = wrap_payload(EXACT, numel, buffer.dtype, payload)
        buffer.encode_local_part(spans[self.rank], exact_packet, feedback=feedback)
        self._flags.append(kernel_flags(exact_packet))
        recv_numels = dict.fromkeys(range(self.world), numel)
        packets = self._exchange_spans(buffer, dict(enumerate(spans)), recv_numels)
        packets[self.rank] = exact_packet
        return [packets[sender] for sender in sorted(packets)]

    # ---------------------------------------------------------------------------------------------- bytes

    def _exchange_messages(
        self, buffer: EncodeBuffer, messages: Mapping[int, _Message], recv_numels: Mapping[int, int]
    ) -> dict[int, Packet]:
        """Sends ``messages[r]`` to rank r; returns the packets that the others sent, by sender."""
        ranks = range(self.world)
        numels = [recv_numels.get(peer, 0) for peer in ranks]
        numels[self.rank] = 0
        if buffer.codec.fixed_size:
            sizes = _Sizes(
                send_nbytes=[len(messages[peer].memory) if peer in messages else 0 for peer in ranks],
                recv_nbytes=[_padded_nbytes(buffer, numel) for numel in numels],
                recv_numels=numels,
            )
        else:
            sizes = self._exchange_sizes(buffer, messages)
        incoming = buffer.values.new_empty(sum(sizes.recv_nbytes), dtype=torch.uint8)
        payloads = [messages[peer].memory[: sizes.send_nbytes[peer]] for peer in sorted(messages)]
        outgoing = torch.cat(payloads) if payloads else incoming.new_empty(0)
        all_to_all = partial(
            dist.all_to_all_single,
            output_split_sizes=sizes.recv_nbytes,
            input_split_sizes=sizes.send_nbytes,
            group=self.group,
        )
        self._communicate(all_to_all, incoming, outgoing)
        self.stats.bytes_sent += outgoing.numel()
        self.stats.bytes_received += incoming.numel()
        # The senders cannot see this mismatch, so raising before the exchange would leave them waiting.
        if sizes.recv_numels != numels:
            raise PeerError(
                f"{self._call.collective}: expected {numels} elements from the ranks, but they sent "
                f"{sizes.recv_numels}; pass outputs of the sizes that are sent"
            )
        packets = {}
        for sender, payload in enumerate(torch.split(incoming, sizes.recv_nbytes)):
            if payload.numel():
                packets[sender] = _wrap_in_packet(buffer, numels[sender], payload)
        return packets

    def _gather_payloads(self, buffer: EncodeBuffer, message: _Message) -> list[torch.Tensor]:
        """Returns the payloads of all ranks. They travel padded to the size of the largest."""
        if buffer.codec.fixed_size:
            recv_nbytes = [message.memory.numel()] * self.world
        else:
            messages = dict.fromkeys(range(self.world), message)
            recv_nbytes = self._exchange_sizes(buffer, messages).recv_nbytes
        row_nbytes = max(recv_nbytes)
        rows = message.memory.new_empty(self.world, row_nbytes)
        all_gather = partial(torch_all_gather, group=self.group)
        self._communicate(all_gather, rows.view(-1), message.memory[:row_nbytes])
        self._count_per_peer(row_nbytes)
        return [rows[sender, :nbytes] for sender, nbytes in enumerate(recv_nbytes)]

    def _exchange_sizes(self, buffer: EncodeBuffer, messages: Mapping[int, _Message]) -> _Sizes:
        """Announces ``messages[r]`` to rank r, and waits for the device; for a codec without a fixed size.

        A digest of the call travels along. If two ranks differ in it, all raise PeerError.
        """
        numels_may_differ = self._call.collective in ("all_to_all", "neighbor_exchange")
        digest = self._digest_call((buffer.dtype, None if numels_may_differ else buffer.values.numel()))
        outgoing = _tabulate_sizes(messages, self.world, digest, buffer.values.device).to(self.comm_device)
        incoming = torch.empty_like(outgoing)
        self._communicate(partial(dist.all_to_all_single, group=self.group), incoming, outgoing)
        self._count_per_peer(outgoing[0].nbytes)
        table = Download(torch.cat([outgoing[:, :1], incoming], dim=1)).wait()  # the only wait
        send_nbytes, recv_nbytes, recv_numels, digests = table.T.tolist()
        for peer, peer_digest in enumerate(digests):
            if peer_digest != digest:
                raise PeerError(
                    f"{self._call.collective}: ranks {self.rank} and {peer} differ in collective, operation, "
                    "source, key, codec, dtype or size; pass the same at all ranks"
                )
        self._has_compared_calls = True
        return _Sizes(send_nbytes, recv_nbytes, recv_numels)

    def _communicate(self, collective: partial[Any], out: torch.Tensor, *inputs: torch.Tensor) -> None:
        """Calls ``collective(out, *inputs)``, one of torch's, with tensors on `comm_device`."""
        self.stopwatch.lap()
        tensors = [tensor.to(self.comm_device) for tensor in (out, *inputs)]
        if self.observer is not None:  # local SGD records the collectives of a call
            self.observer(collective, tensors)
        collective(*tensors, async_op=True).wait()  # with NCCL the stream waits, not the host
        if tensors[0] is not out:
            out.copy_(tensors[0])
        self.stopwatch.lap()

    def _count_per_peer(self, nbytes: int) -> None:
        self.stats.bytes_sent += (self.world - 1) * nbytes
        self.stats.bytes_received += (self.world - 1) * nbytes


def _tabulate_sizes(
    messages: Mapping[int, _Message], world: int, digest: int, device: torch.device
) -> torch.Tensor:
    """Returns a row (bytes, elements, digest) for each rank, without waiting for the encodes."""
    rows = [[0, 0, digest] for _ in range(world)]
    nbytes_on_gpu = {}
    for peer, message in messages.items():
        flags = kernel_flags(message.packet)
        if flags is None:
            rows[peer][0] = message.packet.payload.numel()
        else:
            nbytes_on_gpu[peer] = flags[1]
        rows[peer][1] = message.packet.numel
    table = upload(torch.tensor(rows, dtype=torch.int64, device="cpu"), device)
    if nbytes_on_gpu:
        table[:, 0] = torch.stack([nbytes_on_gpu.get(peer, table[peer, 0]) for peer in range(world)])
    return table


def _split_output(request: Request, out: torch.Tensor) -> dict[int, torch.Tensor]:
    """Returns the part of ``out`` for each sender, in a collective between pairs."""
    return {sender: out[start:stop] for sender, (start, stop) in request.recv_spans.items()}


def _copy_values(source: torch.Tensor, target: torch.Tensor) -> None:
    """Copies unless the call is in place. Like the kernels, this is invisible to autograd."""
    if target.data_ptr() != source.data_ptr():
        with torch.inference_mode():
            target.data.copy_(source)


def _count_elements(span: Span) -> int:
    return span[1] - span[0]


def _padded_nbytes(buffer: EncodeBuffer, numel: int) -> int:
    if not numel:
        return 0
    _, max_nbytes, _ = buffer.codec.layout(numel, buffer.dtype)
    return (max_nbytes + _ALIGN - 1) // _ALIGN * _ALIGN


def _allocate(buffer: EncodeBuffer, numel: int) -> torch.Tensor:
    """Returns zeroed memory for the largest payload of ``numel`` elements."""
    return torch.zeros(_padded_nbytes(buffer, numel), dtype=torch.uint8, device=buffer.values.device)


def _wrap_in_packet(buffer: EncodeBuffer, numel: int, memory: torch.Tensor) -> Packet:
    """Returns a packet at the start of ``memory``, to encode into or with a received payload."""
    _, max_nbytes, _ = buffer.codec.layout(numel, buffer.dtype)
    return wrap_payload(buffer.codec, numel, buffer.dtype, memory[:max_nbytes])


def _decodes_by_seed(codec: Codec) -> bool:
    """Returns whether a receiver needs the sender's seed, for random indices or a random rotation."""
    value_codec = codec.dense if isinstance(codec, Sparse) else codec
    return isinstance(codec, RandK) or isinstance(value_codec, Eden)
