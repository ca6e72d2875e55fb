"""Muon (Jordan et al. 2024) in place of AdamW: steps of a matrix become orthogonal before they are taken."""

from __future__ import annotations

import torch
from torch import Tensor

from dance.race.workers import Workers

_MOMENTUM, _DECAY = 0.9, 0.01
_NEWTON_SCHULZ = 3.4445, -4.7750, 2.0315


class Muon(torch.optim.AdamW):
    """AdamW whose steps of the inner matrices are replaced; they are as long as its own usually are."""

    def __init__(self, weights: Tensor, workers: Workers, rate: float) -> None:
        super().__init__([weights], rate, betas=(0.9, 0.99), weight_decay=_DECAY, fused=True)
        self._workers, self._weights = workers, weights
        self._momentum = torch.zeros_like(weights)

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Takes a step of all workers."""
        assert self._weights.grad is not None
        self._momentum.mul_(_MOMENTUM).add_(self._weights.grad)
        steps = self._weights.grad + _MOMENTUM * self._momentum
        before = self._weights.detach().clone()
        super().step()
        rate = self.param_groups[0]["lr"]
        rows = (self._workers.matrices(each, inner=True) for each in (self._weights.detach(), before, steps))
        for weights, old, step in zip(*rows, strict=True):
            length = 0.2 * max(step.shape[1:]) ** 0.5
            distinct = step[:1] if torch.equal(step[1:], step[:-1]) else step  # as after a mean of gradients
            weights[:] = (1 - rate * _DECAY) * old - rate * length * orthogonal(distinct)


def orthogonal(matrices: Tensor) -> Tensor:
    """Returns ``matrices`` (of all workers) with the same singular vectors, and singular values near 1."""
    if matrices.shape[-2] > matrices.shape[-1]:
        transposed: Tensor = orthogonal(matrices.mT).mT
        return transposed
    a, b, c = _NEWTON_SCHULZ
    x: Tensor = matrices / (matrices.norm(dim=(-2, -1), keepdim=True) + 1e-7)
    for _ in range(5):
        square = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(square, square, square, beta=b, alpha=c), x, beta=a)
    return x
