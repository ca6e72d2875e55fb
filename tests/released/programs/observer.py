"""Measures what an unchanged script does with its optimizers, and can coarsen its roundings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

_PROJECTIONS = 8
_COARSE_ROUNDING = 2.0**-13  # float32 rounds by at most 2**-24


class Observer:
    """Follows all optimizers of this process that train parameters of modules, in the order of first use."""

    def __init__(self) -> None:
        self._steps: Counter[Optimizer] = Counter()
        self._first_weights: dict[Optimizer, Tensor] = {}
        register_optimizer_step_pre_hook(self._count_step)

    def _count_step(self, optimizer: Optimizer, *_: object) -> None:
        if not isinstance(optimizer.param_groups[0]["params"][0], nn.Parameter):  # an outer optimizer
            return
        if optimizer not in self._first_weights:
            self._first_weights[optimizer] = _flatten_weights(optimizer)
        self._steps[optimizer] += 1

    def measure(self) -> dict[str, list[float]]:
        """Returns each optimizer's "steps", its last "rates", and projections of the sum of its "updates"."""
        rates = []
        updates = []
        for optimizer, first_weights in self._first_weights.items():
            rates += [float(group["lr"]) for group in optimizer.param_groups]
            updates += _project(_flatten_weights(optimizer) - first_weights)
        return {"steps": list(self._steps.values()), "rates": rates, "updates": updates}


def _flatten_weights(optimizer: Optimizer) -> Tensor:
    weights = [param.detach() for group in optimizer.param_groups for param in group["params"]]
    shards = [weight.to_local() if hasattr(weight, "to_local") else weight for weight in weights]
    return torch.cat([shard.flatten().double() for shard in shards])


def _project(vector: Tensor) -> list[float]:
    """Random projections keep the relative distances between vectors, on average."""
    random = np.random.RandomState(0)  # its numbers are the same in all versions of NumPy
    return [float(random.randn(len(vector)) @ vector.numpy()) for _ in range(_PROJECTIONS)]


def coarsen_roundings() -> None:
    """Gives linear and convolutional layers 2,048 times the rounding errors in which processors differ.

    A rounding seldom changes the code of a value, but then moves it by a whole level. Errors of this size
    make that happen in nearly every run in which it can.
    """
    generator = torch.Generator().manual_seed(0)

    def coarsen(layer: Callable[..., Tensor]) -> Callable[..., Tensor]:
        def run(*args: object, **kwargs: object) -> Tensor:
            outputs = layer(*args, **kwargs)
            errors = _COARSE_ROUNDING * torch.randn(outputs.shape, generator=generator)
            return outputs * (1 + errors)

        return run

    functional.linear = coarsen(functional.linear)
    functional.conv2d = coarsen(functional.conv2d)
