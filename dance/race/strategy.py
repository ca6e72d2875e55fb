"""What a strategy is: the part of training that decides what is sent, and when."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar, Literal

import torch
from torch import Tensor

from dance.race.link import Link
from dance.race.muon import Muon
from dance.race.workers import Workers

Inner = Literal["muon", "adamw"]


class Strategy:
    """Trains workers that send nothing; a strategy overrides what it does otherwise.

    Tensors have a row for each worker, and `Link` sends rows. `dance race` gives all strategies the same
    ``inner`` optimizer. ``rate`` is its learning rate: try some, as the built-in strategies were tuned.

        class EveryTenth(Strategy):
            "Averages the weights every ten steps, in 8 bits."

            def after_step(self, weights, link):
                if link.steps % 10 == 0:
                    weights[:] = link.mean(weights, "int8")
    """

    name: ClassVar[str] = ""  # in tables; by default that of the class
    slow: ClassVar[bool] = False  # `dance race` leaves it out for digits, unless it is named
    skewed: ClassVar[bool] = False  # it takes part, unless it is named, only where workers lack classes
    inner: Inner = "adamw"
    rate = 2e-3
    tries: ClassVar[Mapping[str, Sequence[float]]] = {}  # other settings, and what the sweep tries for them
    workers: Workers  # set before `start`

    @classmethod
    def title(cls) -> str:
        """Returns the name in tables."""
        return cls.__dict__.get("name") or cls.__name__

    def start(self, workers: Workers, link: Link) -> None:
        """Makes the state, before the first step. All rows are equal."""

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
