"""One run of a fixed duration, at one rank."""

from __future__ import annotations

import copy
import multiprocessing
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import dance.ddp
from benchmarks.lowrank.tasks import TimedTask
from benchmarks.outside import tcp_bytes
from benchmarks.trainer_quality.tasks import Top
from dance.distributed.connections import watch_connections
from dance.local_sgd import LocalSGD

ALONE = "one rank alone"
ALONE_AHEAD = "one rank with look-ahead"
DDP = "DDP"
POWERSGD = "PowerSGD rank "
LOCAL_SGD = "dance local SGD"
LOW_RANK = "dance lowrank"

_NO_CONTEXT = nullcontext()
_MAX_STEPS = 1 << 20


class SharedClock:
    """Gives forked ranks the same time for a step, without a message, so that they share a schedule."""

    def __init__(self) -> None:
        self._times_s = multiprocessing.get_context("fork").Array("d", _MAX_STEPS)

    def read_s(self, step: int) -> float:
        with self._times_s.get_lock():
            self._times_s[step] = self._times_s[step] or time.monotonic()
            return self._times_s[step] - self._times_s[0]


@dataclass(kw_only=True)
class Curve:
    steps: int = 0
    nbytes: int = 0
    times_s: list[float] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    bits: list[float] = field(default_factory=list)  # of each step of "lowrank"


@dataclass(frozen=True)
class _Method:
    module: torch.nn.Module
    after_step: Callable[[], object] = lambda: None
    finish: Callable[[], object] = lambda: None


def train(
    task: TimedTask,
    name: str,
    clock: SharedClock,
    *,
    held_out: torch.Tensor,
    seconds: float,
    rate: float,
    seed: int,
    decays: bool = True,
    num_points: int = 4,
    during: AbstractContextManager[object] = _NO_CONTEXT,
) -> Curve:
    """Trains with AdamW, inside ``during``. Evaluations follow afterwards.

    If the learning rate ``decays``, it falls to zero with the time.
    """
    torch.manual_seed(seed)
    model = task.model()
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.0, fused=True)
    curve = Curve()
    method = _set_up(name, model, optimizer, curve)
    torch.manual_seed(100 * seed + dist.get_rank())
    snapshots = []
    dist.barrier()
    start_s = time.monotonic()
    start_nbytes = tcp_bytes()
    with during:
        while (progress := clock.read_s(curve.steps) / seconds) < 1.0:
            if progress * num_points >= len(snapshots) + 1:
                snapshots.append(copy.deepcopy(model.state_dict()))
                curve.times_s.append(time.monotonic() - start_s)
            curve.steps += 1
            factor = 1.0 - progress if decays else 1.0
            optimizer.param_groups[0]["lr"] = rate * min(curve.steps / task.warmup_steps, factor)
            batch = task.training[torch.randint(len(task.training), (task.batch,))]
            method.module(batch)["loss"].backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            method.after_step()
    method.finish()
    snapshots.append(copy.deepcopy(model.state_dict()))
    curve.times_s.append(time.monotonic() - start_s)
    curve.nbytes = tcp_bytes() - start_nbytes

    with torch.no_grad():
        for snapshot in snapshots:
            model.load_state_dict(snapshot)
            losses = [model.eval()(batch)["loss"] for batch in held_out.split(task.batch)]
            curve.losses.append(float(torch.stack(losses).mean()))
    return curve


def _set_up(name: str, model: Top, optimizer: torch.optim.Optimizer, curve: Curve) -> _Method:
    watch_connections(None)  # all methods get the same congestion control
    if name == ALONE:
        return _Method(model)
    if name == LOCAL_SGD:
        local = LocalSGD(model, every=5, delay=1, codec="eden:bits=1", scale_lr=optimizer)
        return _Method(model, local.step, local.sync)
    is_powersgd = name.startswith(POWERSGD)
    # With several buckets, PyTorch's hook can deadlock over gloo.
    bucket_mb = 1000 if is_powersgd else model.task.bucket_mb
    ddp = DistributedDataParallel(model, bucket_cap_mb=bucket_mb, init_sync=False, forward_sync_buffers=False)
    if is_powersgd:
        rank = int(name.removeprefix(POWERSGD))
        hook_state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2, min_compression_rate=1)
        hook_state.iter = 2  # spares it the uncompressed steps at the start
        ddp.register_comm_hook(hook_state, powerSGD_hook.powerSGD_hook)

        def forget_first_step() -> None:
            if curve.steps == 1:  # DDP now reorders the bucket
                for memory in (hook_state.error_dict, hook_state.p_memory_dict, hook_state.q_memory_dict):
                    memory.clear()

        return _Method(ddp, forget_first_step)
    if name == ALONE_AHEAD:
        dance.ddp.attach(ddp, codec="none", optimizer=optimizer)
    elif name.startswith(LOW_RANK):  # options of the codec may follow
        state = dance.ddp.attach(ddp, codec="lowrank" + name.removeprefix(LOW_RANK), optimizer=optimizer)
        return _Method(ddp, lambda: curve.bits.append(state.stats()["bits"]))
    return _Method(ddp)
