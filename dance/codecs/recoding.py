"""Packets of the codec ``lossless``, which are packets of ``none`` in fewer bytes."""

from __future__ import annotations

from collections.abc import Callable

from dance.codecs import Uncompressed, _native, lossless
from dance.codecs.arrays import CPU
from dance.codecs.checks import SIZES, meet
from dance.codecs.packet import Packet, nonfinite_error
from dance.errors import NonFiniteError

NONE = Uncompressed()


def write_lossless(packet: Packet, address: int) -> Packet:
    """Encodes the array at ``address`` into the payload of ``packet``, and returns that."""
    jobs = lossless.job(address, packet.numel, packet._dtype)
    packet._cut(_native.lossless_encode(jobs, *_payload(packet, address), digests=False)[0][0])
    return packet


def read_lossless(packet: Packet, address: int) -> None:
    """Decodes into the array at ``address``, which has the packet's dtype; FrameError leaves it unchanged."""
    described = packet.numel, packet._dtype, *_payload(packet, address)
    lossless.check(*described)
    _native.lossless_decode(lossless.job(address, *described), digests=False)


def expanded(packet: Packet) -> Packet:
    """Returns the packet of ``none`` with the same values."""
    data, address = _native.new_bytes(SIZES[packet._dtype] * packet.numel)
    read_lossless(packet, address)
    memory = address, data.size, CPU, data, 0
    plain = Packet(NONE, packet.shape, NONE.spec(0), packet._kind, memory, packet.numel)
    plain._dtype = packet._dtype
    return plain


def recoded(packet: Packet, encode: Callable[[], Packet]) -> Packet:
    """Fills ``packet`` with the values of the packet of ``none`` that ``encode`` returns."""
    _payload(packet, 0)  # before a residual changes
    try:
        plain = encode()
    except NonFiniteError as error:
        raise nonfinite_error(write_lossless(packet, error.packet._memory[0]), error.index) from None
    return write_lossless(packet, plain._memory[0])


def _payload(packet: Packet, address: int) -> tuple[int, int]:
    """Returns the address and size of a payload that the core can use beside the array at ``address``."""
    payload, nbytes, device, _, _ = packet._memory
    if device != CPU:
        raise ValueError("lossless: runs on the CPU; pass x.cpu()")
    if address and meet(address, SIZES[packet._dtype] * packet.numel, payload, nbytes):
        raise ValueError("lossless: the array shares memory with the packet; pass another out")
    _native.sync_threads_with_torch(packet.numel)
    return payload, nbytes
