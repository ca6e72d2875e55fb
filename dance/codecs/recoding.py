"""Encodes and decodes ``lossless`` packets, and converts them to and from uncompressed (``none``) ones."""

from __future__ import annotations

from collections.abc import Callable

from dance.codecs import Uncompressed, _native, lossless
from dance.codecs.arrays import CPU, Kind
from dance.codecs.checks import SIZES, meet
from dance.codecs.packet import Packet, nonfinite_error
from dance.errors import FrameError, NonFiniteError

NONE = Uncompressed()


def write_lossless(packet: Packet, address: int) -> Packet:
    """Encodes the array at ``address`` into the payload of ``packet``, and returns the packet."""
    jobs, device = lossless.job(address, packet.numel, packet._dtype), packet._memory[2]
    payload = _payload(packet, address)
    if device == CPU:
        packet._cut(_native.lossless_encode(jobs, *payload, digests=False)[0][0])
    else:
        from dance.codecs import lossless_cuda

        packet._cut(lossless_cuda.encode(jobs[0], payload[0], packet._kind, device)[0])
    return packet


def read_lossless(packet: Packet, address: int, kind: Kind) -> None:
    """Decodes into an array of ``kind`` in the packet's dtype; on the CPU FrameError leaves it unchanged."""
    described, device = (packet.numel, packet._dtype, *_payload(packet, address)), packet._memory[2]
    if device == CPU:
        lossless.check(*described)
        _native.lossless_decode(lossless.job(address, *described), digests=False)
        return
    from dance.codecs import lossless_cuda

    if lossless_cuda.decode(lossless.job(address, *described)[0], kind, device) is None:
        raise FrameError(f"lossless: the payload is not one of {packet.numel} elements")


def expanded(packet: Packet) -> Packet:
    """Returns an uncompressed packet with the same values."""
    kind, device, nbytes = packet._kind, packet._memory[2], SIZES[packet._dtype] * packet.numel
    data, address = _native.new_bytes(nbytes) if device == CPU else kind.new_payload(nbytes, device)
    read_lossless(packet, address, kind)
    plain = Packet(NONE, packet.shape, NONE.spec(0), kind, (address, nbytes, device, data, 0), packet.numel)
    plain._dtype = packet._dtype
    return plain


def recoded(packet: Packet, encode: Callable[[], Packet]) -> Packet:
    """Fills ``packet`` with the values of the uncompressed packet that ``encode`` returns."""
    _payload(packet, 0)  # sets the thread count
    try:
        plain = encode()
        plain.check_finite()  # on a GPU the error is deferred until this call
    except NonFiniteError as error:
        raise nonfinite_error(write_lossless(packet, error.packet._memory[0]), error.index) from None
    return write_lossless(packet, plain._memory[0])


def _payload(packet: Packet, address: int) -> tuple[int, int]:
    """Returns the payload's address and size; ValueError if it overlaps the array at ``address``."""
    payload, nbytes, _, _, _ = packet._memory
    if address and meet(address, SIZES[packet._dtype] * packet.numel, payload, nbytes):
        raise ValueError("lossless: the array shares memory with the packet; pass another out")
    _native.sync_threads_with_torch(packet.numel)
    return payload, nbytes
