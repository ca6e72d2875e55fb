"""A task: which networks train, at how many sites, and for how long."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Task:
    network: Literal["mlp", "dcgan"]
    steps: int
    total_batch: int
    learning_rate: float
    ema_weight: float
    """The weight of the newest generator in the moving average that is sampled."""
    g_batch_norm: bool = False
    d_batch_norm: bool = False
    sites: int = 1

    @property
    def site_batch(self) -> int:
        return self.total_batch // self.sites
