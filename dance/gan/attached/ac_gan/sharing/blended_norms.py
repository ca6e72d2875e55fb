"""Lets the BatchNorm before the head of a site's discriminator see where a batch lies.

BatchNorm subtracts the mean of a batch. At a site that mean is what sets its data apart, so its discriminator
cannot tell the generator where the sector belongs. So in the layers before a head
(`dance.batch_norm.heads`) the running statistics, which cover real and generated batches, stand in for the
rows of the other sites.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from dance.base.patching import PatchSet
from dance.batch_norm.function import Vectors, normalize
from dance.batch_norm.transforms import find_transform
from dance.gan.attached.base.forward_stub import ForwardStub
from dance.gan.attached.base.model_set import ModelSet, list_head_norms
from dance.gan.attached.base.rules import Options, resolve_method
from dance.gan.noise.sectors import Sectors

# The share of the batch in the statistics is 1 / sqrt(sites), within these bounds. With 0.1 training fails.
_MIN_SHARE = 0.25
_MAX_SHARE = 0.5
_MOMENTUM = 0.1  # the layer's own may follow single batches, or none


class BlendedNorms:
    """Replaces the ``forward`` of those layers during an epoch. Without sectors they compute as usual."""

    def __init__(self, discriminators: ModelSet, options: Options, sectors: Sectors) -> None:
        self._options = options
        self._sectors = sectors
        may_blend = options.fullest_method.blending and not options.has_replicas
        layers = list_head_norms(discriminators) if may_blend else []
        self._stubs = {layer: ForwardStub(layer, partial(self._forward, layer)) for layer in layers}
        self._overrides = PatchSet()
        self._is_installed = False

    def start_batch(self, step: int) -> None:
        """The first batch has yet to show whether the noise has sectors."""
        if step > 0 and not self._sectors.is_used:
            self.remove()
        elif not self._is_installed:
            self._is_installed = True
            for layer, stub in self._stubs.items():
                self._overrides.set(layer, "forward", stub)

    def remove(self) -> None:
        self._is_installed = False
        self._overrides.undo()

    def _forward(self, layer: nn.BatchNorm1d, input: Tensor) -> Tensor:  # the name of torch's argument
        if layer.training and resolve_method(self._options, self._sectors).blending:
            share = len(self._sectors.weights) ** -0.5
            return normalize_blended(layer, input, min(max(share, _MIN_SHARE), _MAX_SHARE))
        return nn.BatchNorm1d.forward(layer, input)


@dataclass(frozen=True)
class _BlendedCall:
    """The other rows have no gradient, so each sum of the backward pass counts by the batch's ``share``."""

    share: float

    def join_sums(self, stage: str, sums: Tensor) -> Tensor:
        return sums * self.share

    def estimate_alone(self, sums: Tensor) -> Tensor:
        return sums * self.share

    def exchange_for_offset(self, stage: str, sums: Vectors) -> Tensor:
        return torch.stack([*sums]) * (self.share - 1.0)


def normalize_blended(layer: nn.BatchNorm1d, batch: Tensor, share: float) -> Tensor:
    """Normalizes ``batch`` as a ``share`` of a larger one, whose other rows have the running statistics."""
    assert layer.running_mean is not None
    assert layer.running_var is not None
    # These tools cannot follow the fast passes of `normalize`, so they get the plain formula.
    is_traced = torch.compiler.is_compiling() or find_transform([batch, layer.weight, layer.bias]) is not None
    dtype = torch.promote_types(batch.dtype, torch.float32)
    values = (batch if is_traced else batch.detach()).to(dtype)
    running = [layer.running_mean.data, layer.running_var.data]
    dims = [0, *range(2, batch.ndim)]
    batch_variance, batch_mean = torch.var_mean(values, dim=dims, correction=0)
    other_moments = torch.stack(running).to(dtype)
    difference = torch.stack([batch_mean, batch_variance]) - other_moments
    mean, variance = other_moments.add(difference, alpha=share)
    variance = variance.addcmul(difference[0], difference[0], value=share * (1 - share))

    # The running statistics enter the training, so an overflow must not stay in them.
    torch._foreach_add_(running, difference.detach().nan_to_num(0.0, 0.0, 0.0).unbind(), alpha=_MOMENTUM)
    if layer.num_batches_tracked is not None:
        layer.num_batches_tracked.add_(1)

    weight = torch.ones_like(batch_mean) if layer.weight is None else layer.weight.to(dtype)
    bias = None if layer.bias is None else layer.bias.to(dtype)
    if not is_traced:
        return normalize(batch, weight, bias, (mean, variance), layer.eps, _BlendedCall(share))
    output: Tensor = (values.transpose(1, -1) - mean) * (weight * (variance + layer.eps).rsqrt())
    if bias is not None:
        output = output + bias
    return output.transpose(1, -1).to(batch.dtype)
