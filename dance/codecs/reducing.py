"""Sums packets into an array or into another packet, in one pass of the compiled core.

The core's `Reduction` is set up in steps: ``add`` each packet, name the destination with ``store`` (an array)
or ``encode`` (a packet), and ``run``. The address 0 stands for no array.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from dance.codecs import Codec, Like, Lossless, _native
from dance.codecs import codec as to_codec
from dance.codecs.arrays import CPU, KINDS, Array, Kind, Memory, kind_of
from dance.codecs.arrays.kind import ALL_FINITE
from dance.codecs.checks import (
    ELEMENT_NBYTES,
    check_no_overlap,
    check_options,
    check_packets,
    check_size_and_device,
    make_out_error,
    ranges_overlap,
)
from dance.codecs.gpu import new_scratch, prepare_gpu_encode
from dance.codecs.packet import Packet, nonfinite_error
from dance.codecs.python_packets import recode_python
from dance.codecs.recoding import (
    UNCOMPRESSED,
    can_sum_in_slices,
    encode_in_slices,
    expand,
    recode_lossless,
    sum_in_slices,
)


def reduce(
    packets: Sequence[Packet],
    *,
    codec: Like | None = None,
    mean: bool = False,
    out: Array = None,
    seed: int = 0,
    nonfinite: str = "raise",
    residual: Array = None,
) -> Any:
    """Sums packets in float32, in order and in one pass over memory.

    Args:
        packets: Packets of one size and device; their codecs may differ.
        codec: Encode the sum with this codec; ``seed`` and ``nonfinite`` are those of `encode`.
        mean: Multiply each packet by float32(1 / number of packets).
        out: The array to overwrite or, with ``codec``, the packet to reuse.
        residual: With ``codec``, a residual as in `encode_feedback`. Neither it nor ``out`` may overlap an
            input.

    Returns:
        An array like that of the first packet or, with ``codec``, a `Packet` of its dtype.

    Raises:
        FrameError: A CPU payload is invalid; nothing is changed.
        NonFiniteError: The sum to encode is not finite. The residual is already updated: send
            ``error.packet`` or restore the residual.

    Example:
        >>> mean = dance.reduce([dance.encode(x, "int8") for x in torch.randn(4, 1024)], mean=True)
    """
    if type(packets) is not list or not packets or not all(type(packet) is Packet for packet in packets):
        check_packets(packets)  # slower, and also accepts other sequences
    seed = check_options("reduce", seed, nonfinite)  # returns the seed as a plain int
    weight = float(np.float32(1.0 / len(packets))) if mean else 1.0
    if codec is not None:
        return encode_weighted_sum(packets, weight, codec, residual, seed, nonfinite, out)
    if residual is not None:
        raise ValueError("reduce: a residual keeps the error of an encode; pass codec, too")
    if isinstance(out, Packet):
        raise ValueError("reduce: without codec the sum is an array, but out is a Packet; pass codec, too")
    reduction = None
    if not can_sum_in_slices(packets):
        packets = list(map(expand, packets))
        reduction = _prepare_reduction(packets, weight, is_encoded=False)
    first_packet = packets[0]
    kind = first_packet._kind  # its stream and scratch memory serve for an `out` of any library
    device = first_packet._device
    if out is None:
        out_memory = kind.new_output(first_packet.shape, device, first_packet._dtype)
    else:
        out_memory = _open_output("out", out, packets)
    out_address, _, _, out_owner, out_dtype = out_memory
    if reduction is None:
        sum_in_slices(packets, weight, out_memory)
    else:
        reduction.store(out_address, out_dtype)
        _run_reduction(reduction, kind, device)
    # For a DLPack library the owner is a NumPy array, which `result` converts to that library.
    return kind.result(out_owner) if out is None else out


def encode_weighted_sum(
    packets: Sequence[Packet],
    weight: float,
    codec_like: Like,
    residual: Array,
    seed: int,
    nonfinite: str,
    out: Packet | None,
    reports_overflow: bool = False,
) -> Packet:
    """Encodes the weighted sum of ``packets`` into a packet; see `reduce` and `encode_addend`."""
    codec = codec_like if isinstance(codec_like, Codec) else to_codec(codec_like)
    if out is not None and not isinstance(out, Packet):
        raise make_out_error("reduce: with codec", out)
    is_sliced = isinstance(codec, Lossless) and residual is None and can_sum_in_slices(packets)
    if not is_sliced or any(out is packet for packet in packets):
        packets = list(map(expand, packets))
        reduction = _prepare_reduction(packets, weight, is_encoded=True)
        return _encode_sum(reduction, packets, codec, residual, seed, nonfinite, out, reports_overflow)
    packet = _prepare_packet(packets, codec, seed, out)
    return encode_in_slices(
        packet, nonfinite, addends=packets, weight=weight, reports_overflow=reports_overflow
    )


def _prepare_packet(packets: Sequence[Packet], codec: Codec, seed: int, out: Packet | None) -> Packet:
    """Returns a new packet for the sum of ``packets``, or ``out`` made ready for it."""
    first_packet = packets[0]
    kind = first_packet._kind
    numel = first_packet.numel
    device = first_packet._device
    layout = codec.layout(numel, first_packet._dtype)
    if out is None:
        spec, capacity, _ = layout
        payload, payload_address = kind.new_payload(capacity, device)
        payload_memory = (payload_address, capacity, device, payload, 0)
        packet = Packet(codec, first_packet.shape, spec, kind, payload_memory, numel)
    else:
        packet = out
        check_no_overlap("out", packet._address, packet._capacity, packets)
        packet._reuse(codec, first_packet.shape, numel, kind, device, layout)
    packet.seed = seed
    packet._dtype = first_packet._dtype
    return packet


def _prepare_reduction(packets: Sequence[Packet], weight: float, *, is_encoded: bool) -> _native.Reduction:
    """Returns the core's description of the sum of ``packets``, which still lacks a destination."""
    first_packet = packets[0]
    numel = first_packet.numel
    device = first_packet._device
    stream = None
    stream_address = 0
    if device != CPU:
        stream, stream_address = first_packet._kind.stream(device)
    reduction = _native.Reduction(numel, weight, device, stream_address)
    # The least number of elements for which any codec involved may use several threads.
    parallel_numel = _native.PARALLEL_SPARSE_NUMEL if is_encoded else _native.PARALLEL_NUMEL
    for index, packet in enumerate(packets):
        packet._wait_for_size()  # a GPU may still be encoding a payload of varying size
        if packet.numel != numel or packet._device != device:
            memory = (packet._address, packet.numel, packet._device, None, packet._dtype)
            check_size_and_device(f"packet {index}", memory, numel, device)
        if device != CPU:
            packet._order_after_encode(first_packet._kind, stream)  # `stream` waits for the encode
        if packet.codec.parallel_numel < parallel_numel:
            parallel_numel = packet.codec.parallel_numel
        reduction.add(
            packet._spec, packet._dtype, packet.seed, packet._address, packet._payload_nbytes, numel
        )
    if device == CPU and numel * len(packets) >= parallel_numel:
        _native.sync_threads_with_torch(numel * len(packets))  # the core takes torch's number of threads
    return reduction


def _open_output(name: str, array: Array, packets: Sequence[Packet]) -> Memory:
    """Returns the memory of an array that a sum of ``packets`` writes to; ValueError if it does not suit."""
    kind = KINDS.get(type(array)) or kind_of(array, name)
    memory = kind.write(array, name)
    address, numel, _, _, dtype = memory
    check_size_and_device(name, memory, packets[0].numel, packets[0]._device)
    check_no_overlap(name, address, ELEMENT_NBYTES[dtype] * numel, packets)
    return memory


def _encode_sum(
    reduction: _native.Reduction,
    packets: Sequence[Packet],
    codec: Codec,
    residual: Array,
    seed: int,
    nonfinite: str,
    out: Packet | None,
    reports_overflow: bool = False,
) -> Packet:
    """Runs ``reduction``, the sum of ``packets``, into a new packet or ``out``; see `reduce`."""
    kind = packets[0]._kind
    numel = packets[0].numel
    device = packets[0]._device
    residual_address = 0
    residual_dtype = 0
    if residual is not None:
        residual_address, _, _, _, residual_dtype = _open_output("residual", residual, packets)
        residual_nbytes = ELEMENT_NBYTES[residual_dtype] * numel
        if out is not None and ranges_overlap(out._address, out._capacity, residual_address, residual_nbytes):
            raise ValueError("reduce: residual lies in the memory of out; pass an array of its own")
    packet = _prepare_packet(packets, codec, seed, out)
    payload_address = packet._address
    # `spec` has the codec's options for the core, and `capacity` is the most bytes that the payload takes.
    spec, capacity, has_fixed_size = codec.layout(numel, packet._dtype)

    if isinstance(codec, Lossless):
        # The kernel cannot write lossless packets: it sums into an uncompressed one, which is then recoded.
        encode_uncompressed = partial(
            _encode_sum, reduction, packets, UNCOMPRESSED, residual, seed, nonfinite, None, reports_overflow
        )
        return recode_lossless(packet, encode_uncompressed)
    if codec.is_python:
        encode_sum = partial(
            _encode_sum, reduction, packets, UNCOMPRESSED, seed=seed, nonfinite=nonfinite, out=None
        )
        return recode_python(packet, encode_sum, residual)
    flags_address = 0
    if device != CPU:
        # The flags are GPU memory in which the kernel reports non-finite values and the payload's size.
        _, flags_address = prepare_gpu_encode(packet, nonfinite)
    places = (payload_address, capacity, flags_address)
    reduction.encode(spec, packet._dtype, residual_address, residual_dtype, seed, *places, reports_overflow)
    nonfinite_index, num_values = _run_reduction(reduction, kind, device)
    if device != CPU:
        return packet  # the kernel is only enqueued, and will report in the flags
    if not has_fixed_size:
        packet._trim_to_count(num_values)
    if nonfinite_index != ALL_FINITE and nonfinite == "raise":
        raise nonfinite_error(packet, nonfinite_index)
    return packet


def _run_reduction(reduction: _native.Reduction, kind: Kind, device: int) -> tuple[int, int]:
    """Returns, on the CPU, the first non-finite index or -1, and the number of encoded values."""
    scratch_address = 0
    if device != CPU:
        _scratch, scratch_address = new_scratch(kind, reduction.scratch_nbytes(), device)
    return reduction.run(scratch_address)
