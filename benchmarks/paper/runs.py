"""What a run is given, and what it returns."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from torch import Tensor

from benchmarks.paper.gans import Gan
from benchmarks.paper.images import Images
from dance.bandwidth import Trace, read_trace

ROUND_TRIP_S = 0.05
NUM_SNAPSHOTS = 8
Snapshot = list[dict[str, Tensor]]
"""The states of the generators whose samples are pooled; most methods have one."""


class Workload(Protocol):
    def divide(self) -> list[Images]:
        """Returns the training images of each site."""

    def make_nets(self, learning_rate: float, *, augments: bool) -> Gan: ...

    def draw_batch(self, images: Images) -> Images: ...


@dataclass(frozen=True, kw_only=True)
class Run:
    task: Workload
    seed: int
    traces: Sequence[Trace]
    """The link of each site."""
    seconds: float = 0.0
    steps: int = 0
    """In place of ``seconds``."""
    step_times_s: Sequence[float] = ()
    """For each site, how long its discriminator's work takes. Pauses fill that time."""
    num_snapshots: int = NUM_SNAPSHOTS

    @property
    def snapshot_times_s(self) -> list[float]:
        return [self.seconds * (index + 1) / self.num_snapshots for index in range(self.num_snapshots)]


@dataclass(frozen=True, kw_only=True)
class Course:
    snapshots: list[Snapshot]
    """The moving averages of the generators."""
    seconds: float
    steps: int
    site_steps: list[int]
    nbytes: int
    """What a site has sent and received, with all headers."""
    cpu_share: float
    """How busy the machine's cores were."""
    hub_cpu_s: float
    site_cpu_s: float
    """Of all sites together."""
    site_memory_nbytes: int
    """What the process of a site has written to, which leaves out libraries and frozen weights."""


def find_trace(folder: Path, name: str) -> Trace:
    paths = [path for path in sorted(folder.rglob(f"{name}*")) if path.stem == name]
    if not paths:
        sys.exit(f"--traces: {folder} has no file {name}; --help says where to get it")
    try:
        return read_trace(paths[0])
    except (OSError, ValueError) as error:
        sys.exit(f"--traces: {error}")
