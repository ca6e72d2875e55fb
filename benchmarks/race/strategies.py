"""The built-in strategies of the race: simplified versions of published methods, and of `LocalSGD`."""

from __future__ import annotations

import math
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn.functional import pad

import dance
from benchmarks.race.link import Link
from benchmarks.race.strategy import Strategy
from benchmarks.race.workers import Workers
from dance.local_sgd.classifier import fit_weight
from dance.local_sgd.outer import choose_decay, choose_outer_rate
from dance.plan import adds_again, for_two_hops

_CHUNK = 64  # block size of DeMo's cosine transform
_MOST = 4000  # examples per worker for `fit_classifier`


class Alone(Strategy):
    """Each worker trains with its own data; nothing is sent."""

    name = "alone"


class Ddp(Strategy):
    """PyTorch's DistributedDataParallel: float32 gradients around a ring."""

    name = "DDP"
    codec = "none"

    def start(self, workers: Workers, link: Link) -> None:
        self.residual = None if self.codec == "none" else torch.zeros_like(workers.weights)

    def after_backward(self, gradients: Tensor, link: Link) -> None:
        gradients[:] = link.mean(gradients, self.codec, self.residual)


class DdpInt8(Ddp):
    """The same with `dance.ddp.attach(model, codec="int8")`."""

    name = "DDP int8"
    codec = "int8"


class DdpTopK(Ddp):
    """The largest hundredth of the gradients, with error feedback (Stich et al. 2018)."""

    name = "DDP top 1 %"
    codec = "topk:ratio=0.01"


class PowerSgd(Strategy):
    """PowerSGD (Vogels et al. 2019): sends P = M Q, then Q = M^T P with P orthogonal; error feedback."""

    name = "PowerSGD"
    rank = 4
    tries: ClassVar = {"rank": (2, 8)}

    def start(self, workers: Workers, link: Link) -> None:
        self.workers = workers
        self.residual = torch.zeros_like(workers.weights)
        generator = torch.Generator().manual_seed(0)
        wide = [each.shape[-1] for each in workers.matrices(self.residual)]
        self.right = [torch.randn(width, self.rank, generator=generator) for width in wide]

    def after_backward(self, gradients: Tensor, link: Link) -> None:
        gradients += self.residual
        matrices = [*self.workers.matrices(gradients)]
        left = self._mean([m @ q for m, q in zip(matrices, self.right, strict=True)], link)
        left = [torch.linalg.qr(p).Q for p in left]
        self.right = self._mean([m.mT @ p for m, p in zip(matrices, left, strict=True)], link)
        sent = torch.zeros_like(gradients)
        for into, p, q in zip(self.workers.matrices(sent), left, self.right, strict=True):
            into[:] = p @ q.T
        vectors = ~self.workers.in_matrices
        sent[:, vectors] = link.mean(gradients[:, vectors])
        self.residual = (gradients - sent).masked_fill(vectors, 0.0)
        gradients[:] = sent

    def _mean(self, factors: list[Tensor], link: Link) -> list[Tensor]:
        """Returns the means over the workers of all factors, which are sent as one message."""
        mean = link.mean(torch.cat([each.flatten(1) for each in factors], 1))
        parts = torch.split(mean, [each[0].numel() for each in factors])
        return [part.view(each[0].shape) for part, each in zip(parts, factors, strict=True)]


class DeMo(Strategy):
    """DeMo (Peng et al. 2024): sends the largest cosine coefficients of each worker's momentum.

    Their mean goes to the inner optimizer, as with all strategies; the paper steps by its sign.
    """

    name = "DeMo"
    rate = 1e-3
    codec = f"topk:ratio=0.0625,scope=block,block={_CHUNK}"
    decay = 0.999
    tries: ClassVar = {"decay": (0.9, 0.99)}

    def start(self, workers: Workers, link: Link) -> None:
        self.numel = workers.weights.shape[1]
        self.momentum = torch.zeros(link.workers, -(-self.numel // _CHUNK) * _CHUNK)
        k, n = torch.arange(_CHUNK)[:, None], torch.arange(_CHUNK)
        self.cosines = torch.cos(math.pi / _CHUNK * (n + 0.5) * k) * math.sqrt(2 / _CHUNK)
        self.cosines[0] /= math.sqrt(2)

    def after_backward(self, gradients: Tensor, link: Link) -> None:
        self.momentum *= self.decay
        self.momentum[:, : self.numel] += gradients
        found = (self.momentum.view(link.workers, -1, _CHUNK) @ self.cosines.T).flatten(1)
        kept = found.clone()  # becomes the residual
        mean = link.mean(torch.zeros_like(found), self.codec, kept)
        self.momentum = (kept.view(link.workers, -1, _CHUNK) @ self.cosines).flatten(1)
        gradients[:] = (mean.view(-1, _CHUNK) @ self.cosines).flatten()[: self.numel]


class _Outer(Strategy):
    """Base class of strategies whose workers take local steps from a ``common`` model."""

    codec: str

    def start(self, workers: Workers, link: Link) -> None:
        self.workers = workers
        self.common = workers.weights[0].detach().clone()
        self.velocity = torch.zeros_like(self.common)
        self.residual = torch.zeros_like(workers.weights)

    def result(self, weights: Tensor) -> Tensor:
        return self.common


class DiLoCo(_Outer):
    """DiLoCo (Douillard et al. 2023): an outer step with Nesterov momentum every 20 steps."""

    name = "DiLoCo"
    every = 20
    codec = "none"
    outer_rate, momentum = 0.7, 0.9
    tries: ClassVar = {"outer_rate": (0.2, 0.4, 1.0), "momentum": (0.5, 0.8)}

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps % self.every == 0:
            change = link.mean(self.common - weights, self.codec, self.residual)
            self.velocity = self.momentum * self.velocity + change
            self.common -= self.outer_rate * (change + self.momentum * self.velocity)
            weights[:] = self.common


class Averaging(DiLoCo):
    """Local SGD (Stich 2019): all continue from the mean of their weights."""

    name = "averaging"
    outer_rate, momentum = 1.0, 0.0
    tries: ClassVar = {}


class AveragedOnce(Strategy):
    """The trivial baseline: workers train alone and average their changes after the last step."""

    name = "alone, averaged once"
    codec = "int8"

    def start(self, workers: Workers, link: Link) -> None:
        self.first = workers.weights[0].detach().clone()

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps == link.total:
            weights[:] = self.first + link.mean(weights - self.first, self.codec, two_hops=True)


class NoLoCo(Strategy):
    """NoLoCo (Kolehmainen et al. 2025): outer momentum between random pairs, which are pulled together."""

    name = "NoLoCo"
    every = 20
    momentum, outer_rate = 0.5, 0.7
    tries: ClassVar = {"outer_rate": (0.4, 1.0), "momentum": (0.2, 0.8)}

    def start(self, workers: Workers, link: Link) -> None:
        self.starts = workers.weights.detach().clone()
        self.velocity = torch.zeros_like(self.starts)
        self.generator = torch.Generator().manual_seed(0)
        # 10 % above the smallest pull for which the paper proves that the workers stay together.
        self.pull = 1.1 * math.sqrt(2) * self.momentum

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps % self.every:
            return
        order = torch.randperm(link.workers, generator=self.generator).tolist()
        partners = [*range(link.workers)]  # the last of an odd number stays alone
        for one, other in zip(order[::2], order[1::2], strict=False):
            partners[one], partners[other] = other, one
        change = weights - self.starts
        both = link.swap(torch.cat([change, self.starts], 1), partners)
        other_change, other_start = both.tensor_split(2, 1)
        self.velocity = (
            self.momentum * self.velocity
            + self.outer_rate * (change + other_change) / 2
            - self.pull * (self.starts - other_start) / 2
        )
        self.starts += self.velocity
        weights[:] = self.starts

    def result(self, weights: Tensor) -> Tensor:
        return self.starts.mean(0)


class SparseLoCo(_Outer):
    """SparseLoCo (Sarfi et al. 2025): the largest changes in two bits, with a decaying residual."""

    name = "SparseLoCo"
    every = 20
    codec = "topk:ratio=0.015625,scope=block,block=4096,values=int2"
    decay, outer_rate = 0.95, 1.0
    tries: ClassVar = {"decay": (0.9, 0.99), "outer_rate": (0.7, 1.5)}

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps % self.every == 0:
            self.residual *= self.decay
            self.common -= self.outer_rate * link.mean(self.common - weights, self.codec, self.residual)
            weights[:] = self.common


class DanceAdamW(_Outer):
    """A copy of `LocalSGD(model, every=48, codec="eden:bits=1")`, with the decay and rate of its codec."""

    name = "dance, AdamW"
    every = 48
    codec = "eden:bits=1"

    def start(self, workers: Workers, link: Link) -> None:
        codec, hops = dance.codec(self.codec), 1
        if adds_again(codec, link.workers):
            codec, hops = for_two_hops(codec, link.workers), 2
        self.decay = choose_decay(codec)
        self.outer_rate = choose_outer_rate(codec, self.decay, hops)
        super().start(workers, link)

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps % self.every and link.steps < link.total:
            return
        self.residual *= self.decay
        change = link.mean(self.common - weights, self.codec, self.residual, two_hops=True)
        self.common -= self.outer_rate * change
        weights[:] = self.common


class AloneMuon(Strategy):
    """Each worker trains with its own data and Muon; nothing is sent."""

    name = "alone, Muon"
    inner = "muon"


class DdpMuon(AloneMuon, Ddp):
    """DDP with Muon."""

    name = "DDP, Muon"


class Dance(AloneMuon, DanceAdamW):
    """A copy of the outer step of `LocalSGD`, for workers in one process."""

    name = "dance"


class DanceRarely(Dance):
    """Two or three messages of two bits, none in the last quarter, to recover from quantization error."""

    name = "dance, rarely"
    slow = True
    every = 200
    codec = "eden:bits=2"

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps <= 0.75 * link.total:
            super().after_step(weights, link)

    def result(self, weights: Tensor) -> Tensor:
        return weights[0]


class _Fitted(_Outer):
    """Ends with `dance.local_sgd.fit_classifier` on the last layer, for workers that lack classes."""

    skewed = True

    def start(self, workers: Workers, link: Link) -> None:
        if workers.last_layer.bias is None:
            raise ValueError(
                f"race: {self.title()!r} needs a classifier with a bias; choose a task with images"
            )
        super().start(workers, link)

    def after_step(self, weights: Tensor, link: Link) -> None:
        super().after_step(weights, link)
        if link.steps < link.total:
            return
        classes, width = self.workers.last_layer.weight.shape
        weight, bias = torch.split(self.common[-classes * (width + 1) :], [classes * width, classes])
        inputs = self.workers.at_last_layer(self.common, _MOST)
        examples = [(pad(x, (0, 1), value=1.0), labels) for x, labels in inputs]
        layer = torch.cat([weight.view(classes, width), bias[:, None]], 1)

        def mean(rows: Tensor, codec: object) -> Tensor:
            return link.mean(rows, str(codec), two_hops=True)

        found = fit_weight(layer, examples, mean, steps=10, codec="eden:bits=4")
        weight[:], bias[:] = found[:, :-1].flatten(), found[:, -1]


class AveragingFitted(_Fitted, Averaging):
    """Local SGD, then the fit."""

    name = "averaging, fitted"


class DanceFitted(_Fitted, Dance):
    """The same for `dance`, which sends more often here."""

    name = "dance, fitted"
    every = 28
    codec = "topk:ratio=0.015625,values=sign"


STRATEGIES: tuple[type[Strategy], ...] = (
    Alone,
    AveragedOnce,
    Ddp,
    DdpInt8,
    DdpTopK,
    PowerSgd,
    Averaging,
    DiLoCo,
    NoLoCo,
    DeMo,
    SparseLoCo,
    Dance,
    AloneMuon,
    DanceAdamW,
    DdpMuon,
    DanceRarely,
    AveragingFitted,
    DanceFitted,
)

OWN_OPTIMIZER: dict[type[Strategy], type[Strategy]] = {AloneMuon: Alone, DdpMuon: Ddp, DanceAdamW: Dance}
"""Strategies that keep the optimizer in their name, with the strategy that each is a variant of."""

__all__ = ["STRATEGIES", *(each.__name__ for each in STRATEGIES)]
