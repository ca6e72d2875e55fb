"""Fused kernels for the two passes of a local SGD round, for contiguous float32 tensors on the CPU.

Results are bit-identical to the separate operations. Packets must be dense, and local or validated.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dance.codecs import _native
from dance.codecs.packet import Packet


def encode_update(start: Any, weights: Sequence[Any], residual: Any, seed: int, out: Packet) -> int:
    """Encodes ``start - cat(weights)`` into ``out``, with error feedback unless ``residual`` is None.

    Returns the index of the first non-finite element, or -1.
    """
    _native.sync_threads_with_torch(out.numel)
    out.seed, address = seed, 0 if residual is None else residual.data_ptr()
    return _native.encode_update(_payload(out), start.data_ptr(), address, start.numel(), _runs(weights))


def outer_step(
    packets: Sequence[Packet], factors: tuple[float, float, float], start: Any, weights: Sequence[Any]
) -> None:
    """Subtracts the sum of ``packets`` from ``start``, and copies the result to ``weights``, if any.

    The first of ``factors`` multiplies each packet, the others the sum.
    """
    _native.sync_threads_with_torch(start.numel())
    _native.outer_step([*map(_payload, packets)], *factors, start.data_ptr(), start.numel(), _runs(weights))


def _payload(packet: Packet) -> tuple[_native.Spec, int, int, int]:
    return packet._spec, packet.seed, *packet._memory[:2]


def _runs(tensors: Sequence[Any]) -> list[tuple[int, int]]:
    return [(each.data_ptr(), each.numel()) for each in tensors]
