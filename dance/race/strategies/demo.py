"""DeMo (Peng et al. 2024): the fast part of each worker's momentum, found by a cosine transform."""

from __future__ import annotations

import math
from typing import ClassVar

import torch
from torch import Tensor

from dance.race.link import Link
from dance.race.strategy import Strategy
from dance.race.workers import Workers

_CHUNK = 64


class DeMo(Strategy):
    """Sends the largest cosine coefficients of the momentum.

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
        kept = found.clone()  # after the mean: what was not sent
        mean = link.mean(torch.zeros_like(found), self.codec, kept)
        self.momentum = (kept.view(link.workers, -1, _CHUNK) @ self.cosines).flatten(1)
        gradients[:] = (mean.view(-1, _CHUNK) @ self.cosines).flatten()[: self.numel]
