"""Copies of networks: one to train, and one for inference, whose batch statistics fit its weights."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from dance.gan.common.torch_defaults import seeded

# Forward passes that let power iterations converge.
WARM_UP_PASSES = 32
_WARM_UP_BATCH_SIZE = 4
# Forward passes that measure batch statistics.
_STATISTICS_PASSES = 16
_STATISTICS_BATCH_SIZE = 64


def copy_module(module: nn.Module) -> nn.Module:
    """Returns a deep copy, also of layers that keep a computed weight, as with torch's spectral_norm."""
    # deepcopy refuses tensors that are not leaves of the graph, so it gets their copies in advance.
    memo = {}
    for layer in module.modules():
        for attribute in vars(layer).values():
            if isinstance(attribute, Tensor) and not attribute.is_leaf:
                memo[id(attribute)] = attribute.detach().clone()
    return copy.deepcopy(module, memo)


def batch_norms(module: nn.Module) -> list[_BatchNorm]:
    """Returns the layers that normalize by the statistics of their batch; frozen ones do not."""
    norms = (layer for layer in module.modules() if isinstance(layer, _BatchNorm))
    return [norm for norm in norms if norm.training or norm.running_mean is None]


def batch_norm_buffer_ids(module: nn.Module) -> set[int]:
    """Returns the `id` of every buffer of the module's `batch_norms`."""
    buffer_ids: set[int] = set()
    for norm in batch_norms(module):
        buffer_ids.update(id(buffer) for buffer in norm.buffers())
    return buffer_ids


@torch.no_grad()
def for_inference(generator: nn.Module, latent: int, shares: Sequence[float] = ()) -> nn.Module:
    """Returns a copy of a custom generator in eval mode, with buffers that are recomputed for its weights.

    Those weights are averages, over rounds or over nodes, and have never been run. So forward passes set
    their running statistics, as `torch.optim.swa_utils.update_bn` does, and nodes need not send any.
    `latent` is the length of the noise, and `shares` has the classes' weights if the generator takes labels.
    """
    module = copy_module(generator)
    norms = batch_norms(module)
    device = next(module.parameters()).device
    with seeded(0, device):
        if _needs_warm_up(module):
            for inputs in _draw_inputs(WARM_UP_PASSES, _WARM_UP_BATCH_SIZE, latent, shares, device):
                module(*inputs)
        if norms:
            for norm in norms:
                _reset_statistics(norm, device)
            for inputs in _draw_inputs(_STATISTICS_PASSES, _STATISTICS_BATCH_SIZE, latent, shares, device):
                module(*inputs)
    return module.eval()


def _needs_warm_up(module: nn.Module) -> bool:
    """Returns whether the module has state other than trained parameters and BatchNorm's statistics."""
    state_ids = {id(tensor) for tensor in module.state_dict(keep_vars=True).values()}
    parameter_ids = {id(parameter) for parameter in module.parameters() if parameter.requires_grad}
    return bool(state_ids - parameter_ids - batch_norm_buffer_ids(module))


def _reset_statistics(norm: _BatchNorm, device: torch.device) -> None:
    """Makes the layer average the statistics of the next batches, even if it was built to keep none."""
    if norm.running_mean is None:
        for name in ("running_mean", "running_var"):
            norm.register_buffer(name, torch.zeros(norm.num_features, device=device), persistent=False)
        counter = torch.zeros((), dtype=torch.int64, device=device)
        norm.register_buffer("num_batches_tracked", counter, persistent=False)
    norm.track_running_stats = True
    norm.momentum = None  # all batches have the same weight
    norm.train()
    norm.reset_running_stats()


def _draw_inputs(
    num_batches: int, batch_size: int, latent: int, shares: Sequence[float], device: torch.device
) -> Iterator[list[Tensor]]:
    """Yields seeded arguments for a generator: noise, and labels if there are `shares` of classes."""
    rng = torch.Generator().manual_seed(0)
    for _ in range(num_batches):
        inputs = [torch.randn(batch_size, latent, generator=rng)]
        if shares:
            class_weights = torch.tensor(shares).float()
            inputs.append(torch.multinomial(class_weights, batch_size, replacement=True, generator=rng))
        yield [tensor.to(device) for tensor in inputs]
