"""Detects nodes whose updates are not finite, or far larger than those of the others."""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median

import torch

from dance.codecs.coding import decode
from dance.codecs.packet import Packet, is_on_gpu
from dance.errors import PeerError


class OutlierError(PeerError):
    """The updates of some nodes were rejected; ``reasons`` says why, by node."""

    def __init__(self, reasons: Mapping[int, str]) -> None:
        super().__init__("; ".join(f"node {node} is refused: {reason}" for node, reason in reasons.items()))
        self.reasons = reasons


def size_of(packet: Packet) -> float:
    """Returns the L2 norm of the decoded ``packet``."""
    device = packet.payload.device if is_on_gpu(packet) else "cpu"
    change = decode(packet, out=torch.empty(packet.numel, dtype=torch.float32, device=device))
    return float(torch.linalg.vector_norm(change, dtype=torch.float64))


def outliers(sizes: Mapping[int, float], most: float) -> dict[int, str]:
    """Returns the nodes whose size is not finite, or more than ``most`` times the others' median, and why.

    ``sizes`` are the norms of the updates, by node. If the median is 0, only finiteness is checked.
    """
    finite_sizes = {node: size for node, size in sizes.items() if math.isfinite(size)}
    reasons = {}
    for node, size in sizes.items():
        peer_sizes = [peer_size for peer, peer_size in finite_sizes.items() if peer != node]
        median_size = median(peer_sizes) if peer_sizes else 0.0
        if not math.isfinite(size):
            reasons[node] = "its values are not finite"
        elif median_size > 0.0 and size > most * median_size:
            reasons[node] = f"its change is {size / median_size:.3g} times the median of the others"
    return reasons
