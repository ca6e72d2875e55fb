"""Normalizes a batch as a part of a larger one, for whose other rows the running statistics stand in."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from dance.batch_norm.function import Vectors, normalize
from dance.batch_norm.transforms import find_transform

_MOMENTUM = 0.1  # the layer's own may follow single batches, or none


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
