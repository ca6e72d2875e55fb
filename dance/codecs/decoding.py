"""Decodes a packet into an array of any library: checks the arguments, and calls the compiled core.

With small arrays most of the time goes into Python, so `decode` reads the cache `KINDS` directly, and calls a
check only if a cheap test fails.
"""

from __future__ import annotations

from dance.codecs import Lossless, _native
from dance.codecs.arrays import CPU, KINDS, Array, kind_of
from dance.codecs.checks import (
    FLOAT32_MAX,
    check_size_and_device,
    to_finite_float,
)
from dance.codecs.gpu import new_scratch
from dance.codecs.packet import Packet
from dance.codecs.recoding import expand, read_lossless, sum_in_slices


def decode(p: Packet, *, out: Array = None, add: bool = False, weight: float = 1.0) -> Array:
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
    # An encode on a GPU may not have reported its size yet. The lossless kernel finds that itself.
    if packet._flags is not None and not is_lossless:
        packet._wait_for_size()
    device = packet._device
    if type(weight) is not float or not abs(weight) <= FLOAT32_MAX:
        weight = to_finite_float("decode", "weight", weight)
    if out is None:
        if add:
            raise ValueError("decode: add needs out, the array to add to")
        kind = packet._kind
        out_memory = kind.new_output(packet.shape, device, packet._dtype)
    else:
        kind = KINDS.get(type(out)) or kind_of(out, "out")
        out_memory = kind.write(out, "out")
        check_size_and_device("out", out_memory, packet.numel, device)
    out_address, _, _, out_owner, out_dtype = out_memory

    is_copy = not add and weight == 1.0 and out_dtype == packet._dtype
    if is_lossless and (is_copy or device == CPU):
        if is_copy:
            read_lossless(packet, out_address, kind)
        else:
            sum_in_slices([packet], weight, out_memory, add=add)
        return kind.result(out_owner) if out is None else out
    if is_lossless or packet.codec.is_python:
        packet = expand(packet)  # only the general kernel can add, scale and cast

    stream_address = scratch_address = 0
    if device != CPU:
        stream, stream_address = kind.stream(device)
        packet._order_after_encode(kind, stream)  # the encode may still run on another stream
        scratch_nbytes = _native.cuda_scratch_nbytes(packet._spec, packet._dtype, packet.numel)
        # `_scratch` keeps the kernel's working memory alive until the kernel is enqueued.
        _scratch, scratch_address = new_scratch(kind, scratch_nbytes, device)
    elif packet.numel >= packet.codec.parallel_numel:
        _native.sync_threads_with_torch(packet.numel)
    _native.decode(
        packet._spec,  # the codec's parameters
        packet._dtype,
        packet.seed,
        packet._address,
        packet._payload_nbytes,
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
