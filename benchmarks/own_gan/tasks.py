"""A task: which networks train on which images, at how many sites, and for how long."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Task:
    data: Literal["fashion-mnist", "edges", "flowers", "mnist", "mnist-dirichlet", "mnist-padded"]
    network: Literal["dcgan", "residual", "pix2pix", "conditional", "mlp", "mlp-bn"]
    steps: int
    total_batch: int
    learning_rate: float
    sites: int = 1
    photographs: Path | None = None
    """The folder of the data "flowers"."""

    @property
    def site_batch(self) -> int:
        return self.total_batch // self.sites
