"""Tensors of the user's networks as one float32 vector, which sites average or gossip."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from dance.distributed.device_packets import coding_device
from dance.distributed.pcie import are_finite
from dance.gan.attached.role import LOG, Side


def flatten(tensors: Sequence[Tensor], device: torch.device | None = None) -> Tensor:
    """Returns a copy of ``tensors`` as one vector on ``device``; by default where the first is encoded."""
    if not tensors:
        return torch.zeros(0, dtype=torch.float32, device=device or "cpu")
    device = device or coding_device(tensors[0].device)
    parts = [tensor.detach().flatten().to(device, torch.float32) for tensor in tensors]
    return torch.cat(parts)


def assign(tensors: Sequence[Tensor], vector: Tensor) -> None:
    """Copies ``vector`` into ``tensors``, unseen by autograd, as a graph may outlast a batch."""
    for tensor, part in _pair_with_parts(tensors, vector):
        tensor.data.copy_(part.view(tensor.shape))


def compute_change(tensors: Sequence[Tensor], vector: Tensor) -> Tensor:
    """Returns how ``tensors`` have changed since ``vector`` was assigned to them, and rounded if need be."""
    if sum(tensor.numel() for tensor in tensors) != len(vector):
        raise ValueError(
            "attach: the networks or their optimizers have gained or lost tensors; create all layers before "
            "attach, and freeze those that start later"
        )
    start = [part.to(tensor.dtype) for tensor, part in _pair_with_parts(tensors, vector)]
    return flatten(tensors, vector.device) - flatten(start, vector.device)


def is_sound(side: Side, node: int, *changes: Tensor) -> bool:
    """Returns whether ``changes`` are finite. If not, it warns and clears what the NaN may have spoiled."""
    if are_finite(changes):
        return True
    LOG.warning("dance.gan: site %d has NaN or infinity in its weights; it returns to the shared ones", node)
    for optimizer in side.optimizers:
        optimizer.state.clear()
    for module in side.modules:
        for buffer in module.buffers():
            if buffer.is_floating_point() and buffer.isnan().any():
                # Running statistics and power iterations recover from any finite value.
                buffer.data.fill_(1.0)
    return False


def _pair_with_parts(tensors: Sequence[Tensor], vector: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    sizes = [tensor.numel() for tensor in tensors]
    return zip(tensors, torch.split(vector, sizes), strict=False)
