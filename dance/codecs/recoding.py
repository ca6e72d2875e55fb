"""Encodes and decodes ``lossless`` packets, and converts them to and from uncompressed (``none``) ones.

On a GPU the kernel leaves the size of a payload in the packet's flags, so nothing waits. Packets of codecs in
Python are expanded here as well, through the host.

The core can also return digests of the arrays, which only `dance.patches` needs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from dance.base.eager import run_eagerly
from dance.codecs import Lossless, Uncompressed, _native, lossless
from dance.codecs.arrays import CPU, Kind, Memory, kind_of
from dance.codecs.arrays.kind import ALL_FINITE, FLOAT32, HostBytes
from dance.codecs.checks import ELEMENT_NBYTES, ranges_overlap
from dance.codecs.packet import Packet, nonfinite_error, split_python_payload
from dance.codecs.python import call_decode
from dance.errors import NonFiniteError

UNCOMPRESSED = Uncompressed()
_UNCOMPRESSED_SPEC = UNCOMPRESSED.spec(numel=0)  # its parameters are the same for every size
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


def sum_in_slices(packets: Sequence[Packet], weight: float, out: Memory, *, add: bool = False) -> None:
    """Writes the weighted sum of ``packets`` to an array, or adds it."""
    address, numel, _, _, dtype = out
    for packet in packets:
        _check_apart(packet, address, dtype)
    _native.sync_threads_with_torch(numel)
    _native.lossless_decode_sum(_list_addends(packets), numel, weight, address, dtype, add)


def encode_in_slices(
    packet: Packet,
    nonfinite: str,
    *,
    operation: int = 0,
    x: int = 0,
    state: tuple[int, int] = (0, 0),
    addends: Sequence[Packet] = (),
    weight: float = 1.0,
    reports_overflow: bool = False,
) -> Packet:
    """Fills a lossless packet on the CPU with the values that the codec ``none`` would send.

    The input is at the address ``x``, or is the sum of ``addends``. ``state`` is an address and a dtype.
    """
    for address, dtype in ((x, packet._dtype), state):
        if address:
            _check_apart(packet, address, dtype)
    _native.sync_threads_with_torch(packet.numel)
    arrays = (x, packet._dtype, *state, packet.numel, packet._address)
    nonfinite_index, nbytes = _native.lossless_encode_values(
        _list_addends(addends), weight, operation, *arrays, reports_overflow
    )
    packet._resize_payload(nbytes)
    if nonfinite_index != ALL_FINITE and nonfinite == "raise":
        raise nonfinite_error(packet, nonfinite_index)
    return packet


def _list_addends(packets: Sequence[Packet]) -> list[tuple[int, int, int, bool]]:
    """Returns the core's description of each packet; FrameError if a lossless one is invalid."""
    addends = []
    for packet in packets:
        is_coded = type(packet.codec) is Lossless
        if is_coded:
            lossless.check(packet.numel, packet._dtype, packet._address, packet._payload_nbytes)
        addends.append((packet._address, packet._payload_nbytes, packet._dtype, is_coded))
    return addends


def expand(packet: Packet) -> Packet:
    """Returns ``packet`` if the general kernels can read it, or else an uncompressed one of its values."""
    if type(packet.codec) is Lossless:
        return _expand_lossless(packet)
    return _expand_python(packet) if packet.codec.is_python else packet


@run_eagerly
def _expand_python(packet: Packet) -> Packet:
    values = call_decode(*split_python_payload(packet)) if packet.numel else np.empty(0, np.float32)
    payload = cast_on_host(values.reshape(-1).view(np.uint8), FLOAT32, packet._dtype)
    return wrap_uncompressed(packet, payload, packet._dtype)


def cast_on_host(source: HostBytes, dtype: int, new_dtype: int) -> HostBytes:
    """Returns a copy of finite elements in another dtype; the core also knows bfloat16, and saturates."""
    numel = source.size // ELEMENT_NBYTES[dtype]
    result, address = _native.new_bytes(numel * ELEMENT_NBYTES[new_dtype])
    packet = (_UNCOMPRESSED_SPEC, dtype, 0, _native.address(source), source.size)  # 0 is the seed
    _native.decode(*packet, address, new_dtype, numel, False, 1.0, CPU, 0, 0)  # no stream and no scratch
    return result


def wrap_uncompressed(like: Packet, elements: HostBytes, dtype: int) -> Packet:
    """Returns an uncompressed packet of ``elements``, with the shape, library and device of ``like``."""
    payload = elements if like._device == CPU else like._kind.from_host(elements, like._device)
    memory = kind_of(payload, "payload").payload(payload, "payload")
    packet = Packet(UNCOMPRESSED, like.shape, _UNCOMPRESSED_SPEC, like._kind, memory, like.numel)
    packet._dtype = dtype
    if like._device != CPU:
        packet._stream, _ = like._kind.stream(like._device)
    return packet


def _expand_lossless(packet: Packet) -> Packet:
    kind = packet._kind
    device = packet._device
    nbytes = ELEMENT_NBYTES[packet._dtype] * packet.numel
    if device == CPU:
        payload, address = _native.new_bytes(nbytes)
    else:
        payload, address = kind.new_payload(nbytes, device)
    read_lossless(packet, address, kind)
    memory = (address, nbytes, device, payload, 0)  # the last field is a dtype, which is 0 for payloads
    uncompressed = Packet(UNCOMPRESSED, packet.shape, _UNCOMPRESSED_SPEC, kind, memory, packet.numel)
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
    """Returns the core's arguments for the array at ``address``."""
    _check_apart(packet, address, packet._dtype)
    return lossless.make_job(address, packet.numel, packet._dtype, packet._address, packet._payload_nbytes)


def _check_apart(packet: Packet, address: int, dtype: int) -> None:
    if ranges_overlap(address, ELEMENT_NBYTES[dtype] * packet.numel, packet._address, packet._payload_nbytes):
        raise ValueError("lossless: the array shares memory with the packet; pass another out")
