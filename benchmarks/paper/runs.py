"""What a run is given, and what it returns."""

from __future__ import annotations

from dataclasses import dataclass, field

from benchmarks.own_gan.outcome import Snapshot
from benchmarks.own_gan.tasks import Task
from benchmarks.paper.clock import Link


@dataclass(frozen=True, kw_only=True)
class Run:
    task: Task
    seed: int
    link: Link
    seconds: float | None
    """Its length. With None it takes the steps of the task instead."""


@dataclass
class Course:
    """The snapshots of a run, and the steps, seconds and bytes per site up to each."""

    snapshots: list[Snapshot] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    times_s: list[float] = field(default_factory=list)
    nbytes: list[float] = field(default_factory=list)
    lag: float | None = None
    """The mean over the steps."""
    overhead_ms: float | None = None
    """The CPU time of a site in a step, in all threads, without that of its loader and networks."""
