"""What all ranks have in common: the user's networks, the place in the run, and the interface of a role."""

from __future__ import annotations

import logging
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached.sectors import Sectors

LOG = logging.getLogger("dance.gan")
MAIN = 0
OTHER_LAYOUT = 'pass layout="data-parallel" to attach, which keeps a whole GAN at every site'
GIVE_MAIN_DATA = "pass main_has_data=True to attach, and give rank 0 a loader"
AVERAGE_EVERY = 10  # batches between two rounds of the data parallel layout, by default
_T = TypeVar("_T")


@dataclass(frozen=True)
class Side:
    """The generators or the discriminators of a script, with their optimizers."""

    modules: Sequence[nn.Module]
    optimizers: Sequence[Optimizer]

    def __add__(self, other: Side) -> Side:
        return Side([*self.modules, *other.modules], [*self.optimizers, *other.optimizers])

    def trained(self) -> list[Tensor]:
        """Returns the parameters of the optimizers, each once."""
        parameters: list[Tensor] = []
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                parameters.extend(group["params"])
        return _drop_repeats(parameters)

    def tensors(self) -> list[Tensor]:
        """Returns all parameters and buffers, each once."""
        tensors = self.trained()
        for module in self.modules:
            tensors.extend(module.parameters())
            tensors.extend(module.buffers())
        return _drop_repeats(tensors)

    def layers(self) -> list[nn.Module]:
        """Returns the networks and all their submodules, each once."""
        layers: list[nn.Module] = []
        for module in self.modules:
            layers.extend(module.modules())
        return _drop_repeats(layers)

    def has_batch_norm(self) -> bool:
        return any(isinstance(layer, nn.modules.batchnorm._BatchNorm) for layer in self.layers())

    def count_steps(self) -> int:
        """Returns the steps that the optimizers have taken; 1 if they have a state but do not count."""
        steps = 0
        for optimizer in self.optimizers:
            for state in optimizer.state.values():
                if isinstance(state, dict) and state:
                    steps = max(steps, int(state.get("step", 1)))
        return steps

    def state_dict(self) -> dict[str, Any]:
        return {
            "tensors": [tensor.detach().clone() for tensor in self.tensors()],
            "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
        }

    def load_state_dict(self, state: Mapping[str, Any], *, weights: bool = True) -> None:
        if [tensor.shape for tensor in state["tensors"]] != [tensor.shape for tensor in self.tensors()]:
            raise ValueError("attach: the state is of other networks; build those that it was saved with")
        if weights:
            for tensor, saved in zip(self.tensors(), state["tensors"], strict=True):
                tensor.data.copy_(saved)
        for optimizer, saved in zip(self.optimizers, state["optimizers"], strict=True):
            optimizer.load_state_dict(saved)


def _drop_repeats(values: list[_T]) -> list[_T]:
    return list({id(value): value for value in values}.values())


@dataclass
class Progress:
    """The calls of `batches` that have ended at this rank, and the batches of the run so far."""

    epoch: int = 0
    step: int = 0


@dataclass(frozen=True)
class Position:
    """Where a run continues after a resume."""

    epoch: int = 0
    step: int = 0
    batch: int = 0  # how many batches of that epoch are done
    is_interrupted: bool = False  # whether another batch had begun
    has_data: bool = False

    def sort_key(self) -> tuple[int, bool, int, int]:
        """A rank without data takes an exception at all sites for the end of the epoch, so they win ties."""
        return self.step + self.is_interrupted, self.has_data, self.epoch, self.batch


class Role:
    """The part that a rank plays in a layout. This base class trains alone, in a single process."""

    takes_data = True
    is_late = False

    def __init__(self, side: Side, progress: Progress) -> None:
        self.side = side
        self.progress = progress
        self.sectors = Sectors()
        self.site_waits: dict[int, float] = {}
        """At rank 0, the seconds that each site has waited for others; the slowest one waits least."""
        self.run_epoch = 0
        """The epoch of the other ranks when this one last joined them; it skips the earlier ones."""
        self.has_joined = False
        """Whether this rank has taken its weights from a run in progress."""

    def begin(self, length: int, weight: float) -> int | None:
        """Begins an epoch with a loader of at least ``length`` batches; ``weight`` is 0 without data.

        Returns the step up to which the epoch lasts at least, or None if this rank has nothing to do in it.
        """
        return self.progress.step + length

    def is_over(self, done: bool) -> bool:
        """Is called before each batch; returns whether the epoch ends, as it does once all are ``done``."""
        return done

    def leave(self) -> bool | None:
        """Is `is_over` after the script has left its loop, perhaps by an exception; it is brief.

        Returns None if it has not told the other ranks yet, so that `is_over` must follow for this step.
        """
        return self.is_over(True)

    def notice(self, optimizer: Optimizer) -> None:
        """Is called when an optimizer that `attach` was not given changes other parameters in the loop."""

    def state_dict(self) -> dict[str, Any]:
        return self.side.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.side.load_state_dict(state, weights=not self.has_joined)

    def stats(self) -> dict[str, Any]:
        return {"bytes_sent": 0, "raw_bytes": 0, "wait_s": 0.0, "codecs": {}, "nodes": (MAIN,)}

    def close(self, *, failed: bool) -> None:
        """Leaves the run; without waiting for anyone if the script has ``failed``."""


def random_state(device: torch.device) -> dict[str, Any]:
    """Returns the states of the random generators of Python, NumPy and torch, as tensors and numbers."""
    version, words, gauss = random.getstate()
    name, keys, *rest = np.random.get_state()  # noqa: NPY002 - scripts use the global generator
    state = {
        "python": [version, torch.tensor(words, device="cpu"), gauss],
        "numpy": [name, torch.tensor(np.asarray(keys, np.int64), device="cpu"), *rest],
        "cpu": torch.get_rng_state(),
    }
    if device.type != "cpu":
        state[device.type] = torch.get_device_module(device).get_rng_state(device)
    return state


def set_random_state(state: Mapping[str, Any], device: torch.device) -> None:
    version, words, gauss = state["python"]
    name, keys, *rest = state["numpy"]
    random.setstate((version, tuple(words.tolist()), gauss))
    np.random.set_state((name, keys.tolist(), *rest))  # noqa: NPY002
    torch.set_rng_state(state["cpu"].cpu())
    if device.type != "cpu" and device.type in state:
        torch.get_device_module(device).set_rng_state(state[device.type].cpu(), device)
