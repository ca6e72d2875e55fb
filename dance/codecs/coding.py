"""Encode, decode, reduce and mix arrays of any library: checks the arguments and calls the core.

With small arrays most of the time goes into Python. So `_encode` and `decode` read caches directly, and call
a check only if a cheap test fails.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

import numpy as np

from dance.codecs import Codec, Like, Lossless, _native, of_text
from dance.codecs import codec as to_codec
from dance.codecs.arrays import CPU, KINDS, SMALL_PAYLOAD, Kind, Memory, kind_of
from dance.codecs.checks import (
    FLT_MAX,
    SIZES,
    check_apart,
    check_packets,
    check_same,
    checked,
    finite,
    meet,
    open_state,
    overlap,
    refused_out,
)
from dance.codecs.packet import Packet, nonfinite_error
from dance.codecs.recoding import NONE, expand_lossless, read_lossless, recode_lossless, write_lossless

# The core's operations, and the argument that each updates.
_ENCODE = 0
_FEEDBACK = 1
_DIFFERENCE = 2
_STATE_NAMES = {_FEEDBACK: "residual", _DIFFERENCE: "reference"}

_Options: TypeAlias = "tuple[int, str, Packet | None]"  # seed, nonfinite, out


def encode(
    x: Any, codec: Like, *, seed: int = 0, nonfinite: str = "raise", out: Packet | None = None
) -> Packet:
    """Compresses an array into a packet.

    Args:
        x: A float32, float16 or bfloat16 array of PyTorch, NumPy (with ml_dtypes), CuPy or DLPack. It is
            copied if it is not contiguous; float64 is converted to float32, which `decode` then returns.
            ``lossless`` refuses float64.
        codec: A codec or its string.
        seed: Seed of stochastic codecs; see `derive_seed`.
        nonfinite: "raise" or "zero". Either way, a block with NaN or infinity is sent as zeros (none, fp16,
            bf16 and sparse codecs: only the element). ``lossless`` keeps them.
        out: A packet on the same device whose memory is reused. It must not overlap ``x``.

    Returns:
        The packet; ``out`` if given.

    Raises:
        NonFiniteError: ``x`` is not finite; ``error.packet`` holds the rest. On CUDA this is deferred until
            the packet is sent (`Packet.check_finite`).

    Example:
        >>> packet = dance.encode(torch.randn(1024), "int8")
    """
    return _encode(_ENCODE, x, None, codec, (seed, nonfinite, out))


def encode_feedback(
    x: Any, residual: Any, codec: Like, *, seed: int = 0, nonfinite: str = "raise", out: Packet | None = None
) -> Packet:
    """Encodes ``x + residual`` and stores the error in ``residual`` (Karimireddy et al. 2019).

    Other arguments and the result are those of `encode`.

    Args:
        residual: A contiguous float32, float16 or bfloat16 array with the size and device of ``x``, updated
            in place except where the sum is not finite. 16-bit residuals round to nearest and saturate.

    Raises:
        ValueError: ``residual`` is float64, which cannot be converted in place.
        NonFiniteError: The sum is not finite. The residual is already updated: send ``error.packet`` or
            restore the residual.

    Example:
        >>> grad, residual = torch.randn(1024), torch.zeros(1024)
        >>> packet = dance.encode_feedback(grad, residual, "sign")
    """
    return _encode(_FEEDBACK, x, residual, codec, (seed, nonfinite, out))


def encode_feedback_as(
    x: Any, residual: Any, codec: Like, options: _Options, prepare: Callable[[], Any] | None
) -> Packet:
    """Like `encode_feedback`, with the array that ``prepare`` returns, which is called after all checks.

    The array has the shape, dtype and device of ``residual``, and is updated instead of it.
    """
    return _encode(_FEEDBACK, x, residual, codec, options, prepare)


def encode_difference(
    x: Any, reference: Any, codec: Like, *, seed: int = 0, nonfinite: str = "raise", out: Packet | None = None
) -> Packet:
    """Encodes ``x - reference`` and adds the decoded result to ``reference`` (Koloskova et al. 2019).

    Other arguments and the result are those of `encode`.

    Args:
        reference: The receivers' copy of ``x``, with the same requirements as the residual of
            `encode_feedback`. It saturates, and is unchanged where the difference is not finite.

    Raises:
        NonFiniteError: The difference is not finite. The reference is already updated: send ``error.packet``
            or restore the reference.

    Example:
        >>> packet = dance.encode_difference(torch.randn(1024), torch.zeros(1024), "int4")
    """
    return _encode(_DIFFERENCE, x, reference, codec, (seed, nonfinite, out))


def _encode(
    operation: int,
    x: Any,
    state: Any,
    codec_like: Like,
    options: _Options,
    prepare: Callable[[], Any] | None = None,
) -> Packet:
    codec = of_text(codec_like) if type(codec_like) is str else to_codec(codec_like)
    seed, nonfinite, out = options
    if nonfinite != "raise" or type(seed) is not int or seed >> 64:
        seed = checked(codec.name, seed, nonfinite)
    kind = KINDS.get(type(x)) or kind_of(x, codec.name)
    input_memory = kind.read(x, codec.name)
    address, numel, device, _, dtype = input_memory
    state_address = state_dtype = 0
    if operation != _ENCODE:
        state_address, state_dtype = open_state(_STATE_NAMES[operation], state, input_memory)
    layout = codec._layouts[dtype].get(numel) or codec.layout(numel, dtype)
    spec, capacity, has_fixed_size = layout
    is_lossless = not has_fixed_size and isinstance(codec, Lossless)
    if is_lossless and operation == _ENCODE and "float64" in str(getattr(x, "dtype", "")):
        raise ValueError("lossless: float64 would lose bits; cast it, or view its bits as float32")

    if out is None:
        # NumPy asks for huge pages; with small ones a lossless encode would take twice as long.
        if device == CPU and (capacity < SMALL_PAYLOAD or is_lossless):
            payload, payload_address = _native.new_bytes(capacity)
        else:
            payload, payload_address = kind.new_payload(capacity, device)
        packet = Packet(
            codec, tuple(x.shape), spec, kind, (payload_address, capacity, device, payload, 0), numel
        )
    elif isinstance(out, Packet):
        packet = out
        shape = packet.shape if x.shape == packet.shape else tuple(x.shape)  # comparing is faster
        packet._reuse(codec, shape, (kind, numel, device), layout)
        payload_address = packet._memory[0]
    else:
        raise refused_out(codec.name, out)
    packet.seed = seed
    packet._dtype = dtype
    if prepare is not None:
        state = prepare()
        state_address, _, _, _, _ = kind.write(state, _STATE_NAMES[operation])

    if is_lossless:
        if operation == _ENCODE:
            return write_lossless(packet, address)
        return recode_lossless(packet, partial(_encode, operation, x, state, NONE, (seed, nonfinite, None)))
    stream_address = flags_address = scratch_address = 0
    if device != CPU:
        packet._report = nonfinite == "raise"
        packet._flags, flags_address = _new_flags(packet)
        packet._stream, stream_address = kind.stream(device)
        _scratch, scratch_address = _new_scratch(
            kind, _native.cuda_scratch_nbytes(spec, dtype, numel), device
        )
    elif numel >= codec.parallel_numel:
        _native.sync_threads_with_torch(numel)
    report = _native.encode(
        spec,
        operation,
        address,
        dtype,
        state_address,
        state_dtype,
        numel,
        seed,
        payload_address,
        capacity,
        device,
        stream_address,
        flags_address,
        scratch_address,
    )
    if device != CPU:
        return packet  # the kernel is only enqueued, and will report in the flags
    nonfinite_index, num_values = report
    if not has_fixed_size:
        packet._trim(num_values)
    if nonfinite_index >= 0 and nonfinite == "raise":
        raise nonfinite_error(packet, nonfinite_index)
    return packet


def _new_scratch(kind: Kind, nbytes: int, device: int) -> tuple[object, int]:
    """Returns scratch memory on a GPU, and its address. Hold it until the kernel is enqueued.

    That is long enough, because the allocators of torch and CuPy reuse memory in stream order.
    """
    if not nbytes:
        return None, 0
    return kind.new_payload(nbytes, device)


def _new_flags(packet: Packet) -> tuple[Any, int]:
    """Returns memory for a kernel's result flags, and its address; (None, 0) if they will not be read.

    An empty array launches no kernel, so its flags would never be written.
    """
    if packet.numel and (packet._report or not packet.codec.fixed_size):
        _, _, device, _, _ = packet._memory
        return packet._kind.new_flags(device)
    return None, 0


def decode(p: Packet, *, out: Any = None, add: bool = False, weight: float = 1.0) -> Any:
    """Decompresses a packet.

    On CUDA an invalid payload is safe to decode but raises nothing, and the current stream of the library of
    ``out`` waits for the encode.

    Args:
        p: The packet.
        out: A contiguous float32, float16 or bfloat16 array of any library, with the packet's size and
            device. It must not overlap the payload.
        add: Add to ``out`` instead of overwriting it. A sparse packet touches only its own elements.
        weight: Factor applied to the decoded values.

    Returns:
        ``out``, or a new array with the library, device, shape and dtype of the encoded one.

    Raises:
        FrameError: A CPU payload is invalid; ``out`` is unchanged.
        ValueError: ``add`` is set without ``out``.

    Example:
        >>> x = dance.decode(dance.encode(torch.randn(1024), "int8"))
    """
    packet = p
    if not isinstance(packet, Packet):
        raise ValueError(f"decode: expected a Packet, got {type(packet).__name__}; see Packet.from_bytes")
    is_lossless = type(packet.codec) is Lossless
    if packet._flags is not None and not is_lossless:  # that kernel finds the end of a payload itself
        packet._size()
    payload_address, nbytes, device, _, _ = packet._memory
    if type(weight) is not float or not abs(weight) <= FLT_MAX:
        weight = finite("decode", "weight", weight)
    if out is None:
        if add:
            raise ValueError("decode: add needs out, the array to add to")
        kind = packet._kind
        out_memory = kind.new_output(packet.shape, device, packet._dtype)
    else:
        kind = KINDS.get(type(out)) or kind_of(out, "out")
        out_memory = kind.write(out, "out")
        check_same("out", out_memory, packet.numel, device)
    out_address, _, _, out_owner, out_dtype = out_memory

    if is_lossless:
        if not add and weight == 1.0 and out_dtype == packet._dtype:
            read_lossless(packet, out_address, kind)
            return kind.result(out_owner) if out is None else out
        packet = expand_lossless(packet)
        payload_address, nbytes, _, _, _ = packet._memory
    stream_address = scratch_address = 0
    if device != CPU:
        stream, stream_address = kind.stream(device)
        packet._order_behind_encode(kind, stream)
        scratch_nbytes = _native.cuda_scratch_nbytes(packet._spec, packet._dtype, packet.numel)
        _scratch, scratch_address = _new_scratch(kind, scratch_nbytes, device)
    elif packet.numel >= packet.codec.parallel_numel:
        _native.sync_threads_with_torch(packet.numel)
    _native.decode(
        packet._spec,
        packet._dtype,
        packet.seed,
        payload_address,
        nbytes,
        out_address,
        out_dtype,
        packet.numel,
        add,
        weight,
        device,
        stream_address,
        scratch_address,
    )
    return kind.result(out_owner) if out is None else out


def reduce(
    packets: Sequence[Packet],
    *,
    codec: Like | None = None,
    mean: bool = False,
    out: Any = None,
    seed: int = 0,
    nonfinite: str = "raise",
    residual: Any = None,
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
        check_packets(packets)
    seed = checked("reduce", seed, nonfinite)
    packets = [expand_lossless(packet) if type(packet.codec) is Lossless else packet for packet in packets]
    reduction = _prepare_reduction(packets, mean, is_encoded=codec is not None)
    if codec is not None:
        return _encode_sum(reduction, packets, codec, residual, (seed, nonfinite, out))
    if residual is not None:
        raise ValueError("reduce: a residual keeps the error of an encode; pass codec, too")
    if isinstance(out, Packet):
        raise ValueError("reduce: without codec the sum is an array, but out is a Packet; pass codec, too")
    first = packets[0]
    kind = first._kind  # its stream and scratch memory serve for an `out` of any library
    _, _, device, _, _ = first._memory
    if out is None:
        out_memory = kind.new_output(first.shape, device, first._dtype)
    else:
        out_memory = _open_output("out", out, packets)
    out_address, _, _, out_owner, out_dtype = out_memory
    reduction.store(out_address, out_dtype)
    _run_reduction(reduction, kind, device)
    return kind.result(out_owner) if out is None else out


def _prepare_reduction(packets: Sequence[Packet], mean: bool, *, is_encoded: bool) -> _native.Reduction:
    """Returns the core's description of the sum of ``packets``, which still lacks a destination."""
    first = packets[0]
    numel = first.numel
    _, _, device, _, _ = first._memory
    weight = float(np.float32(1.0 / len(packets))) if mean else 1.0
    stream, stream_address = (None, 0) if device == CPU else first._kind.stream(device)
    reduction = _native.Reduction(numel, weight, device, stream_address)
    parallel_numel = _native.PARALLEL_SPARSE_NUMEL if is_encoded else _native.PARALLEL_NUMEL
    for index, packet in enumerate(packets):
        packet._size()
        address, nbytes, packet_device, _, _ = packet._memory
        if packet.numel != numel or packet_device != device:
            check_same(f"packet {index}", (address, packet.numel, packet_device, None, 0), numel, device)
        if device != CPU:
            packet._order_behind_encode(first._kind, stream)
        if packet.codec.parallel_numel < parallel_numel:
            parallel_numel = packet.codec.parallel_numel
        reduction.add(packet._spec, packet._dtype, packet.seed, address, nbytes, numel)
    if device == CPU and numel * len(packets) >= parallel_numel:
        _native.sync_threads_with_torch(numel * len(packets))
    return reduction


def _open_output(name: str, array: Any, packets: Sequence[Packet]) -> Memory:
    """Returns the memory of an array that a sum of ``packets`` writes to; ValueError if it does not suit."""
    kind = KINDS.get(type(array)) or kind_of(array, name)
    memory = kind.write(array, name)
    address, numel, _, _, dtype = memory
    _, _, packets_device, _, _ = packets[0]._memory
    check_same(name, memory, packets[0].numel, packets_device)
    check_apart(name, address, SIZES[dtype] * numel, packets)
    return memory


def _encode_sum(
    reduction: _native.Reduction,
    packets: Sequence[Packet],
    codec_like: Like,
    residual: Any,
    options: _Options,
) -> Packet:
    codec = codec_like if isinstance(codec_like, Codec) else to_codec(codec_like)
    seed, nonfinite, out = options
    if out is not None and not isinstance(out, Packet):
        raise refused_out("reduce: with codec", out)
    first = packets[0]
    kind = first._kind
    numel = first.numel
    _, _, device, _, _ = first._memory
    residual_address = residual_dtype = 0
    if residual is not None:
        residual_address, _, _, _, residual_dtype = _open_output("residual", residual, packets)
    layout = codec.layout(numel, first._dtype)
    spec, capacity, has_fixed_size = layout

    if out is None:
        payload, payload_address = kind.new_payload(capacity, device)
        packet = Packet(
            codec, first.shape, spec, kind, (payload_address, capacity, device, payload, 0), numel
        )
    else:
        packet = out
        payload_address, buffer_nbytes, _, _, _ = packet._memory
        if packet._buffer is not None:
            buffer_nbytes, _ = packet._buffer
        check_apart("out", payload_address, buffer_nbytes, packets)
        residual_nbytes = SIZES[residual_dtype] * numel
        if residual is not None and meet(payload_address, buffer_nbytes, residual_address, residual_nbytes):
            raise ValueError("reduce: residual lies in the memory of out; pass an array of its own")
        packet._reuse(codec, first.shape, (kind, numel, device), layout)
    packet.seed = seed
    packet._dtype = first._dtype

    if isinstance(codec, Lossless):
        encode_uncompressed = partial(
            _encode_sum, reduction, packets, NONE, residual, (seed, nonfinite, None)
        )
        return recode_lossless(packet, encode_uncompressed)
    flags_address = 0
    if device != CPU:
        packet._report = nonfinite == "raise"
        packet._flags, flags_address = _new_flags(packet)
        packet._stream, _ = kind.stream(device)
    reduction.encode(
        spec, packet._dtype, residual_address, residual_dtype, seed, payload_address, capacity, flags_address
    )
    nonfinite_index, num_values = _run_reduction(reduction, kind, device)
    if device != CPU:
        return packet
    if not has_fixed_size:
        packet._trim(num_values)
    if nonfinite_index >= 0 and nonfinite == "raise":
        raise nonfinite_error(packet, nonfinite_index)
    return packet


def _run_reduction(reduction: _native.Reduction, kind: Kind, device: int) -> tuple[int, int]:
    """Returns, on the CPU, the first non-finite index or -1, and the number of encoded values."""
    scratch_address = 0
    if device != CPU:
        _scratch, scratch_address = _new_scratch(kind, reduction.scratch_nbytes(), device)
    return reduction.run(scratch_address)


def mix(x: Any, neighbour_sum: Any, reference: Any, step_size: float) -> None:
    """Computes ``x += step_size * (neighbour_sum - reference)`` (CHOCO-SGD, Koloskova et al. 2019).

    Args:
        x: A contiguous float32, float16 or bfloat16 array, updated in place.
        neighbour_sum: An array with the dtype, size and device of ``x``; copied if it is not contiguous.
        reference: Another such array.
        step_size: The gossip step size.

    Raises:
        ValueError: The dtypes differ, or an input overlaps ``x``.

    Example:
        >>> dance.mix(torch.randn(8), torch.ones(8), torch.zeros(8), 0.5)
    """
    step_size = finite("mix", "step_size", step_size)
    kind = KINDS.get(type(x)) or kind_of(x, "x")
    x_memory = kind.write(x, "x")
    address, numel, device, _, dtype = x_memory
    # The owners keep copies of arrays that were not contiguous alive.
    sum_address, _sum_owner = _read_operand("neighbour_sum", neighbour_sum, x_memory)
    reference_address, _reference_owner = _read_operand("reference", reference, x_memory)
    stream_address = 0
    if device != CPU:
        _, stream_address = kind.stream(device)
    elif numel >= _native.PARALLEL_NUMEL:
        _native.sync_threads_with_torch(numel)
    _native.mix(address, sum_address, reference_address, dtype, step_size, numel, device, stream_address)


def _read_operand(name: str, array: Any, x_memory: Memory) -> tuple[int, object]:
    """Returns the address and the owner of an input of `mix`; ValueError if it does not suit ``x``."""
    x_address, numel, device, _, x_dtype = x_memory
    kind = KINDS.get(type(array)) or kind_of(array, name)
    memory = kind.read(array, name)
    address, _, _, owner, dtype = memory
    check_same(name, memory, numel, device)
    if dtype != x_dtype:
        raise ValueError(f"{name}: expected the dtype of x; cast one of the two")
    if address != x_address and overlap(memory, x_memory):
        raise ValueError(f"{name}: overlaps x; pass an array of its own")
    return address, owner
