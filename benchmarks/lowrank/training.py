"""One run of a fixed duration, at one rank."""

from __future__ import annotations

import copy
import multiprocessing
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.lowrank import methods
from benchmarks.outside import tcp_bytes

if TYPE_CHECKING:  # the tasks need transformers
    from benchmarks.lowrank.tasks import TimedTask

_NO_CONTEXT = nullcontext()
_MAX_STEPS = 1 << 20
_EVALUATED_BATCH = 32


class SharedClock:
    """Gives forked ranks the same time for a step, without a message, so that they share a schedule."""

    def __init__(self) -> None:
        self._times_s = multiprocessing.get_context("fork").Array("d", _MAX_STEPS)

    def read_s(self, step: int) -> float:
        with self._times_s.get_lock():
            self._times_s[step] = self._times_s[step] or time.monotonic()
            return self._times_s[step] - self._times_s[0]


class StepCounter:
    """A clock on which each step takes a second."""

    def read_s(self, step: int) -> float:
        return step


@dataclass(kw_only=True)
class Curve:
    steps: int = 0
    nbytes: int = 0
    times_s: list[float] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    settings: dict[str, int] = field(default_factory=dict)  # the steps of "lowrank" at each
    report: dict[str, float] = field(default_factory=dict)  # what `dance.attach` says of its gain

    def describe_settings(self) -> str:
        return ", ".join(f"{steps} at {setting}" for setting, steps in Counter(self.settings).most_common())


def draw_steps(task: TimedTask, global_batch: int | None, seed: int) -> Iterator[Sequence[torch.Tensor]]:
    """Yields this rank's micro-batches for each step. Any number of ranks divide the same global batches."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        if global_batch is None:
            rows = torch.randint(len(task.training), (task.batch,))
        else:
            rows = torch.randint(len(task.training), (global_batch,), generator=generator)
            rows = rows.chunk(dist.get_world_size())[dist.get_rank()]
        yield task.training[rows].split(task.batch)


def accumulate(module: torch.nn.Module, batches: Sequence[torch.Tensor]) -> None:
    """Computes the mean gradient of equal micro-batches. Only the last one communicates."""
    for batch in batches:
        is_local = isinstance(module, DistributedDataParallel) and batch is not batches[-1]
        with module.no_sync() if is_local else _NO_CONTEXT:
            loss = module(batch)["loss"] / len(batches)
            loss.backward()


def train(
    task: TimedTask,
    name: str,
    clock: SharedClock | StepCounter,
    *,
    held_out: torch.Tensor,
    seconds: float,
    rate: float,
    seed: int,
    global_batch: int | None = None,
    num_points: int = 4,
) -> Curve:
    """Trains with the task's optimizer or else AdamW. Evaluations follow afterwards.

    The learning rate falls to zero with the time. Without a ``global_batch``, each rank
    takes one of the task's batches per step.
    """
    torch.manual_seed(seed)
    model = task.model()
    optimizer = task.make_optimizer(model, rate)
    optimizer = optimizer or torch.optim.AdamW(model.parameters(), weight_decay=0.0, fused=True)
    curve = Curve()
    method = methods.set_up(name, model, optimizer, task.bucket_mb)
    torch.manual_seed(100 * seed + dist.get_rank())
    steps = draw_steps(task, global_batch, seed)
    snapshots = []
    dist.barrier()
    start_s = time.monotonic()
    start_nbytes = tcp_bytes()
    while (progress := clock.read_s(curve.steps) / seconds) < 1.0:
        if progress * num_points >= len(snapshots) + 1:
            snapshots.append(copy.deepcopy(model.state_dict()))
            curve.times_s.append(time.monotonic() - start_s)
        curve.steps += 1
        optimizer.param_groups[0]["lr"] = rate * min(curve.steps / task.warmup_steps, 1.0 - progress)
        accumulate(method.module, next(steps))
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        setting = method.after_step()
        if isinstance(setting, str):
            curve.settings[setting] = curve.settings.get(setting, 0) + 1
    method.finish()
    snapshots.append(copy.deepcopy(model.state_dict()))
    curve.times_s.append(time.monotonic() - start_s)
    curve.nbytes = tcp_bytes() - start_nbytes
    curve.report = method.read_report()

    with torch.no_grad():
        for snapshot in snapshots:
            model.load_state_dict(snapshot)
            losses = [model.eval()(batch)["loss"] for batch in held_out.split(_EVALUATED_BATCH)]
            curve.losses.append(float(torch.stack(losses).mean()))
    return curve
