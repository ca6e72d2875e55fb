"""Lets the BatchNorm of a site's MLP discriminator see where a batch lies.

BatchNorm subtracts the mean of a batch. At a site that mean is what sets its data apart, so its discriminator
cannot tell the generator where the sector belongs. In central training the site's rows would be only a part
of the batch. Here the running statistics, which cover real and generated batches, stand in for the others.

Layers over images average over positions as well. They lose little, and are left alone.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from dance.gan.attached.forward_stub import ForwardStub
from dance.gan.attached.model_set import ModelSet
from dance.gan.attached.remote import override_attribute
from dance.gan.noise.sectors import Sectors

# The share of the batch in the statistics is 1 / sqrt(sites), within these bounds. With 0.1 training fails.
_MIN_SHARE = 0.25
_MAX_SHARE = 0.5
_MOMENTUM = 0.1  # the layer's own may follow single batches, or none


def list_blendable_norms(discriminators: ModelSet) -> list[nn.BatchNorm1d]:
    """Returns all BatchNorm layers if they can be blended, and otherwise none."""
    norms = []
    for layer in discriminators.layers():
        if type(layer) is nn.BatchNorm1d and layer.track_running_stats:
            norms.append(layer)
        elif isinstance(layer, (nn.modules.batchnorm._BatchNorm, nn.modules.conv._ConvNd, nn.DataParallel)):
            return []
    return norms


def can_share(discriminators: ModelSet) -> bool:
    """Returns whether weights that suit one site's sector also suit the others."""
    return not discriminators.has_batch_norm() or bool(list_blendable_norms(discriminators))


class BlendedNorms:
    """Replaces the ``forward`` of those layers during an epoch. Without sectors they compute as usual."""

    def __init__(self, discriminators: ModelSet, sectors: Sectors) -> None:
        self._sectors = sectors
        self._stubs = {
            layer: ForwardStub(layer, partial(self._forward, layer))
            for layer in list_blendable_norms(discriminators)
        }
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
        if layer.training and self._sectors.is_used and not self._sectors.is_halved:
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
