"""The passes of BatchNorm with the pairs of all sites: torch's own kernels, and corrections per channel.

Moments and losses of the sites count by the sites' shares. The gradient of that weighted loss needs the
mean over the sites, with the same shares, of each sum in the backward pass.

Every operation costs a GPU a launch. So a pair stays two vectors, as torch's kernels return it, and one
``_foreach`` operation computes several vectors.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import functional as F  # noqa: N812

from dance.batch_norm.transforms import is_vectorized

type Vectors = Sequence[Tensor] | Tensor  # with a value per channel; a matrix has them as its rows


class Call(Protocol):
    """One call of a layer. A ``stage`` names one of its backward passes."""

    def join_sums(self, stage: str, sums: Tensor) -> Tensor:
        """Returns the mean of ``sums`` over the sites, or its estimate."""

    def exchange_for_offset(self, stage: str, sums: Vectors) -> Tensor | None:
        """Returns what `join_sums` would add to ``sums``, or None for nothing."""

    def estimate_alone(self, sums: Tensor) -> Tensor:
        """Does what `join_sums` can do for a batch of sums, which has neither offsets nor messages."""


class _Normalize(torch.autograd.Function):
    """Normalizes ``batch`` by the ``moments`` of all sites, which depend on it."""

    @staticmethod
    def forward(
        ctx: Any, batch: Tensor, weight: Tensor, bias: Tensor | None, moments: Vectors, eps: float, call: Call
    ) -> Tensor:
        ctx.save_for_backward(batch, weight)
        ctx.moments = moments
        ctx.eps = eps
        ctx.call = call
        ctx.passes = Counter()
        mean, variance = moments
        output, _, inverse_std = torch.native_batch_norm(batch, weight, bias, mean, variance, False, 0.0, eps)
        is_returned = batch.is_cuda and inverse_std.numel() > 0  # the CPU's kernel keeps it to itself
        ctx.inverse_std = inverse_std if is_returned else (variance + eps).rsqrt_()
        return output

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        batch, weight = ctx.saved_tensors
        # A penalty's pass, which makes a graph, has other sums than the pass of the loss.
        kind = "graph" if torch.is_grad_enabled() else "backward"
        stage = f"{kind} {ctx.passes[kind]}"
        ctx.passes[kind] += 1
        if torch.is_grad_enabled() or is_vectorized(grad):
            grads = _differentiate_in_graph(grad, batch, weight, ctx.moments, ctx.eps, ctx.call, stage)
        else:
            statistics = (*ctx.moments, ctx.inverse_std)
            grads = _differentiate(grad, batch, weight, statistics, ctx.eps, ctx.call, stage)
        needed = [grad if needs else None for grad, needs in zip(grads, ctx.needs_input_grad, strict=False)]
        return *needed, None, None, None


def _differentiate(
    grad: Tensor, batch: Tensor, weight: Tensor, statistics: Vectors, eps: float, call: Call, stage: str
) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the gradients of batch, weight and bias. torch's kernel subtracts this site's own sums."""
    mean, variance, inverse_std = statistics
    grad_batch, grad_weight, grad_bias = torch.ops.aten.native_batch_norm_backward.default(
        grad, batch, weight, None, None, mean, inverse_std, True, eps, [True, True, True]
    )
    ones = get_ones(len(mean), mean.dtype, mean.device)
    # The sums are copies, because the gradients become the script's, which may change them.
    *sums, gain = torch._foreach_mul([grad_bias, grad_weight, weight], [ones, ones, inverse_std])
    offset = call.exchange_for_offset(stage, sums)
    if offset is not None:
        shift, slope = offset
        correction = F.batch_norm(batch, mean, variance, slope, shift, eps=eps)
        grad_batch.addcmul_(
            correction, gain.view(-1, *[1] * (batch.ndim - 2)), value=-1 / count_values(batch)
        )
    return grad_batch, grad_weight, grad_bias


def _differentiate_in_graph(
    grad: Tensor, batch: Tensor, weight: Tensor, moments: Vectors, eps: float, call: Call, stage: str
) -> tuple[Tensor, Tensor, Tensor]:
    """Does the same by operations that can be differentiated and vectorized."""
    dims = [0, *range(2, batch.ndim)]
    shape = [-1] + [1] * (batch.ndim - 2)
    moments = torch.stack([*moments])
    values = batch.to(moments.dtype)
    grad = grad.to(moments.dtype)
    squares = (values - moments[0].view(shape)).square()
    own_moments = torch.stack([values.mean(dims), squares.mean(dims)])
    mean, variance = _join(own_moments, moments, call, f"{stage} moments")
    variance = variance - (mean - moments[0]).square()  # zero, but not its second derivative
    inverse_std = (variance + eps).rsqrt()
    normalized = (values - mean.view(shape)) * inverse_std.view(shape)

    own_sums = torch.stack([grad.sum(dims), (grad * normalized).sum(dims)])
    # A penalty differentiates the sum of the scores, not their mean, so these sums grow with the batch.
    own_means = own_sums / count_values(batch)
    shift, slope = _join_sums(own_means, call, stage, f"{stage} sums")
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
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        stage = f"{ctx.stage} graph" if torch.is_grad_enabled() else ctx.stage
        return _join_sums(grad, ctx.call, stage, f"{stage} sums"), None, None, None


def _join(own: Tensor, joined: Tensor, call: Call, stage: str) -> Tensor:
    if is_vectorized(own):
        return joined + (own - own.detach())
    result: Tensor = _Joined.apply(own, joined, call, stage)
    return result


def _join_sums(own: Tensor, call: Call, stage: str, next_stage: str) -> Tensor:
    """Returns the mean of ``own`` over the sites. The gradient of that mean is joined in ``next_stage``."""
    if is_vectorized(own):
        return call.estimate_alone(own)
    return _join(own, call.join_sums(stage, own.detach()), call, next_stage)


normalize: Callable[[Tensor, Tensor, Tensor | None, Vectors, float, Call], Tensor] = _Normalize.apply


@functools.cache
def get_ones(channels: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns a vector that nobody may change."""
    with torch.inference_mode(False):
        return torch.ones(channels, dtype=dtype, device=device)


def count_values(batch: Tensor) -> int:
    """Returns the number of values per channel."""
    return batch.numel() // batch.shape[1]
