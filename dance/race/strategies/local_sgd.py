"""`dance.local_sgd`: many steps alone, then the mean of what they changed, in a bit for each parameter."""

from __future__ import annotations

import torch
from torch import Tensor

import dance
from dance.local_sgd.rule import decay_of, rate_of
from dance.plan import adds_again, for_two_hops
from dance.race.link import Link
from dance.race.strategy import Strategy
from dance.race.workers import Workers


class DanceAdamW(Strategy):
    """A copy of `LocalSGD(model, every=48, codec="eden:bits=1")`, with the decay and rate of its codec."""

    name = "dance, AdamW"
    every = 48
    codec = "eden:bits=1"

    def start(self, workers: Workers, link: Link) -> None:
        codec, hops = dance.codec(self.codec), 1
        if adds_again(codec, link.workers):
            codec, hops = for_two_hops(codec, link.workers), 2
        self.decay = decay_of(codec)
        self.outer_rate = rate_of(codec, self.decay, hops)
        self.common = workers.weights[0].detach().clone()
        self.residual = torch.zeros_like(workers.weights)

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps % self.every and link.steps < link.total:
            return
        self.residual *= self.decay
        change = link.mean(self.common - weights, self.codec, self.residual, two_hops=True)
        self.common -= self.outer_rate * change
        weights[:] = self.common

    def result(self, weights: Tensor) -> Tensor:
        return self.common
