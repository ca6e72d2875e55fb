"""Converts between the tensors of the user's networks and one float32 vector, which ranks can exchange."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from dance.distributed.devices.device_packets import coding_device
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import LOG


def flatten(tensors: Sequence[Tensor], device: torch.device | None = None) -> Tensor:
    """Returns a copy of ``tensors`` as one vector on ``device``.

    The default is the device of the first tensor if the codecs can run there, and otherwise the CPU.
    """
    if device is None:
        device = coding_device(tensors[0].device) if tensors else torch.device("cpu")
    if not tensors:
        return torch.zeros(0, dtype=torch.float32, device=device)
    parts = [tensor.detach().flatten().to(device, torch.float32) for tensor in tensors]
    return torch.cat(parts)


def assign(tensors: Sequence[Tensor], vector: Tensor) -> None:
    """Copies ``vector`` into ``tensors``, unseen by autograd, so that a graph that uses them stays valid."""
    for tensor, part in pair_with_parts(tensors, vector):
        tensor.data.copy_(part.view(tensor.shape))


def compute_change(tensors: Sequence[Tensor], vector: Tensor) -> Tensor:
    """Returns how ``tensors`` have changed since ``vector`` was assigned to them, as a vector.

    The assignment has rounded the values to the dtypes of the tensors, which does not count as a change.
    """
    if sum(tensor.numel() for tensor in tensors) != len(vector):
        raise ValueError(
            "attach: the networks or their optimizers have gained or lost tensors; create all layers before "
            "attach, and freeze those that start later"
        )
    start_tensors = [part.to(tensor.dtype) for tensor, part in pair_with_parts(tensors, vector)]
    return flatten(tensors, vector.device) - flatten(start_tensors, vector.device)


def reset_after_nan(models: ModelSet, rank: int) -> None:
    """Warns, and resets the optimizers and buffers after a NaN. The caller restores the weights."""
    LOG.warning("dance.gan: site %d has NaN or infinity in its weights; it returns to the shared ones", rank)
    for optimizer in models.optimizers:
        optimizer.state.clear()
    for buffer in models.list_buffers():
        if buffer.is_floating_point() and buffer.isnan().any():
            buffer.data.fill_(1.0)  # running statistics and power iterations recover from any finite value


def pair_with_parts(tensors: Sequence[Tensor], vector: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Pairs each tensor with the flat view of ``vector`` that corresponds to it."""
    sizes = [tensor.numel() for tensor in tensors]
    return zip(tensors, torch.split(vector, sizes), strict=False)
