"""Tensors of the user's networks as one float32 vector on the host, which sites average or gossip."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from dance.gan.attached.role import LOG, Side


def flattened(tensors: Sequence[Tensor]) -> Tensor:
    parts = [each.detach().flatten().to("cpu", torch.float32) for each in tensors]
    return torch.cat(parts) if parts else torch.zeros(0, dtype=torch.float32, device="cpu")


def assign(tensors: Sequence[Tensor], vector: Tensor) -> None:
    """Copies ``vector`` into ``tensors``, unseen by autograd, as a graph may outlast a batch."""
    for each, part in zip(tensors, torch.split(vector, [each.numel() for each in tensors]), strict=False):
        each.data.copy_(part.view(each.shape))


def learned(tensors: Sequence[Tensor], vector: Tensor) -> Tensor:
    """Returns how ``tensors`` have changed since ``vector`` was assigned to them, and rounded if need be."""
    if sum(each.numel() for each in tensors) != len(vector):
        raise ValueError(
            "attach: the networks or their optimizers have gained or lost tensors; create all layers before "
            "attach, and freeze those that start later"
        )
    parts = zip(tensors, torch.split(vector, [each.numel() for each in tensors]), strict=False)
    return flattened(tensors) - flattened([part.to(each.dtype) for each, part in parts])


def is_sound(side: Side, node: int, *changes: Tensor) -> bool:
    """Returns whether ``changes`` are finite. If not, it warns and clears what the NaN may have spoiled."""
    if all(math.isfinite(each.sum()) for each in changes):
        return True
    LOG.warning("dance.gan: site %d has NaN or infinity in its weights; it returns to the shared ones", node)
    for optimizer in side.optimizers:
        optimizer.state.clear()
    for module in (each for root in side.modules for each in root.modules()):
        for each in module.buffers(recurse=False):
            if each.is_floating_point() and each.isnan().any():
                each.data.fill_(1.0)  # running statistics and power iterations recover from any finite value
    return False
