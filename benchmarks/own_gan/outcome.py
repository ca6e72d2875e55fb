"""What a training run leaves behind, and the moving average of its generators."""

from __future__ import annotations

import io
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.own_gan.tasks import Task
from dance.base.files import write_atomic

_EMA_WEIGHT = 0.02  # of the newest generator
_SNAPSHOT_PERCENTS = (50, 80, 90, 100)
Snapshot = list[dict[str, Tensor]]
"""The states of the generators whose samples are pooled; most methods have one."""


@dataclass
class Outcome:
    snapshots: list[Snapshot]
    """The moving averages after `_SNAPSHOT_PERCENTS` of the steps."""
    nbytes: float = 0.0
    """The bytes that all nodes have sent, divided by the sites."""
    timings: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    """The rules and codecs of dance, and its warnings."""

    def save(self, path: Path) -> None:
        buffer = io.BytesIO()
        torch.save(vars(self), buffer)
        write_atomic(path, buffer.getvalue())

    @classmethod
    def load(cls, path: Path) -> Outcome:
        return cls(**torch.load(path))


class MovingAverage:
    """Averages the weights and buffers of a generator over the steps, and takes the snapshots."""

    def __init__(self, task: Task, generator: nn.Module) -> None:
        self.snapshots: list[Snapshot] = []
        self._generator = generator
        self._average = {name: tensor.clone() for name, tensor in generator.state_dict().items()}
        self._due_steps = [task.steps * percent // 100 for percent in _SNAPSHOT_PERCENTS]

    def update(self, step: int) -> None:
        for name, tensor in self._generator.state_dict().items():
            if tensor.is_floating_point():
                self._average[name].lerp_(tensor, _EMA_WEIGHT)
        while self._due_steps and step >= self._due_steps[0]:
            del self._due_steps[0]
            self.snapshots.append([deepcopy(self._average)])


def count_bytes(*states: dict[str, Tensor]) -> int:
    return sum(tensor.nbytes for state in states for tensor in state.values())
