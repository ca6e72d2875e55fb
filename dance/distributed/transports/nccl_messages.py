"""The messages of the NCCL transport: their memory, their sizes, and the packets in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from dance.codecs import Codec
from dance.codecs.coding import decode
from dance.codecs.dense import Eden
from dance.codecs.packet import Packet, kernel_flags, wrap_payload
from dance.codecs.sparse import RandK, Sparse
from dance.distributed.devices.streams import upload
from dance.distributed.engine.buffers import EncodeBuffer
from dance.distributed.engine.request import Request, format_dtype
from dance.plan import Span, shards, two_shot

ALIGN = 32  # payloads start at multiples of a GPU's memory sector, which suits the widest loads


class InMemory(EncodeBuffer):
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
class Message:
    """A packet to send. Its payload lies at the start of ``memory``, followed by zeros."""

    packet: Packet
    memory: torch.Tensor


@dataclass(frozen=True)
class Sizes:
    """The sizes of the messages of one hop, by peer."""

    send_nbytes: list[int]
    recv_nbytes: list[int]
    recv_numels: list[int]


def tabulate_sizes(
    messages: Mapping[int, Message], world: int, digest: int, device: torch.device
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


def split_output(request: Request, out: torch.Tensor) -> dict[int, torch.Tensor]:
    """Returns the part of ``out`` for each sender, in a collective between pairs."""
    return {sender: out[start:stop] for sender, (start, stop) in request.recv_spans.items()}


def copy_values(source: torch.Tensor, target: torch.Tensor) -> None:
    """Copies unless the call is in place. Like the kernels, this is invisible to autograd."""
    if target.data_ptr() != source.data_ptr():
        with torch.inference_mode():
            target.data.copy_(source)


def count_elements(span: Span) -> int:
    return span[1] - span[0]


def padded_nbytes(buffer: EncodeBuffer, numel: int) -> int:
    if not numel:
        return 0
    _, max_nbytes, _ = buffer.codec.layout(numel, buffer.dtype)
    return (max_nbytes + ALIGN - 1) // ALIGN * ALIGN


def allocate(buffer: EncodeBuffer, numel: int) -> torch.Tensor:
    """Returns zeroed memory for the largest payload of ``numel`` elements."""
    return torch.zeros(padded_nbytes(buffer, numel), dtype=torch.uint8, device=buffer.values.device)


def wrap_in_packet(buffer: EncodeBuffer, numel: int, memory: torch.Tensor) -> Packet:
    """Returns a packet at the start of ``memory``, to encode into or with a received payload."""
    _, max_nbytes, _ = buffer.codec.layout(numel, buffer.dtype)
    return wrap_payload(buffer.codec, numel, buffer.dtype, memory[:max_nbytes])


def decodes_by_seed(codec: Codec) -> bool:
    """Returns whether a receiver needs the sender's seed, for random indices or a random rotation."""
    value_codec = codec.dense if isinstance(codec, Sparse) else codec
    return isinstance(codec, RandK) or isinstance(value_codec, Eden)


def can_share_message(buffer: EncodeBuffer) -> bool:
    """Returns whether the buffer's payload can travel with those of others in an all-reduce."""
    return buffer.codec.fixed_size and not buffer.gathers and not buffer.is_streamed


def sums_in_shards(buffer: EncodeBuffer, world: int, request: Request) -> bool:
    numel = buffer.values.numel()
    dtype = format_dtype(buffer.values.dtype)
    return numel > 0 and two_shot(buffer.codec, numel, world, dtype, two_hops=request.two_hops)


def wrap_gathered(buffer: EncodeBuffer, payloads: Sequence[torch.Tensor]) -> list[Packet]:
    """Returns the packets in which each rank has sent its whole buffer to all."""
    packets = []
    for sender, payload in enumerate(payloads):
        packet = wrap_in_packet(buffer, buffer.values.numel(), payload)
        packet.seed = buffer.packet_seed("to all", 0, rank=sender)
        packets.append(packet)
    return packets


def decode_sums(buffer: EncodeBuffer, payloads: Sequence[torch.Tensor], divisor: int) -> None:
    """Writes the sum of each rank's shard to the buffer, divided by ``divisor``."""
    weight = buffer.find_headroom(divisor) / divisor
    for sender, (start, stop) in enumerate(shards(buffer.values.numel(), len(payloads))):
        if stop > start:
            packet = wrap_in_packet(buffer, stop - start, payloads[sender])
            packet.seed = buffer.packet_seed("sum", sender, rank=sender)
            if divisor == 1 and buffer.values.dtype == torch.float16:
                buffer.store_float16_sum((start, stop), packet)
            else:
                decode(packet, out=buffer.values[start:stop], weight=weight)
