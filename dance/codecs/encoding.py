"""Encodes an array of any library into a packet: checks the arguments, and calls the compiled core.

The core takes the address 0 for no array.

With small arrays most of the time goes into Python, and each call of a function shows. So `_encode` is one
function, reads caches directly (``cache.get(...) or compute(...)``), and calls a check only if a cheap test
fails.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dance.codecs import Like, Lossless, _native, of_text
from dance.codecs import codec as to_codec
from dance.codecs.arrays import CPU, KINDS, SMALL_PAYLOAD, Array, kind_of
from dance.codecs.arrays.kind import ALL_FINITE
from dance.codecs.checks import (
    check_options,
    make_out_error,
    open_state,
)
from dance.codecs.gpu import new_scratch, prepare_gpu_encode
from dance.codecs.packet import Packet, nonfinite_error
from dance.codecs.python_packets import recode_python
from dance.codecs.recoding import (
    UNCOMPRESSED,
    encode_in_slices,
    recode_lossless,
    write_lossless,
)

# The core's operations, and the argument that each updates.
_ENCODE = 0
_FEEDBACK = 1
_DIFFERENCE = 2
_STATE_NAMES = {_FEEDBACK: "residual", _DIFFERENCE: "reference"}

_MIN_PARALLEL_NUMEL = _native.PARALLEL_SPARSE_NUMEL  # with fewer elements no codec uses several threads


def encode(
    x: Array, codec: Like, *, seed: int = 0, nonfinite: str = "raise", out: Packet | None = None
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
    return _encode(_ENCODE, x, None, codec, seed, nonfinite, out)


def encode_feedback(
    x: Array,
    residual: Array,
    codec: Like,
    *,
    seed: int = 0,
    nonfinite: str = "raise",
    out: Packet | None = None,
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
    return _encode(_FEEDBACK, x, residual, codec, seed, nonfinite, out)


def encode_feedback_prepared(
    x: Array,
    residual: Array,
    codec: Like,
    seed: int,
    nonfinite: str,
    out: Packet | None,
    prepare: Callable[[], Array] | None,
) -> Packet:
    """Like `encode_feedback`, but calls ``prepare`` after all checks, for the residual to use.

    Its result has the shape, dtype and device of ``residual``, and is updated instead of it.
    """
    return _encode(_FEEDBACK, x, residual, codec, seed, nonfinite, out, prepare)


def encode_addend(
    x: Array, residual: Array, codec: Like, *, seed: int, out: Packet, reports_overflow: bool
) -> Packet:
    """Like `encode`, or `encode_feedback` if there is a residual, for a collective.

    With ``reports_overflow``, which needs codes of float16, an element that is too large for them is clipped
    and reported like a non-finite one, and its residual becomes 0.
    """
    operation = _ENCODE if residual is None else _FEEDBACK
    return _encode(operation, x, residual, codec, seed, "raise", out, None, reports_overflow)


def encode_difference(
    x: Array,
    reference: Array,
    codec: Like,
    *,
    seed: int = 0,
    nonfinite: str = "raise",
    out: Packet | None = None,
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
    return _encode(_DIFFERENCE, x, reference, codec, seed, nonfinite, out)


def _encode(
    operation: int,
    x: Array,
    state: Array,
    codec_like: Like,
    seed: int,
    nonfinite: str,
    out: Packet | None,
    prepare: Callable[[], Array] | None = None,
    reports_overflow: bool = False,
) -> Packet:
    """Runs one of the core's three encode operations, and returns the packet.

    ``state`` is the array that the operation updates: a residual, a reference, or None. For ``prepare`` see
    `encode_feedback_prepared`, and for ``reports_overflow`` `encode_addend`.
    """
    # Check the arguments, and find the memory of the arrays.
    codec = of_text(codec_like) if type(codec_like) is str else to_codec(codec_like)
    if nonfinite != "raise" or type(seed) is not int or seed >> 64:  # the shift gives 0 only for a uint64
        seed = check_options(codec.name, seed, nonfinite)
    kind = KINDS.get(type(x)) or kind_of(x, codec.name)
    input_memory = kind.read(x, codec.name)
    address, numel, device, _, dtype = input_memory
    state_address = 0
    state_dtype = 0
    if operation != _ENCODE:
        # This also checks that the state matches the input in size and device, and does not overlap it.
        state_address, state_dtype = open_state(_STATE_NAMES[operation], state, input_memory)
    layout = codec._layouts[dtype].get(numel) or codec.layout(numel, dtype)
    spec, capacity, has_fixed_size = layout  # the capacity is the most bytes that the payload can have
    is_lossless = not has_fixed_size and isinstance(codec, Lossless)
    if is_lossless and operation == _ENCODE and "float64" in str(getattr(x, "dtype", "")):
        raise ValueError("lossless: float64 would lose bits; cast it, or view its bits as float32")

    # Allocate the packet, or reuse one.
    if out is None:
        # NumPy asks for huge pages; with small ones a lossless encode would take twice as long.
        if device == CPU and (capacity < SMALL_PAYLOAD or is_lossless):
            payload, payload_address = _native.new_bytes(capacity)
        else:
            payload, payload_address = kind.new_payload(capacity, device)
        payload_memory = (payload_address, capacity, device, payload, 0)
        packet = Packet(codec, tuple(x.shape), spec, kind, payload_memory, numel)
    elif isinstance(out, Packet):
        packet = out
        shape = packet.shape if x.shape == packet.shape else tuple(x.shape)  # comparing is faster
        packet._reuse(codec, shape, numel, kind, device, layout)
        payload_address = packet._address
    else:
        raise make_out_error(codec.name, out)
    packet.seed = seed
    packet._dtype = dtype
    if prepare is not None:
        state = prepare()
        state_address, _, _, _, _ = kind.write(state, _STATE_NAMES[operation])

    # Lossless has kernels of its own, which update no state; an uncompressed encode does that first.
    if is_lossless:
        if operation == _ENCODE:
            return write_lossless(packet, address)
        if device == CPU:
            state_memory = (state_address, state_dtype)
            return encode_in_slices(packet, nonfinite, operation=operation, x=address, state=state_memory)
        encode_uncompressed = partial(_encode, operation, x, state, UNCOMPRESSED, seed, nonfinite, None)
        return recode_lossless(packet, encode_uncompressed)
    if not has_fixed_size and codec.is_python:
        encode_uncompressed = partial(
            _encode, operation, x, codec_like=UNCOMPRESSED, seed=seed, nonfinite=nonfinite, out=None
        )
        return recode_python(packet, encode_uncompressed, state, is_reference=operation == _DIFFERENCE)

    # Run the kernel.
    stream_address = flags_address = scratch_address = 0
    if device != CPU:
        stream_address, flags_address = prepare_gpu_encode(packet, nonfinite)
        scratch_nbytes = _native.cuda_scratch_nbytes(spec, dtype, numel)
        _scratch_owner, scratch_address = new_scratch(kind, scratch_nbytes, device)
    elif numel >= _MIN_PARALLEL_NUMEL and numel >= codec.parallel_numel:  # the constant is faster to read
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
        reports_overflow,
    )
    if device != CPU:
        return packet  # the kernel is only enqueued, and will report in the flags
    nonfinite_index, num_values = report
    if not has_fixed_size:
        packet._trim_to_count(num_values)
    if nonfinite_index != ALL_FINITE and nonfinite == "raise":
        raise nonfinite_error(packet, nonfinite_index)
    return packet
