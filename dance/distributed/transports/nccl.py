"""The NCCL transport: payloads that stay on the GPU, moved by torch's own collectives of raw bytes.

Everything is enqueued in the current stream, on the caller's thread and without waiting. There are no headers
and no checksums: all ranks know the sizes beforehand, and the kernels check indices. Receivers derive a
packet's seed from its sender. If the CUDA kernels are unusable, the same code encodes on the CPU.
Only for ``lossless`` does the host wait, once per hop: NCCL must be told the sizes, which are sent first.

An all-reduce of several buffers gathers their payloads and its error flags in one collective, because each
collective waits for the link's delay after the one before it.

With momentum, the velocity advances once before a call's first encode. A buffer *keeps all bits* if its
packets decode to exactly its input.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs.arrays.kind import NO_INDEX
from dance.codecs.coding import decode
from dance.codecs.packet import Packet, kernel_flags, wrap_payload
from dance.distributed.devices.streams import Download, Stopwatch, upload
from dance.distributed.engine.buffers import EXACT, EncodeBuffer
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.request import CallId, Request
from dance.distributed.transports.direct import torch_all_gather
from dance.distributed.transports.nccl_messages import (
    ALIGN,
    InMemory,
    Message,
    Sizes,
    allocate,
    can_share_message,
    copy_values,
    count_elements,
    decode_sums,
    decodes_by_seed,
    padded_nbytes,
    split_output,
    sums_in_shards,
    tabulate_sizes,
    wrap_gathered,
    wrap_in_packet,
)
from dance.distributed.transports.transport import Observer, PlainCall, Transport
from dance.errors import PeerError
from dance.plan import Span, adds_again, for_two_hops, shards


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
        self._observer: Observer | None = None
        self._flags: list[torch.Tensor | None] = []  # the `kernel_flags` of each packet encoded here
        self._maxima: torch.Tensor | None = None  # of `_describe_call`, if they came with the payloads
        self._first_described: EncodeBuffer | None = None  # the first buffer that those maxima cover
        self._has_compared_calls = False  # in an exchange of sizes within `group`

    def with_group(self, group: dist.ProcessGroup) -> Nccl:
        transport = copy(self)
        transport.group = group
        transport.rank = group.rank()
        transport.world = group.size()
        return transport

    def run(self, request: Request, buffers: Sequence[EncodeBuffer], out: torch.Tensor) -> None:
        match request.collective:
            case "all_reduce" if self.world > 1 and len(buffers) > 1 and all(map(can_share_message, buffers)):
                self._all_reduce(buffers, request)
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
                self._all_to_all(buffers[0], request.send_spans, split_output(request, out))
            case "neighbor_exchange":
                self._neighbor_exchange(buffers[0], list(request.send_spans), split_output(request, out))

    def run_plain(self, group: dist.ProcessGroup, calls: Sequence[PlainCall]) -> None:
        """Executes uncompressed collectives of torch in ``group``, as a part of this call."""
        for collective, tensor in calls:
            self._communicate(partial(collective, group=group), tensor)

    def observe(self, observer: Observer) -> None:
        self._observer = observer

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
        maxima = self._maxima
        if maxima is None or self._first_described is not buffers[0]:  # a slice covers only a part
            maxima = self._describe_call(buffers)
            self._communicate(partial(dist.all_reduce, op=dist.ReduceOp.MAX, group=self.group), maxima)
        return torch.stack([maxima[0], maxima[1] + maxima[2]]) != 0

    def _describe_call(self, buffers: Sequence[EncodeBuffer]) -> torch.Tensor:
        """Returns the numbers whose maxima over the ranks give the error flags; after the last encode."""
        seeds = [(int(buffer.seed), buffer.step) for buffer in buffers if decodes_by_seed(buffer.codec)]
        digest = self._digest_call(seeds)
        nonfinite_on_cpu = any(buffer.nonfinite_at >= 0 for buffer in buffers)
        # The maxima of digest and -digest cancel only if all ranks have the same one.
        numbers = torch.tensor([nonfinite_on_cpu, digest, -digest], dtype=torch.int64, device="cpu")
        numbers = upload(numbers, buffers[0].values.device)
        nonfinite_indices = [flags[:1] for flags in self._flags if flags is not None]
        if nonfinite_indices:
            numbers[:1] |= (torch.cat(nonfinite_indices) != NO_INDEX).any()
        return numbers

    def _digest_call(self, details: object) -> int:
        """Returns a checksum of ``details`` and of the arguments that all ranks must share."""
        call = self._call._replace(keys=[key or "" for key in self._call.keys])
        return zlib.crc32(repr((tuple(call), self.stats.codec, details)).encode())

    # ---------------------------------------------------------------------------------------- collectives

    def _all_reduce_buffer(self, buffer: EncodeBuffer, request: Request) -> None:
        """All-reduces a buffer of any kind; one that streams is read and stored as a whole."""
        in_memory = InMemory(buffer) if buffer.is_streamed else buffer
        numel = len(in_memory.values)
        if buffer.gathers:  # it combines the vectors of all ranks by itself
            vectors = in_memory.values.new_empty(self.world, numel)
            self._all_gather(in_memory, vectors)
            buffer.store_gathered(vectors.unbind())
            return
        if self.world > 1:
            self._all_reduce([in_memory], request)
        buffer.store((0, numel), in_memory.values)  # hands the result to a buffer that streams

    def _all_reduce(self, buffers: Sequence[EncodeBuffer], request: Request) -> None:
        """Reduces in shards if `two_shot` selects that; otherwise every rank sums the packets of all."""
        are_sharded = [sums_in_shards(buffer, self.world, request) for buffer in buffers]
        divisor = self.world if request.mean else 1
        messages = []
        for buffer, is_sharded in zip(buffers, are_sharded, strict=True):
            buffer.correct_momentum()
            messages.append(self._sum_shard(buffer, divisor) if is_sharded else self._encode_for_all(buffer))
        gathered: Sequence[Sequence[torch.Tensor]]
        if len(buffers) == 1:
            gathered = [self._gather_payloads(buffers[0], messages[0])]
        else:
            gathered = self._gather_with_flags(buffers, messages)
        for buffer, is_sharded, payloads in zip(buffers, are_sharded, gathered, strict=True):
            if is_sharded:
                decode_sums(buffer, payloads, divisor)
            else:
                buffer.add(wrap_gathered(buffer, payloads), buffer.values, mean=request.mean)

    def _sum_shard(self, buffer: EncodeBuffer, divisor: int) -> Message:
        """Each rank sums one shard, and returns that sum for all others, with headroom for ``divisor``."""
        if adds_again(buffer.codec, self.world):  # a sparse codec divides its bytes between both hops
            buffer.codec = for_two_hops(buffer.codec, self.world)
        spans = shards(buffer.values.numel(), self.world)
        shard = spans[self.rank]
        memory = allocate(buffer, count_elements(spans[0]))  # as for the largest shard
        sum_packet = wrap_in_packet(buffer, count_elements(shard), memory)
        if count_elements(shard):
            packets = self._collect_shard(buffer, spans, feedback=False)
            seed = buffer.packet_seed("sum", self.rank)
            buffer.encode_sum(packets, shard, sum_packet, seed, buffer.find_headroom(divisor))
            self._flags.append(kernel_flags(sum_packet))
        else:
            self._exchange_spans(buffer, dict(enumerate(spans)), {})
        return Message(sum_packet, memory)

    def _reduce_scatter(self, buffer: EncodeBuffer, output: torch.Tensor, mean: bool) -> None:
        buffer.correct_momentum()
        shard_numel = output.numel()
        spans = [(rank * shard_numel, (rank + 1) * shard_numel) for rank in range(self.world)]
        packets = self._collect_shard(buffer, spans, feedback=True)
        if shard_numel:
            buffer.add(packets, output, mean=mean)

    def _all_gather(self, buffer: EncodeBuffer, output: torch.Tensor) -> None:
        buffer.correct_momentum()
        payloads = self._gather_payloads(buffer, self._encode_for_all(buffer))
        packets = dict(enumerate(wrap_gathered(buffer, payloads)))
        rows = output.view(self.world, buffer.values.numel())
        if buffer.keeps_all_bits() and output.dtype == buffer.values.dtype:
            del packets[self.rank]
            copy_values(buffer.values, rows[self.rank])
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
            payload = allocate(buffer, numel)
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
        packet = wrap_in_packet(buffer, numel, payload)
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
        copy_values(buffer.values[start:stop], outputs[self.rank])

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

    def _encode(self, buffer: EncodeBuffer, span: Span, seed: int) -> Message:
        memory = allocate(buffer, count_elements(span))
        packet = wrap_in_packet(buffer, count_elements(span), memory)
        buffer.encode(span, packet, seed=seed)
        self._flags.append(kernel_flags(packet))
        return Message(packet, memory)

    def _encode_for_all(self, buffer: EncodeBuffer) -> Message:
        return self._encode(buffer, (0, buffer.values.numel()), buffer.packet_seed("to all", 0))

    def _exchange_spans(
        self, buffer: EncodeBuffer, send_spans: Mapping[int, Span], recv_numels: Mapping[int, int]
    ) -> dict[int, Packet]:
        """Sends each other rank its span; returns the packets that they sent, by sender."""
        messages = {}
        for peer, span in send_spans.items():
            if peer != self.rank and count_elements(span):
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
        numel = count_elements(spans[self.rank])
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
        self, buffer: EncodeBuffer, messages: Mapping[int, Message], recv_numels: Mapping[int, int]
    ) -> dict[int, Packet]:
        """Sends ``messages[r]`` to rank r; returns the packets that the others sent, by sender."""
        ranks = range(self.world)
        numels = [recv_numels.get(peer, 0) for peer in ranks]
        numels[self.rank] = 0
        if buffer.codec.fixed_size:
            sizes = Sizes(
                send_nbytes=[len(messages[peer].memory) if peer in messages else 0 for peer in ranks],
                recv_nbytes=[padded_nbytes(buffer, numel) for numel in numels],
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
                packets[sender] = wrap_in_packet(buffer, numels[sender], payload)
        return packets

    def _gather_payloads(self, buffer: EncodeBuffer, message: Message) -> list[torch.Tensor]:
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

    def _gather_with_flags(
        self, buffers: Sequence[EncodeBuffer], messages: Sequence[Message]
    ) -> list[Sequence[torch.Tensor]]:
        """Returns for each message the payloads of all ranks, and keeps the maxima for the error flags."""
        numbers = self._describe_call(buffers).view(torch.uint8)
        padding = numbers[: ALIGN - len(numbers)]
        parts = [*(message.memory for message in messages), numbers, padding]
        row = torch.cat(parts)
        rows = row.new_empty(self.world, len(row))
        self._communicate(partial(torch_all_gather, group=self.group), rows.view(-1), row)
        self._count_per_peer(len(row) - ALIGN)
        *payloads, gathered_numbers, _ = torch.split(rows, [len(part) for part in parts], dim=1)
        self._maxima = gathered_numbers.view(torch.int64).amax(0)
        self._first_described = buffers[0]
        return [payloads_by_rank.unbind() for payloads_by_rank in payloads]

    def _exchange_sizes(self, buffer: EncodeBuffer, messages: Mapping[int, Message]) -> Sizes:
        """Announces ``messages[r]`` to rank r, and waits for the device; for a codec without a fixed size.

        A digest of the call travels along. If two ranks differ in it, all raise PeerError.
        """
        numels_may_differ = self._call.collective in ("all_to_all", "neighbor_exchange")
        digest = self._digest_call((buffer.dtype, None if numels_may_differ else buffer.values.numel()))
        outgoing = tabulate_sizes(messages, self.world, digest, buffer.values.device).to(self.comm_device)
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
        return Sizes(send_nbytes, recv_nbytes, recv_numels)

    def _communicate(self, collective: partial[Any], out: torch.Tensor, *inputs: torch.Tensor) -> None:
        """Calls ``collective(out, *inputs)``, one of torch's, with tensors on `comm_device`."""
        self.stopwatch.lap()
        tensors = [tensor.to(self.comm_device) for tensor in (out, *inputs)]
        if self._observer is not None:
            self._observer(collective, tensors)
        collective(*tensors, async_op=True).wait()  # with NCCL the stream waits, not the host
        if tensors[0] is not out:
            out.copy_(tensors[0])
        self.stopwatch.lap()

    def _count_per_peer(self, nbytes: int) -> None:
        self.stats.bytes_sent += (self.world - 1) * nbytes
        self.stats.bytes_received += (self.world - 1) * nbytes
