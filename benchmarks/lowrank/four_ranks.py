"""Four ranks on two cores: the time of a step is measured apart from the loss of that many steps."""

from __future__ import annotations

import copy
import tempfile
import time
from collections import Counter
from dataclasses import replace
from functools import partial
from statistics import fmean

import torch
import torch.distributed as dist

from benchmarks.lowrank import methods, training
from benchmarks.lowrank.tasks import TimedTask
from benchmarks.lowrank.training import Curve
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area import launch

NAME = "four ranks of dance.attach"
_WORLD = 4
_TIMED_S = 15.0


def measure(task: TimedTask, profile: Profile, *, compute_s: float, seconds: float, rate: float) -> Curve:
    """Returns the curve that four ranks would have in ``seconds``, if each had a core."""
    timed = _time_steps(task, profile, compute_s, rate)
    [(setting, _)] = Counter(timed.settings).most_common(1)
    bits, _, is_late = setting.partition(" ")
    codec = f"lowrank:bits={bits}" + (",wait=0.125" if is_late else "")
    steps = round(seconds * timed.steps / _TIMED_S)

    def train_at(rank: int) -> Curve:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=_WORLD, rank=rank)
        held_out = task.held_out.chunk(_WORLD)[rank]
        clock = training.StepCounter()
        return training.train(
            task, codec, clock, held_out=held_out, seconds=steps, rate=rate, seed=1, num_points=1
        )

    with tempfile.TemporaryDirectory() as folder:
        curves = launch.side_by_side([partial(train_at, rank) for rank in range(_WORLD)])
    loss = fmean(curve.losses[-1] for curve in curves)
    return replace(curves[0], times_s=[seconds], losses=[loss], nbytes=timed.nbytes * steps // timed.steps)


def _time_steps(task: TimedTask, profile: Profile, compute_s: float, rate: float) -> Curve:
    """Trains on single examples over the link, and sleeps for the rest of ``compute_s``."""
    light_task = copy.copy(task)
    light_task.batch = 1
    clock = training.SharedClock()

    def train_at(rank: int, *_: object) -> Curve:
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=_WORLD, rank=rank)
        sleep_s = compute_s * (1 - 1 / task.batch)
        return training.train(
            light_task,
            methods.ATTACH,
            clock,
            held_out=task.held_out[:1],
            seconds=_TIMED_S,
            rate=rate,
            seed=1,
            num_points=1,
            before_step=partial(time.sleep, sleep_s),
        )

    with tempfile.TemporaryDirectory() as folder:
        return launch.run_nodes(train_at, _WORLD, profile)[0]
