"""Lets the BatchNorm before the head of a site's discriminator see where a batch lies.

BatchNorm subtracts the mean of a batch. At a site that mean is what sets its data apart, so its discriminator
cannot tell the generator where the sector belongs. Offsets repair that elsewhere, but come too late for these
layers (`dance.batch_norm.heads`). Here the running statistics, which cover real and generated batches, stand
in for the rows of the other sites.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from dance.batch_norm import find_layers_before_head
from dance.gan.attached.forward_stub import ForwardStub, override_attribute
from dance.gan.attached.method import Choice, may_blend, resolve_method
from dance.gan.attached.model_set import ModelSet
from dance.gan.noise.sectors import Sectors

# The share of the batch in the statistics is 1 / sqrt(sites), within these bounds. With 0.1 training fails.
_MIN_SHARE = 0.25
_MAX_SHARE = 0.5
_MOMENTUM = 0.1  # the layer's own may follow single batches, or none


def list_head_norms(discriminators: ModelSet) -> list[nn.BatchNorm1d]:
    """Returns the BatchNorm1d layers of the networks that have one before a head, and no positions in it."""
    norms: list[nn.BatchNorm1d] = []
    for module in discriminators.modules:
        layers = list(module.modules())
        if any(isinstance(layer, (nn.Conv1d, nn.DataParallel)) for layer in layers):
            continue
        if find_layers_before_head(module):
            norms += [
                layer for layer in layers if type(layer) is nn.BatchNorm1d and layer.track_running_stats
            ]
    return list(dict.fromkeys(norms))


class BlendedNorms:
    """Replaces the ``forward`` of those layers during an epoch. Without sectors they compute as usual."""

    def __init__(self, discriminators: ModelSet, choice: Choice, sectors: Sectors) -> None:
        self._choice = choice
        self._sectors = sectors
        layers = list_head_norms(discriminators) if may_blend(choice) else []
        self._stubs = {layer: ForwardStub(layer, partial(self._forward, layer)) for layer in layers}
        self._overrides = ExitStack()
        self._is_installed = False

    def install(self) -> None:
        if not self._is_installed:
            self._is_installed = True
            for layer, stub in self._stubs.items():
                override_attribute(layer, "forward", stub, self._overrides)

    def remove(self) -> None:
        self._is_installed = False
        self._overrides.close()

    def _forward(self, layer: nn.BatchNorm1d, input: Tensor) -> Tensor:  # the name of torch's argument
        if layer.training and resolve_method(self._choice, self._sectors).blending:
            share = len(self._sectors.weights) ** -0.5
            return normalize_blended(layer, input, min(max(share, _MIN_SHARE), _MAX_SHARE))
        return nn.BatchNorm1d.forward(layer, input)


def normalize_blended(layer: nn.BatchNorm1d, batch: Tensor, share: float) -> Tensor:
    """Normalizes ``batch`` as a ``share`` of a larger one, whose other rows have the running statistics."""
    assert layer.running_mean is not None
    assert layer.running_var is not None
    dtype = torch.promote_types(batch.dtype, torch.float32)
    features = batch.to(dtype).transpose(1, -1)
    batch_variance, batch_mean = torch.var_mean(features.flatten(0, -2), dim=0, correction=0)
    other_mean = layer.running_mean.to(dtype, copy=True)
    other_variance = layer.running_var.to(dtype, copy=True)
    _update_statistics(layer, batch_mean.detach(), batch_variance.detach())

    mean = torch.lerp(other_mean, batch_mean, share)
    variance = torch.lerp(other_variance, batch_variance, share)
    variance = variance + share * (1 - share) * (batch_mean - other_mean).square()
    outputs = (features - mean) * torch.rsqrt(variance + layer.eps)
    if layer.weight is not None:
        outputs = outputs * layer.weight
    if layer.bias is not None:
        outputs = outputs + layer.bias
    return outputs.transpose(1, -1).to(batch.dtype)


def _update_statistics(layer: nn.BatchNorm1d, mean: Tensor, variance: Tensor) -> None:
    """Moves the running statistics. They now enter the training, so an overflow must not stay in them."""
    for running, latest in ((layer.running_mean, mean), (layer.running_var, variance)):
        assert running is not None
        updated = torch.lerp(running, latest.to(running.dtype), _MOMENTUM)
        running.data.copy_(torch.where(updated.isfinite(), updated, running))
    if layer.num_batches_tracked is not None:
        layer.num_batches_tracked.add_(1)
