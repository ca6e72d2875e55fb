"""What a run is given, and what it returns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.own_gan.outcome import Snapshot
from benchmarks.paper.tasks import Task
from dance.bandwidth import Trace

ROUND_TRIP_S = 0.05
NUM_SNAPSHOTS = 8


@dataclass(frozen=True, kw_only=True)
class Run:
    task: Task
    seed: int
    traces: Sequence[Trace]
    """The link of each site."""
    seconds: float

    @property
    def snapshot_times_s(self) -> list[float]:
        return [self.seconds * number / NUM_SNAPSHOTS for number in range(1, NUM_SNAPSHOTS + 1)]


@dataclass(frozen=True, kw_only=True)
class Course:
    snapshots: list[Snapshot]
    """The moving averages of the generators at `Run.snapshot_times_s`."""
    steps: int
    nbytes: int
    """What a site has sent and received, with all headers."""
    cpu_share: float
    """How busy the machine's cores were."""
