"""Keeps gossip from moving frozen weights, to which a codec spreads the error of others in their block."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from dance.gan.attached.base import weights
from dance.gan.attached.base.model_set import ModelSet


class FrozenWeights:
    """Knows which parameters of the optimizers have changed at any site, by their indices.

    A script may switch ``requires_grad`` off between its steps, and a codebook or the head of a class may
    change at other sites only. So the sites pass on what they know with their packets.
    """

    def __init__(self, models: ModelSet) -> None:
        self.moving: set[int] = set()
        self._models = models
        self._announced: set[int] = set()

    def take_news(self) -> list[int]:
        """Returns the moving parameters that the neighbours have not heard of from this site."""
        news = sorted(self.moving - self._announced)
        self._announced.update(news)
        return news

    def add_moving(self, indices: Iterable[int]) -> None:
        self.moving.update(indices)

    def forget_neighbours(self) -> None:
        self._announced.clear()

    def restore(self, theta: Tensor, change: Tensor) -> None:
        """Notes what this site's ``change`` has moved, and writes the frozen weights back into ``theta``."""
        parameters = self._models.trained_parameters()
        trained = {parameter for optimizer in self._models.optimizers for parameter in optimizer.state}
        self.add_moving(index for index, parameter in enumerate(parameters) if parameter in trained)
        unknown = [index for index in range(len(parameters)) if index not in self.moving]
        if not unknown:
            return
        sizes = [parameter.numel() for parameter in parameters]
        changes = torch.split(change, sizes)
        spans = torch.split(theta, sizes)
        flags = torch.stack([changes[index].any() for index in unknown]).tolist()
        for index, has_changed in zip(unknown, flags, strict=True):
            if has_changed:
                self.moving.add(index)
            elif not parameters[index].requires_grad:
                spans[index].copy_(weights.flatten([parameters[index]], theta.device))
