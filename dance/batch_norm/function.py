"""The passes of BatchNorm with the pairs of all sites: torch's own kernels, and corrections per channel.

Moments and losses of the sites count by the sites' shares. The gradient of that weighted loss needs the
mean over the sites, with the same shares, of each sum in the backward pass.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable


class Call(Protocol):
    """One call of a layer. A ``stage`` names one of its backward passes."""

    def join_sums(self, stage: str, sums: Tensor) -> Tensor:
        """Returns the mean of ``sums`` over the sites, or its estimate."""

    def exchange_for_offset(self, stage: str, sums: Tensor) -> Tensor | None:
        """Returns what `join_sums` would add to ``sums``, or None for nothing."""


class _Normalize(torch.autograd.Function):
    """Normalizes ``batch`` by the ``moments`` of all sites, which depend on it."""

    @staticmethod
    def forward(
        ctx: Any, batch: Tensor, weight: Tensor, bias: Tensor | None, moments: Tensor, eps: float, call: Call
    ) -> Tensor:
        ctx.save_for_backward(batch, weight)
        ctx.moments = moments
        ctx.eps = eps
        ctx.call = call
        ctx.passes = Counter()
        mean, variance = moments.unbind()
        return torch.native_batch_norm(batch, weight, bias, mean, variance, False, 0.0, eps)[0]

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        batch, weight = ctx.saved_tensors
        # A penalty's pass, which makes a graph, has other sums than the pass of the loss.
        kind = "graph" if torch.is_grad_enabled() else "backward"
        stage = f"{kind} {ctx.passes[kind]}"
        ctx.passes[kind] += 1
        differentiate = _differentiate_in_graph if torch.is_grad_enabled() else _differentiate
        grads = differentiate(grad, batch, weight, ctx.moments, ctx.eps, ctx.call, stage)
        needed = [grad if needs else None for grad, needs in zip(grads, ctx.needs_input_grad, strict=False)]
        return *needed, None, None, None


def _differentiate(
    grad: Tensor, batch: Tensor, weight: Tensor, moments: Tensor, eps: float, call: Call, stage: str
) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the gradients of batch, weight and bias. torch's kernel subtracts this site's own sums."""
    mean, variance = moments.unbind()
    inverse_std = (variance + eps).rsqrt_()
    grad_batch, grad_weight, grad_bias = torch.ops.aten.native_batch_norm_backward.default(
        grad, batch, weight, None, None, mean, inverse_std, True, eps, [True, True, True]
    )
    offset = call.exchange_for_offset(stage, torch.stack([grad_bias, grad_weight]))
    if offset is not None:
        shift, slope = (offset * inverse_std.mul_(weight)).unbind()
        correction = torch.native_batch_norm(batch, slope, shift, mean, variance, False, 0.0, eps)[0]
        grad_batch.sub_(correction, alpha=1 / count_values(batch))
    return grad_batch, grad_weight, grad_bias


def _differentiate_in_graph(
    grad: Tensor, batch: Tensor, weight: Tensor, moments: Tensor, eps: float, call: Call, stage: str
) -> tuple[Tensor, Tensor, Tensor]:
    """Does the same by operations that can be differentiated once more."""
    dims = [0, *range(2, batch.ndim)]
    shape = [-1] + [1] * (batch.ndim - 2)
    values = batch.to(moments.dtype)
    grad = grad.to(moments.dtype)
    squares = (values - moments[0].view(shape)).square()
    own_moments = torch.stack([values.mean(dims), squares.mean(dims)])
    mean, variance = _join(own_moments, moments, call, f"{stage} moments")
    inverse_std = (variance + eps).rsqrt()
    normalized = (values - mean.view(shape)) * inverse_std.view(shape)

    own_sums = torch.stack([grad.sum(dims), (grad * normalized).sum(dims)])
    # A penalty differentiates the sum of the scores, not their mean, so these sums grow with the batch.
    own_means = own_sums / count_values(batch)
    means = call.join_sums(stage, own_means.detach())
    shift, slope = _join(own_means, means, call, f"{stage} sums")
    centered = grad - torch.addcmul(shift.view(shape), normalized, slope.view(shape))
    grad_batch = centered * (weight * inverse_std).view(shape)
    return grad_batch.to(batch.dtype), own_sums[1], own_sums[0]


class _Joined(torch.autograd.Function):
    """Enters ``joined`` into the graph as the mean of ``own`` over the sites. So is its gradient."""

    @staticmethod
    def forward(ctx: Any, own: Tensor, joined: Tensor, call: Call, stage: str) -> Tensor:
        ctx.call = call
        ctx.stage = stage
        return joined.clone()

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        return ctx.call.join_sums(ctx.stage, grad), None, None, None


_join: Callable[[Tensor, Tensor, Call, str], Tensor] = _Joined.apply
normalize: Callable[[Tensor, Tensor, Tensor | None, Tensor, float, Call], Tensor] = _Normalize.apply


def count_values(batch: Tensor) -> int:
    """Returns the number of values per channel."""
    return batch.numel() // batch.shape[1]
