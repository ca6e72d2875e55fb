"""Fused kernels for the two passes of a local SGD round, for contiguous float32 tensors on the CPU.

Results are bit-identical to the separate operations. Packets must be dense, and local or validated.

``start`` is the flat vector of the weights when the round began; ``weights`` are the model's tensors now.
"""

from __future__ import annotations

from collections.abc import Sequence

from dance.codecs import _native
from dance.codecs.arrays import Array
from dance.codecs.packet import Packet


def encode_update(start: Array, weights: Sequence[Array], residual: Array, seed: int, out: Packet) -> int:
    """Encodes ``start - cat(weights)`` into ``out``, with error feedback unless ``residual`` is None.

    Returns the index of the first non-finite element, or -1.
    """
    _native.sync_threads_with_torch(out.numel)
    out.seed = seed
    residual_address = 0 if residual is None else residual.data_ptr()
    return _native.encode_update(
        _describe_payload(out), start.data_ptr(), residual_address, start.numel(), _describe_tensors(weights)
    )


def outer_step(
    packets: Sequence[Packet], factors: tuple[float, float, float], start: Array, weights: Sequence[Array]
) -> None:
    """Subtracts the sum of ``packets`` from ``start``, and copies the result to ``weights``, if any.

    The first of ``factors`` multiplies each packet, the others the sum.
    """
    _native.sync_threads_with_torch(start.numel())
    payloads = [_describe_payload(packet) for packet in packets]
    _native.outer_step(payloads, *factors, start.data_ptr(), start.numel(), _describe_tensors(weights))


def _describe_payload(packet: Packet) -> tuple[_native.Spec, int, int, int]:
    """Returns a packet as the compiled kernels take it: codec settings, seed, address and bytes."""
    return packet._spec, packet.seed, packet._address, packet._payload_nbytes


def _describe_tensors(tensors: Sequence[Array]) -> list[tuple[int, int]]:
    return [(tensor.data_ptr(), tensor.numel()) for tensor in tensors]
