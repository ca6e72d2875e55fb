"""Strategies whose optimizer is Muon unless the race chooses another, among them `dance`."""

from __future__ import annotations

from torch import Tensor

from dance.race.link import Link
from dance.race.strategies.ddp import Ddp
from dance.race.strategies.local_sgd import DanceAdamW
from dance.race.strategy import Strategy
from dance.race.workers import Workers


class AloneMuon(Strategy):
    """Each worker trains with its own data and Muon; nothing is sent."""

    name = "alone, Muon"
    inner = "muon"

    def start(self, workers: Workers, link: Link) -> None:
        self.workers = workers
        super().start(workers, link)


class DdpMuon(AloneMuon, Ddp):
    """DDP with Muon."""

    name = "DDP, Muon"


class Dance(AloneMuon, DanceAdamW):
    """A copy of the outer step of `LocalSGD`, for workers in one process."""

    name = "dance"


class DanceRarely(Dance):
    """Two or three messages of two bits, none in the last quarter, in which workers get over their errors."""

    name = "dance, rarely"
    slow = True
    every = 200
    codec = "eden:bits=2"

    def after_step(self, weights: Tensor, link: Link) -> None:
        if link.steps <= 0.75 * link.total:
            super().after_step(weights, link)

    def result(self, weights: Tensor) -> Tensor:
        return weights[0]
