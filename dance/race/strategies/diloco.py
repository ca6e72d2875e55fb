"""Local steps, then one outer step from the mean of what the workers changed."""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from dance.race.link import Link
from dance.race.strategy import Strategy
from dance.race.workers import Workers


class DiLoCo(Strategy):
    """DiLoCo (Douillard et al. 2023): an outer step with Nesterov momentum every 20 steps."""

    name = "DiLoCo"
    every = 20
    codec = "none"
    outer_rate, momentum = 0.7, 0.9
    tries: ClassVar = {"outer_rate": (0.2, 0.4, 1.0), "momentum": (0.5, 0.8)}

    def start(self, workers: Workers, link: Link) -> None:
        self.common = workers.weights[0].detach().clone()
        self.velocity = torch.zeros_like(self.common)
        self.residual = None if self.codec == "none" else torch.zeros_like(workers.weights)

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps % self.every == 0:
            change = link.mean(self.common - weights, self.codec, self.residual)
            self.velocity = self.momentum * self.velocity + change
            self.common -= self.outer_rate * (change + self.momentum * self.velocity)
            weights[:] = self.common

    def result(self, weights: Tensor) -> Tensor:
        return self.common


class Averaging(DiLoCo):
    """Local SGD (Stich 2019): all go on from the mean of their weights."""

    name = "averaging"
    outer_rate, momentum = 1.0, 0.0
    tries: ClassVar = {}


class AveragedOnce(Strategy):
    """The trivial rival: workers train alone and average their changes after the last step."""

    name = "alone, averaged once"
    codec = "int8"

    def start(self, workers: Workers, link: Link) -> None:
        self.first = workers.weights[0].detach().clone()

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps == link.total:
            weights[:] = self.first + link.mean(weights - self.first, self.codec, two_hops=True)
