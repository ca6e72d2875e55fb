"""Copies of networks: one to train, and one for inference, whose batch statistics fit its weights."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from dance.gan.models.torch_defaults import seeded

# Forward passes, and their batch sizes: for power iterations to converge, and then for batch statistics.
WARM_UP, _SMALL_BATCH = 32, 4
_MEASURED, _BATCH = 16, 64


def copied(module: nn.Module) -> nn.Module:
    """Returns a deep copy, also of layers that keep a computed weight, as with torch's spectral_norm."""
    values = (value for layer in module.modules() for value in vars(layer).values())
    computed = [value for value in values if isinstance(value, Tensor) and not value.is_leaf]
    memo: dict[int, Any] = {id(value): value.detach().clone() for value in computed}
    return copy.deepcopy(module, memo)


def batch_norms(module: nn.Module) -> list[_BatchNorm]:
    """Returns the layers that normalize by the statistics of their batch; frozen ones do not."""
    norms = (layer for layer in module.modules() if isinstance(layer, _BatchNorm))
    return [norm for norm in norms if norm.training or norm.running_mean is None]


@torch.no_grad()
def for_inference(generator: nn.Module, latent: int, shares: Sequence[float] = ()) -> nn.Module:
    """Returns a copy of a custom generator in eval mode, with buffers that are recomputed for its weights.

    Those weights are averages, over rounds or over nodes, and have never been run. So forward passes set
    their running statistics, as `torch.optim.swa_utils.update_bn` does, and nodes need not send any.
    shares: of its classes, if it takes labels.
    """
    module = copied(generator)
    norms, device = batch_norms(module), next(module.parameters()).device
    trained = {id(each) for each in module.parameters() if each.requires_grad}
    others = {id(each) for each in module.state_dict(keep_vars=True).values()} - trained
    with seeded(0, device):
        if others - {id(buffer) for norm in norms for buffer in norm.buffers()}:
            for given in _inputs(WARM_UP, _SMALL_BATCH, latent, shares, device):
                module(*given)
        for norm in norms:
            _reset(norm, device)
        for given in _inputs(_MEASURED if norms else 0, _BATCH, latent, shares, device):
            module(*given)
    return module.eval()


def _reset(norm: _BatchNorm, device: torch.device) -> None:
    """Makes the layer average the statistics of the next batches, also if it was built to keep none."""
    if norm.running_mean is None:
        for name in ("running_mean", "running_var", "num_batches_tracked"):
            shape, dtype = ((), torch.int64) if name.startswith("num") else ((norm.num_features,), None)
            norm.register_buffer(name, torch.zeros(shape, dtype=dtype, device=device), persistent=False)
    norm.track_running_stats, norm.momentum = True, None
    norm.train().reset_running_stats()


def _inputs(
    count: int, batch: int, latent: int, shares: Sequence[float], device: torch.device
) -> Iterator[list[Tensor]]:
    random = torch.Generator().manual_seed(0)
    for _ in range(count):
        given = [torch.randn(batch, latent, generator=random)]
        if shares:
            given.append(torch.multinomial(torch.tensor(shares).float(), batch, True, generator=random))
        yield [each.to(device) for each in given]
