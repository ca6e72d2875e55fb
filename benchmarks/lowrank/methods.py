"""The ways to train that the benchmarks of this package compare. A name may end in its method's option."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import dance
from dance.distributed.groups.connections import watch_connections
from dance.local_sgd import LocalSGD, OuterSGD

ALONE = "one rank"  # with the look-ahead
PLAIN = "one rank without the look-ahead"
DDP = "DDP"
POWERSGD = "PowerSGD rank"
PAPER_DILOCO = "DiLoCo, momentum 0.9, every"  # both by dance's LocalSGD, in bfloat16
TUNED_DILOCO = "DiLoCo, momentum 0.5, every"
LOCAL_SGD = "dance local SGD delay"
LOW_RANK = "lowrank"  # the codec's options may follow
ATTACH = "dance.attach"
OUTER_OPTIMIZERS = {
    TUNED_DILOCO: partial(OuterSGD, lr=0.8, momentum=0.5),
    PAPER_DILOCO: partial(OuterSGD, lr=0.7, momentum=0.9),
}

# The first that a name begins with counts.
_FAMILIES = (PLAIN, ATTACH, LOW_RANK, LOCAL_SGD, ALONE, POWERSGD, DDP, *OUTER_OPTIMIZERS)
_LOCAL_SGD_PARTS = 5


@dataclass(frozen=True)
class Method:
    """``after_step`` returns the setting of the step, for a method that has any."""

    module: torch.nn.Module
    after_step: Callable[[], object] = lambda: None
    finish: Callable[[], object] = lambda: None
    read_report: Callable[[], dict[str, float]] = dict


def find_family(name: str) -> str:
    for family in _FAMILIES:
        if name.startswith(family):
            return family
    raise SystemExit(f"the method {name!r} is unknown; choose from: {', '.join(_FAMILIES)}")


def set_up(name: str, model: torch.nn.Module, optimizer: torch.optim.Optimizer, bucket_mb: float) -> Method:
    watch_connections(None)  # all methods get the same congestion control
    family = find_family(name)
    option = name.removeprefix(family)
    if family == PLAIN:
        return Method(model)
    if family in OUTER_OPTIMIZERS:
        local = LocalSGD(model, every=int(option), codec="bf16", outer_optimizer=OUTER_OPTIMIZERS[family])
        return Method(model, local.step)  # an outer step after an unfinished round would overshoot
    if family == LOCAL_SGD:
        delay = int(option)
        local = LocalSGD(model, every=_LOCAL_SGD_PARTS * delay, delay=delay, codec="eden:bits=1")
        return Method(model, local.step, local.sync)
    if family == POWERSGD:
        return _set_up_powersgd(model, rank=int(option))
    ddp = _wrap(model, bucket_mb)
    if family == DDP:
        return Method(ddp)
    if family == ALONE:
        dance.ddp.attach(ddp, codec="none", optimizer=optimizer)
        return Method(ddp)
    state = (
        dance.attach(ddp, optimizer) if family == ATTACH else dance.ddp.attach(ddp, name, optimizer=optimizer)
    )

    def describe_step() -> str:
        figures = state.stats()
        return f"{figures['bits']:g} late" if figures.get("wait", 1.0) < 1.0 else f"{figures['bits']:g}"

    return Method(ddp, describe_step, state.close, state.pace.stats)


def _wrap(model: torch.nn.Module, bucket_mb: float) -> DistributedDataParallel:
    return DistributedDataParallel(
        model, bucket_cap_mb=bucket_mb, init_sync=False, forward_sync_buffers=False
    )


def _set_up_powersgd(model: torch.nn.Module, rank: int) -> Method:
    ddp = _wrap(model, bucket_mb=1000)  # with several buckets, PyTorch's hook can deadlock over gloo
    state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2, min_compression_rate=1)
    state.iter = 2  # spares it the uncompressed steps at the start
    ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def forget_first_step() -> None:
        if state.iter == 3:  # DDP now reorders the bucket
            for memory in (state.error_dict, state.p_memory_dict, state.q_memory_dict):
                memory.clear()

    return Method(ddp, forget_first_step)
