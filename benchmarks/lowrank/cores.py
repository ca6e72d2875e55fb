"""Measures how much two cores of this machine slow each other, without dance and without messages."""

from __future__ import annotations

import multiprocessing
import time
from dataclasses import dataclass
from functools import partial
from statistics import fmean

import torch

from benchmarks.lowrank import training
from benchmarks.lowrank.tasks import TimedTask
from benchmarks.testbed import launch


@dataclass(frozen=True, kw_only=True)
class CoreTimes:
    """The mean seconds of a gradient: beside an idle core, beside a busy one, and at the slower of two."""

    idle_s: float
    busy_s: float
    slower_s: float


def measure(task: TimedTask, *, batch: int, repeats: int) -> CoreTimes:
    """Two processes take turns to compute alone, and compute together in between."""
    barrier = multiprocessing.get_context("fork").Barrier(2)
    model = task.model()
    batches = task.training[:batch].split(task.batch)

    def time_gradient() -> float:
        start_s = time.monotonic()
        training.accumulate(model, batches)
        return time.monotonic() - start_s

    def time_turns(rank: int) -> tuple[list[float], list[float]]:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        time_gradient()
        idle_s = []
        busy_s = []
        for turn in range(repeats):
            barrier.wait()
            if turn % 2 == rank:
                idle_s.append(time_gradient())
            barrier.wait()
            busy_s.append(time_gradient())
        return idle_s, busy_s

    (idle_s, busy_s), (other_idle_s, other_busy_s) = launch.side_by_side(
        [partial(time_turns, rank) for rank in range(2)]
    )
    return CoreTimes(
        idle_s=fmean(idle_s + other_idle_s),
        busy_s=fmean(busy_s + other_busy_s),
        slower_s=fmean(map(max, busy_s, other_busy_s)),
    )
