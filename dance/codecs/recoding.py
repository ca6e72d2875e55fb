"""Encodes and decodes ``lossless`` packets, and converts them to and from uncompressed (``none``) ones.

On a GPU nothing here waits: the kernel leaves the size of a payload in the packet's flags.

The core can also return digests of the arrays, which only `dance.patches` needs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dance.codecs import Lossless, Uncompressed, _native, lossless
from dance.codecs.arrays import CPU, Kind
from dance.codecs.checks import ELEMENT_NBYTES, ranges_overlap
from dance.codecs.packet import Packet, nonfinite_error
from dance.errors import NonFiniteError

UNCOMPRESSED = Uncompressed()
_SIZE_FLAG_OFFSET = 8  # the second int64 of the flags


def write_lossless(packet: Packet, address: int) -> Packet:
    """Encodes the array at ``address`` into the payload of ``packet``, and returns the packet."""
    job = _make_job(packet, address)
    device = packet._device
    if device == CPU:
        _native.sync_threads_with_torch(packet.numel)
        [job_result] = _native.lossless_encode([job], packet._address, packet._payload_nbytes, digests=False)
        nbytes, _, _, _ = job_result  # only `dance.patches` needs the other fields
        packet._resize_payload(nbytes)
    elif packet.numel:
        kind = packet._kind
        packet._flags, flags_address = kind.new_flags(device)
        packet._stream, stream_address = kind.stream(device)
        scratch, scratch_address = kind.new_payload(_native.lossless_cuda_packet_scratch_nbytes(job), device)
        size_address = flags_address + _SIZE_FLAG_OFFSET
        _native.lossless_cuda_encode_packet(job, size_address, scratch_address, device, stream_address)
        del scratch  # safe: the allocators of torch and CuPy reuse memory in stream order
    return packet


def read_lossless(packet: Packet, address: int, kind: Kind) -> None:
    """Decodes into the array of ``kind`` at ``address``, which has the packet's dtype.

    On the CPU an invalid payload raises FrameError and changes nothing. A GPU skips invalid chunks.
    """
    job = _make_job(packet, address)
    device = packet._device
    if device == CPU:
        _native.sync_threads_with_torch(packet.numel)
        lossless.check(packet.numel, packet._dtype, packet._address, packet._payload_nbytes)
        _native.lossless_decode([job], digests=False)
    elif packet.numel:
        stream, stream_address = kind.stream(device)
        packet._order_after_encode(kind, stream)
        scratch, scratch_address = kind.new_payload(_native.lossless_cuda_packet_scratch_nbytes(job), device)
        _native.lossless_cuda_decode_packet(job, scratch_address, device, stream_address)
        del scratch


def can_sum_in_slices(packets: Sequence[Packet]) -> bool:
    """Returns whether `sum_in_slices` takes these packets: lossless and uncompressed ones on the CPU."""
    codecs = {type(packet.codec) for packet in packets}
    if Lossless not in codecs or not codecs <= {Lossless, Uncompressed}:
        return False
    return all(packet._device == CPU and packet.numel == packets[0].numel > 0 for packet in packets)


def sum_in_slices(
    packets: Sequence[Packet], weight: float, address: int, dtype: int, *, is_lossless: bool
) -> tuple[int, int]:
    """Writes the sum to an array or a payload; returns the payload's first non-finite index and its bytes."""
    numel = packets[0].numel
    _native.sync_threads_with_torch(numel)
    addends = []
    for packet in packets:
        is_coded = type(packet.codec) is Lossless
        if is_coded:
            lossless.check(numel, packet._dtype, packet._address, packet._payload_nbytes)
        addends.append((packet._address, packet._payload_nbytes, packet._dtype, is_coded))
    return _native.lossless_sum(addends, numel, weight, address, dtype, is_lossless)


def expand_lossless(packet: Packet) -> Packet:
    """Returns an uncompressed packet with the same values."""
    kind = packet._kind
    device = packet._device
    nbytes = ELEMENT_NBYTES[packet._dtype] * packet.numel
    if device == CPU:
        payload, address = _native.new_bytes(nbytes)
    else:
        payload, address = kind.new_payload(nbytes, device)
    read_lossless(packet, address, kind)
    memory = (address, nbytes, device, payload, 0)  # the last field is a dtype, which is 0 for payloads
    spec = UNCOMPRESSED.spec(numel=0)  # this codec's parameters are the same for every size
    uncompressed = Packet(UNCOMPRESSED, packet.shape, spec, kind, memory, packet.numel)
    uncompressed._dtype = packet._dtype
    if device != CPU:
        uncompressed._stream, _ = kind.stream(device)
    return uncompressed


def recode_lossless(packet: Packet, encode_uncompressed: Callable[[], Packet]) -> Packet:
    """Fills ``packet`` with the values of an uncompressed packet, and takes over its non-finite report."""
    try:
        uncompressed = encode_uncompressed()
    except NonFiniteError as error:
        write_lossless(packet, error.packet._address)  # the error carries the finished packet
        raise nonfinite_error(packet, error.index) from None
    write_lossless(packet, uncompressed._address)
    if uncompressed._flags is not None:
        packet._kind.assign(packet._flags[:1], uncompressed._flags[:1])  # the non-finite index; no wait
        packet._raises_nonfinite = True
    return packet


def _make_job(packet: Packet, address: int) -> tuple[int, ...]:
    """Returns the core's arguments; ValueError if the payload overlaps the array at ``address``."""
    if ranges_overlap(
        address, ELEMENT_NBYTES[packet._dtype] * packet.numel, packet._address, packet._payload_nbytes
    ):
        raise ValueError("lossless: the array shares memory with the packet; pass another out")
    return lossless.make_job(address, packet.numel, packet._dtype, packet._address, packet._payload_nbytes)
