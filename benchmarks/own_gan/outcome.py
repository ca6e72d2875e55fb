"""What a training run leaves behind."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.own_gan.networks import Gan

Snapshot = list[dict[str, Tensor]]
"""The states of the generators whose samples are pooled; most methods have one."""


@dataclass
class Outcome:
    """A snapshot for each scored step, and the bytes that all nodes have sent, divided by the sites."""

    snapshots: list[Snapshot] = field(default_factory=list)
    nbytes: float = 0.0
    seconds: float = 0.0

    def add_snapshot(self, *gans: Gan) -> None:
        self.snapshots.append([deepcopy(gan.g.state_dict()) for gan in gans])

    def save(self, path: Path) -> None:
        partial_path = path.with_suffix(".partial")
        torch.save(vars(self), partial_path)
        partial_path.replace(path)

    @classmethod
    def load(cls, path: Path) -> Outcome:
        return cls(**torch.load(path))
