"""Runs a method of the race at two ranks over a shaped link, or at a lone rank.

A lone rank runs beside another, because a virtual core is faster while its neighbour is idle.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from benchmarks.lowrank import training
from benchmarks.lowrank.training import Curve
from benchmarks.testbed import launch
from benchmarks.testbed.profiles import Profile
from dance.lowrank.budget import Budget

if TYPE_CHECKING:  # the tasks need transformers
    from benchmarks.lowrank.tasks import TimedTask

UNLIMITED = 0.0
_PAYLOAD_SHARE = 0.94  # of a link's rate


@dataclass(frozen=True, kw_only=True)
class Run:
    task: str
    link: float
    method: str
    rate: float
    seed: int
    seconds: float
    global_batch: int | None = None


def _train(task: TimedTask, run: Run, clock: training.SharedClock, held_out: torch.Tensor) -> Curve:
    return training.train(
        task,
        run.method,
        clock,
        held_out=held_out,
        seconds=run.seconds,
        rate=run.rate,
        seed=run.seed,
        global_batch=run.global_batch,
    )


def measure_pair(task: TimedTask, run: Run, profile: Profile | None) -> Curve:
    """Returns the curve of rank 0. Each rank evaluates half of the held-out examples."""
    clock = training.SharedClock()

    def train_at(rank: int, *_: object) -> Curve:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=2, rank=rank)
        return _train(task, run, clock, task.held_out.chunk(2)[rank])

    with tempfile.TemporaryDirectory() as folder:
        if profile is None:
            first, second = launch.side_by_side([partial(train_at, rank) for rank in range(2)])
        else:
            first, second = launch.run_nodes(train_at, 2, profile)
    return replace(first, losses=[fmean(halves) for halves in zip(first.losses, second.losses, strict=True)])


def measure_lone_runs(task: TimedTask, runs: Sequence[Run]) -> list[Curve]:
    """Runs two at a time, in two lanes of about equal length."""
    lanes: list[list[Run]] = [[], []]
    for run in sorted(runs, key=lambda run: -run.seconds):
        min(lanes, key=lambda lane: sum(run.seconds for run in lane)).append(run)

    def train_in_turn(lane: Sequence[Run]) -> dict[Run, Curve]:
        torch.set_num_threads(1)
        dist.init_process_group("gloo", store=dist.HashStore(), world_size=1, rank=0)
        return {run: _train(task, run, training.SharedClock(), task.held_out) for run in lane}

    first, second = launch.side_by_side([partial(train_in_turn, lane) for lane in lanes])
    return [(first | second)[run] for run in runs]


def make_profile(budget: Budget, message_s: float, round_trip_s: float) -> Profile | None:
    """Returns the link on which a message at the floor takes ``message_s``; None for an unlimited one."""
    if message_s == UNLIMITED:
        return None
    message_bits = budget.numel * budget.choose_floor_bits(under_muon=False)
    mbps = message_bits / message_s / 1e6 / _PAYLOAD_SHARE
    return Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=round_trip_s)
