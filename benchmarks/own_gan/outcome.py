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

SNAPSHOT_PERCENTS = (40, 60, 80, 90, 100)
Snapshot = list[dict[str, Tensor]]
"""The states of the generators whose samples are pooled; most methods have one."""


@dataclass
class Outcome:
    snapshots: list[Snapshot]
    """The moving averages after `SNAPSHOT_PERCENTS` of the steps."""
    last_generators: Snapshot
    nbytes: float = 0.0
    """The bytes that all nodes have sent, divided by the sites."""
    timings: dict[str, float] = field(default_factory=dict)
    warning_steps: dict[str, int] = field(default_factory=dict)
    """The text of each warning, and the step of its first occurrence."""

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
        self._weight = task.ema_weight
        self._generator = generator
        self._average = self._copy_state()
        self._due_steps = [task.steps * percent // 100 for percent in SNAPSHOT_PERCENTS]
        self._snapshots: list[Snapshot] = []

    def update(self, step: int) -> None:
        for name, tensor in self._generator.state_dict().items():
            if tensor.is_floating_point():
                self._average[name].lerp_(tensor, self._weight)
        while self._due_steps and step >= self._due_steps[0]:
            del self._due_steps[0]
            self._snapshots.append([deepcopy(self._average)])

    def make_outcome(self, nbytes: float) -> Outcome:
        return Outcome(self._snapshots, [self._copy_state()], nbytes)

    def _copy_state(self) -> dict[str, Tensor]:
        return {name: tensor.clone() for name, tensor in self._generator.state_dict().items()}


def count_bytes(*states: dict[str, Tensor]) -> int:
    return sum(tensor.nbytes for state in states for tensor in state.values())
