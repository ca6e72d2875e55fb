"""The two losses of the discriminator's heads under given weights: by matrix products, or in the core."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from dance.gan.styled import core_layers
from dance.gan.styled.discriminator import SLOPE


class HeadWeights(NamedTuple):
    weights: Sequence[Tensor]  # of the convolutions, head after head
    biases: Sequence[Tensor]
    last: Tensor  # (heads, n, width)


class Heads:
    """``convs`` has the layers of each head; only their shapes count."""

    def __init__(self, convs: Sequence[Sequence[nn.Conv2d]]) -> None:
        self._convs = convs

    def compute_loss(self, maps: Sequence[Tensor], weights: HeadWeights) -> Tensor:
        """Returns the hinge loss of maps whose first half is real."""
        logits, shares = self._judge(maps, weights)
        real_logits, fake_logits = logits.chunk(2)
        return (F.relu(1 - real_logits) + F.relu(1 + fake_logits)).mean(0) @ shares

    def compute_generator_loss(self, maps: Sequence[Tensor], weights: HeadWeights) -> Tensor:
        logits, shares = self._judge(maps, weights)
        return -logits.mean(0) @ shares

    def _judge(self, maps: Sequence[Tensor], weights: HeadWeights) -> tuple[Tensor, Tensor]:
        """Returns the logits of all heads, (n, positions), and the share of each position in its head."""
        layers = zip(weights.weights, weights.biases, strict=True)
        logits = []
        for convs, inputs, last in zip(self._convs, maps, weights.last[..., None], strict=True):
            count = len(inputs)
            hidden = inputs.permute(0, 2, 3, 1).flatten(0, 2)
            for conv in convs:
                hidden = _apply_layer(conv, count, hidden, *next(layers))
            logits.append(torch.bmm(hidden.view(count, -1, hidden.shape[1]), last))
        counts = tuple(head_logits.shape[1] for head_logits in logits)
        return torch.cat(logits, 1).squeeze(2), _list_shares(counts, weights.last.device)


class CoreHeads(Heads):
    """The core computes each loss together with its gradients."""

    def compute_loss(self, maps: Sequence[Tensor], weights: HeadWeights) -> Tensor:
        weight_grads, bias_grads, last_grads = [], [], []
        loss = 0.0
        for layers, inputs, last in zip(self._list_layers(weights), maps, weights.last.data, strict=True):
            verdict = core_layers.find_head_grads(layers, inputs, last, SLOPE)
            loss += verdict.loss
            weight_grads += verdict.weight_grads
            bias_grads += verdict.bias_grads
            last_grads.append(verdict.last_grad)
        grads = [*weight_grads, *bias_grads, torch.stack(last_grads)]
        return _attach_grads(loss, grads, [*weights.weights, *weights.biases, weights.last])

    def compute_generator_loss(self, maps: Sequence[Tensor], weights: HeadWeights) -> Tensor:
        heads = zip(self._list_layers(weights), maps, weights.last, strict=True)
        losses, grads = zip(*(core_layers.find_maps_grad(*head, SLOPE) for head in heads), strict=True)
        return _attach_grads(sum(losses), grads, maps)

    def _list_layers(self, weights: HeadWeights) -> list[list[core_layers.Layer]]:
        pairs = zip(weights.weights, weights.biases, strict=True)
        return [
            [core_layers.Layer(*next(pairs), conv.stride[0], int(conv.padding[0])) for conv in convs]
            for convs in self._convs
        ]


def _attach_grads(loss: float, grads: Sequence[Tensor], inputs: Sequence[Tensor]) -> Tensor:
    result: Tensor = _KnownLoss.apply(loss, grads, *inputs)
    return result


class _KnownLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, loss: float, grads: Sequence[Tensor], *inputs: Tensor) -> Tensor:
        ctx.save_for_backward(*grads)
        return inputs[0].new_full((), loss)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        grads = ctx.saved_tensors
        return None, None, *(grads if float(factor) == 1 else torch._foreach_mul(grads, factor))


def _apply_layer(conv: nn.Conv2d, count: int, pixels: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    """Applies ``conv`` with other weights, and its activation. ``pixels`` are the rows of ``count`` maps."""
    kernel = conv.kernel_size[0]
    if kernel > 1:
        side = math.isqrt(len(pixels) // count)
        if padding := int(conv.padding[0]):
            pixels = F.pad(pixels.view(count, side, side, -1), (0, 0, *[padding] * 4)).flatten(0, 2)
        rows = _list_patches(count, side + 2 * padding, kernel, conv.stride[0], pixels.device)
        pixels = pixels.index_select(0, rows).view(len(rows) // kernel**2, -1)
        weight = weight.permute(0, 2, 3, 1)
    return F.leaky_relu_(F.linear(pixels, weight.flatten(1), bias), SLOPE)


@cache
def _list_patches(count: int, side: int, kernel: int, stride: int, device: torch.device) -> Tensor:
    """Returns the rows of the pixels under each position of a kernel."""
    rows = torch.arange(count * side**2, device=device).view(count, side, side)
    return rows.unfold(1, kernel, stride).unfold(2, kernel, stride).flatten()


@cache
def _list_shares(counts: tuple[int, ...], device: torch.device) -> Tensor:
    return torch.tensor([1 / count for count in counts for _ in range(count)], device=device)
