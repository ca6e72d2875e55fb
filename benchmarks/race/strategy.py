"""The base class of strategies, and the optimizers of their workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar, Literal

import torch
from torch import Tensor

from benchmarks.race.link import Link
from benchmarks.race.workers import Workers

Inner = Literal["muon", "adamw"]
_MOMENTUM, _DECAY = 0.9, 0.01
_NEWTON_SCHULZ = 3.4445, -4.7750, 2.0315


class Strategy:
    """Decides what workers send, and when. This base class sends nothing.

    Tensors have a row for each worker, and `Link` sends rows. The race gives all strategies the same
    ``inner`` optimizer. ``rate`` is its learning rate: tune it, as that of each built-in strategy was.

        class EveryTenth(Strategy):
            "Averages the weights every ten steps, in 8 bits."

            def after_step(self, weights, link):
                if link.steps % 10 == 0:
                    weights[:] = link.mean(weights, "int8")
    """

    name: ClassVar[str] = ""  # in tables; by default that of the class
    slow: ClassVar[bool] = False  # races on digits only if named in --only
    skewed: ClassVar[bool] = False  # races only with --by-class, or if named
    inner: Inner = "adamw"
    rate = 2e-3
    tries: ClassVar[Mapping[str, Sequence[float]]] = {}  # other settings, with the values to sweep over
    workers: Workers  # set before `start`

    @classmethod
    def title(cls) -> str:
        """Returns the name in tables."""
        return cls.__dict__.get("name") or cls.__name__

    def start(self, workers: Workers, link: Link) -> None:
        """Initializes the state before the first step, when all rows are equal."""

    def optimizer(self, weights: Tensor) -> torch.optim.Optimizer:
        """Returns the inner optimizer; it changes each row by its own gradient."""
        if self.inner == "muon":
            return Muon(weights, self.workers, self.rate)
        return torch.optim.AdamW([weights], self.rate, betas=(0.9, 0.99), weight_decay=0.01, fused=True)

    def after_backward(self, gradients: Tensor, link: Link) -> None:
        """Changes the gradients in place, before the optimizer takes its step."""

    def after_step(self, weights: Tensor, link: Link) -> None:
        """Changes the weights in place, after each step."""

    def result(self, weights: Tensor) -> Tensor:
        """Returns the row of parameters that is tested and that a user would keep."""
        return weights[0]


class Muon(torch.optim.AdamW):
    """Muon (Jordan et al. 2024): orthogonalizes the steps of inner matrices; AdamW takes the others."""

    def __init__(self, weights: Tensor, workers: Workers, rate: float) -> None:
        super().__init__([weights], rate, betas=(0.9, 0.99), weight_decay=_DECAY, fused=True)
        self._workers, self._weights = workers, weights
        self._momentum = torch.zeros_like(weights)

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        assert self._weights.grad is not None
        self._momentum.mul_(_MOMENTUM).add_(self._weights.grad)
        steps = self._weights.grad + _MOMENTUM * self._momentum
        before = self._weights.detach().clone()
        super().step()
        rate = self.param_groups[0]["lr"]
        rows = (self._workers.matrices(each, inner=True) for each in (self._weights.detach(), before, steps))
        for weights, old, step in zip(*rows, strict=True):
            length = 0.2 * max(step.shape[1:]) ** 0.5
            distinct = step[:1] if torch.equal(step[1:], step[:-1]) else step  # equal after an all-reduce
            weights[:] = (1 - rate * _DECAY) * old - rate * length * orthogonal(distinct)


def orthogonal(matrices: Tensor) -> Tensor:
    """Returns ``matrices`` (of all workers) with the same singular vectors, and singular values near 1."""
    if matrices.shape[-2] > matrices.shape[-1]:
        return orthogonal(matrices.mT).mT
    a, b, c = _NEWTON_SCHULZ
    x: Tensor = matrices / (matrices.norm(dim=(-2, -1), keepdim=True) + 1e-7)
    for _ in range(5):
        square = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(square, square, square, beta=b, alpha=c), x, beta=a)
    return x
