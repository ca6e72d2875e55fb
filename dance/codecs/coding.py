"""Encode, decode, reduce and mix arrays of any library: checks the arguments and calls the core."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

import numpy as np

from dance.codecs import Codec, Like, Lossless, _native, codec, of_text
from dance.codecs.arrays import CPU, KINDS, SMALL_PAYLOAD, Kind, kind_of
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

_ENCODE, _FEEDBACK, _DIFFERENCE = 0, 1, 2
_STATE = ("", "residual", "reference")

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
    like: Like,
    options: _Options,
    prepare: Callable[[], Any] | None = None,
) -> Packet:
    # With small arrays most of the time goes into Python, so calls are skipped where possible.
    c = of_text(like) if type(like) is str else codec(like)
    seed, nonfinite, out = options
    if nonfinite != "raise" or type(seed) is not int or seed >> 64:
        seed = checked(c.name, seed, nonfinite)
    kind = KINDS.get(type(x)) or kind_of(x, c.name)
    memory = kind.read(x, c.name)
    address, numel, device, _, dtype = memory
    state_address = state_dtype = 0
    if operation:
        state_address, state_dtype = open_state(_STATE[operation], state, memory)
    layout = c._layouts[dtype].get(numel) or c.layout(numel, dtype)
    spec, num_bytes, fixed = layout
    if not fixed and type(c) is Lossless and not operation and "float64" in str(getattr(x, "dtype", "")):
        raise ValueError("lossless: float64 would lose bits; cast it, or view its bits as float32")
    if out is None:
        # NumPy asks for huge pages; with small ones a lossless encode would take twice as long.
        if device < 0 and (num_bytes < SMALL_PAYLOAD or type(c) is Lossless):
            payload, payload_address = _native.new_bytes(num_bytes)
        else:
            payload, payload_address = kind.new_payload(num_bytes, device)
        shape = x.shape
        if type(shape) is not tuple:
            shape = tuple(shape)
        out = Packet(c, shape, spec, kind, (payload_address, num_bytes, device, payload, 0), numel)
    else:
        if not isinstance(out, Packet):
            raise refused_out(c.name, out)
        shape = x.shape
        out._reuse(c, out.shape if shape == out.shape else tuple(shape), (kind, numel, device), layout)
        payload_address = out._memory[0]
    out.seed = seed
    out._dtype = dtype
    if prepare is not None:
        state = prepare()
        state_address = kind.write(state, _STATE[operation])[0]
    if not fixed and isinstance(c, Lossless):
        if operation:
            return recode_lossless(out, partial(_encode, operation, x, state, NONE, (seed, nonfinite, None)))
        return write_lossless(out, address)
    if device >= 0:
        _launch(operation, out, (address, dtype, state_address, state_dtype), nonfinite == "raise")
        return out
    if numel >= c.parallel_numel:
        _native.sync_threads_with_torch(numel)
    bad, count = _native.encode(
        spec,
        operation,
        address,
        dtype,
        state_address,
        state_dtype,
        numel,
        seed,
        payload_address,
        num_bytes,
        CPU,
        0,
        0,
        0,
    )
    if not fixed:
        out._trim(count)
    if bad >= 0 and nonfinite == "raise":
        raise nonfinite_error(out, bad)
    return out


def _launch(operation: int, packet: Packet, arrays: tuple[int, int, int, int], report: bool) -> None:
    """Enqueues an encode on the caller's CUDA stream without waiting; its flags stay in device memory."""
    kind, spec, dtype, numel = packet._kind, packet._spec, packet._dtype, packet.numel
    to, num_bytes, device, _, _ = packet._memory
    packet._report = report
    packet._flags, flags_address = _new_flags(packet)
    scratch, scratch_address = _scratch(kind, _native.cuda_scratch_nbytes(spec, dtype, numel), device)
    packet._stream, stream = kind.stream(device)
    _native.encode(
        spec,
        operation,
        *arrays,
        numel,
        packet.seed,
        to,
        num_bytes,
        device,
        stream,
        flags_address,
        scratch_address,
    )
    del scratch  # safe: the allocators of torch and CuPy reuse memory in stream order


def _scratch(kind: Kind, num_bytes: int, device: int) -> tuple[Any, int]:
    return kind.new_payload(num_bytes, device) if num_bytes else (None, 0)


def _new_flags(packet: Packet) -> tuple[Any, int]:
    """Returns memory for a kernel's result flags, and its address; (None, 0) if they will not be read.

    An empty array launches no kernel, so its flags would never be written.
    """
    if packet.numel and (packet._report or not packet.codec.fixed_size):
        return packet._kind.new_flags(packet._memory[2])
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
    if not isinstance(p, Packet):
        raise ValueError(f"decode: expected a Packet, got {type(p).__name__}; see Packet.from_bytes")
    if p._flags is not None and type(p.codec) is not Lossless:  # whose kernel finds the end itself
        p._size()
    address, num_bytes, device, _, _ = p._memory
    if type(weight) is not float or not abs(weight) <= FLT_MAX:  # skips the call in the usual case
        weight = finite("decode", "weight", weight)
    if out is None:
        if add:
            raise ValueError("decode: add needs out, the array to add to")
        kind = p._kind
        target = kind.new_output(p.shape, device, p._dtype)
    else:
        kind = KINDS.get(type(out)) or kind_of(out, "out")
        target = kind.write(out, "out")
        check_same("out", target, p.numel, device)
    stream = scratch_address = 0
    scratch = None
    if type(p.codec) is Lossless:
        if not add and weight == 1.0 and target[4] == p._dtype:
            read_lossless(p, target[0], kind)
            return kind.result(target[3]) if out is None else out
        p = expand_lossless(p)
        address, num_bytes, _, _, _ = p._memory
    if device >= 0:
        current, stream = kind.stream(device)
        p._order_behind_encode(kind, current)
        scratch_nbytes = _native.cuda_scratch_nbytes(p._spec, p._dtype, p.numel)
        scratch, scratch_address = _scratch(kind, scratch_nbytes, device)
    elif p.numel >= p.codec.parallel_numel:
        _native.sync_threads_with_torch(p.numel)
    _native.decode(
        p._spec,
        p._dtype,
        p.seed,
        address,
        num_bytes,
        target[0],
        target[4],
        p.numel,
        add,
        weight,
        device,
        stream,
        scratch_address,
    )
    del scratch
    return kind.result(target[3]) if out is None else out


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
    if type(packets) is not list or not packets or not all(type(p) is Packet for p in packets):
        check_packets(packets)
    seed = checked("reduce", seed, nonfinite)
    packets = [expand_lossless(p) if type(p.codec) is Lossless else p for p in packets]
    first = packets[0]
    place = first._kind, first.numel, first._memory[2]
    kind, numel, device = place
    weight = float(np.float32(1.0 / len(packets))) if mean else 1.0
    stream = kind.stream(device) if device >= 0 else (None, 0)
    task = _native.Reduction(numel, weight, device, stream[1])
    least = _native.PARALLEL_NUMEL if codec is None else _native.PARALLEL_SPARSE_NUMEL
    for k, p in enumerate(packets):
        p._size()
        if device >= 0:
            p._order_behind_encode(kind, stream[0])
        if p.codec.parallel_numel < least:
            least = p.codec.parallel_numel
        address, num_bytes, _, _, _ = p._memory
        check_same(f"packet {k}", (address, p.numel, p._memory[2], None, 0), numel, device)
        task.add(p._spec, p._dtype, p.seed, address, num_bytes, p.numel)
    if device < 0 and numel * len(packets) >= least:
        _native.sync_threads_with_torch(numel * len(packets))
    if codec is not None:
        packet = _reduce_encode(task, packets, codec, residual, (seed, nonfinite, out))
        packet._stream = stream[0]
        return packet
    if residual is not None:
        raise ValueError("reduce: a residual keeps the error of an encode; pass codec, too")
    if out is None:
        target = kind.new_output(first.shape, device, first._dtype)
    elif isinstance(out, Packet):
        raise ValueError("reduce: without codec the sum is an array, but out is a Packet; pass codec, too")
    else:
        # Stream and scratch memory are still those of the packets' library.
        target = (KINDS.get(type(out)) or kind_of(out, "out")).write(out, "out")
        check_same("out", target, numel, device)
        check_apart("out", target[0], SIZES[target[4]] * numel, packets)
    task.store(target[0], target[4])
    _run(task, kind, device)
    return kind.result(target[3]) if out is None else out


def _reduce_encode(
    task: _native.Reduction, packets: Sequence[Packet], like: Like, residual: Any, options: _Options
) -> Packet:
    c = like if isinstance(like, Codec) else codec(like)
    seed, nonfinite, out = options
    if out is not None and not isinstance(out, Packet):
        raise refused_out("reduce: with codec", out)
    first = packets[0]
    kind, numel, device = first._kind, first.numel, first._memory[2]
    residual_address = residual_dtype = 0
    if residual is not None:
        state = (KINDS.get(type(residual)) or kind_of(residual, "residual")).write(residual, "residual")
        check_same("residual", state, numel, device)
        residual_address, residual_dtype = state[0], state[4]
        check_apart("residual", state[0], SIZES[state[4]] * numel, packets)
    layout = c.layout(numel, first._dtype)
    if out is None:
        payload, payload_address = kind.new_payload(layout[1], device)
        memory = (payload_address, layout[1], device, payload, 0)
        out = Packet(c, first.shape, layout[0], kind, memory, numel)
    else:
        room = out._memory[0], (out._buffer or out._memory[1:])[0]  # the whole buffer
        check_apart("out", *room, packets)
        if residual is not None and meet(*room, residual_address, SIZES[residual_dtype] * numel):
            raise ValueError("reduce: residual lies in the memory of out; pass an array of its own")
        out._reuse(c, first.shape, (kind, numel, device), layout)
    out.seed, out._dtype = seed, first._dtype
    if isinstance(c, Lossless):
        return recode_lossless(
            out, partial(_reduce_encode, task, packets, NONE, residual, (seed, nonfinite, None))
        )
    address, num_bytes, _, _, _ = out._memory
    out._report = device >= 0 and nonfinite == "raise"
    out._flags, flags_address = _new_flags(out) if device >= 0 else (None, 0)
    task.encode(
        out._spec, out._dtype, residual_address, residual_dtype, seed, address, num_bytes, flags_address
    )
    bad, count = _run(task, kind, device)
    if device >= 0:
        return out
    if not layout[2]:
        out._trim(count)
    if bad >= 0 and nonfinite == "raise":
        raise nonfinite_error(out, bad)
    return out


def _run(task: _native.Reduction, kind: Kind, device: int) -> tuple[int, int]:
    scratch, scratch_address = _scratch(kind, task.scratch_nbytes() if device >= 0 else 0, device)
    found = task.run(scratch_address)
    del scratch
    return found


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
    moved = kind.write(x, "x")
    address, numel, device, _, dtype = moved
    others = []  # keeps copies of arrays that were not contiguous alive
    for name, y in (("neighbour_sum", neighbour_sum), ("reference", reference)):
        memory = (KINDS.get(type(y)) or kind_of(y, name)).read(y, name)
        check_same(name, memory, numel, device)
        if memory[4] != dtype:
            raise ValueError(f"{name}: expected the dtype of x; cast one of the two")
        if memory[0] != address and overlap(memory, moved):
            raise ValueError(f"{name}: overlaps x; pass an array of its own")
        others.append(memory)
    if device < 0 and numel >= _native.PARALLEL_NUMEL:
        _native.sync_threads_with_torch(numel)
    _native.mix(
        address,
        others[0][0],
        others[1][0],
        dtype,
        step_size,
        numel,
        device,
        kind.stream(device)[1] if device >= 0 else 0,
    )
