"""The optimizers of a run, and the moving average of its generator."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.models.weights import list_trained
from dance.gan.common.muon import Muon


class MatrixMuon(Muon):
    """It also orthogonalises the steps of linear layers."""

    _DIMENSIONS = (2, 3, 4, 5)

    def has_only_momentum(self, weight: torch.Tensor) -> bool:
        return self._is_large(weight)


def make_optimizer(name: str, network: nn.Module, rate: float, config: RunConfig) -> Optimizer:
    """Returns an optimizer of the trained parameters, in the order of `list_trained`."""
    parameters = list(list_trained(network).values())
    betas = (config.beta1, config.beta2)
    if name == "sgd":
        return torch.optim.SGD(parameters, rate, momentum=config.beta1)
    if name == "muon":
        return MatrixMuon(parameters, rate, betas)
    return torch.optim.Adam(parameters, rate, betas, fused=True)


def set_rate(optimizer: Optimizer, rate: float, round_index: int, decay_rounds: int) -> None:
    """Sets the learning rate of a round. It falls linearly to zero in ``decay_rounds``, unless that is 0."""
    if decay_rounds:
        rate *= max(0.0, 1.0 - round_index / decay_rounds)
    for group in optimizer.param_groups:
        group["lr"] = rate


class Average:
    """The exponential moving average of a network's trained parameters, in the order of `list_trained`.

    After t rounds the decay is at most (1 + t) / (10 + t), so that a short run averages its last tenth.
    """

    def __init__(self, network: nn.Module, decay: float) -> None:
        self._decay = decay
        self._parameters = list(list_trained(network).values())
        self.weights = [parameter.detach().clone() for parameter in self._parameters]
        self.rounds = 0

    @torch.no_grad()
    def update(self, rounds: int = 1) -> None:
        """Adds the present weights as those of the last ``rounds`` rounds."""
        self.rounds += rounds
        decay = min(self._decay, (1 + self.rounds) / (10 + self.rounds))
        torch._foreach_lerp_(self.weights, list(self._parameters), 1 - decay**rounds)

    def state_dict(self) -> dict[str, Any]:
        return {"weights": self.weights, "rounds": self.rounds}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for weight, saved in zip(self.weights, state["weights"], strict=True):
            weight.copy_(saved)
        self.rounds = int(state["rounds"])
