"""Finds a script's learning rate schedulers, and moves them to the point at which a run continues."""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

_PLATEAU_PROGRESS = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch")


def find_schedulers(objects: Mapping[str, object]) -> dict[str, LRScheduler]:
    """Returns the learning rate schedulers among ``objects``, by name."""
    schedulers = {}
    for name, target in objects.items():
        scheduler = getattr(target, "scheduler", target)  # Accelerate wraps it
        if isinstance(scheduler, LRScheduler):
            schedulers[name] = scheduler
    return schedulers


def advance_scheduler(scheduler: LRScheduler, count: int) -> None:
    """Steps the scheduler of a rank whose checkpoint is older than the run, until it has ``count`` steps."""
    if isinstance(scheduler, ReduceLROnPlateau) or not hasattr(scheduler, "last_epoch"):
        return
    if scheduler.last_epoch == count + 1:  # it has stepped in the interrupted batch, which is repeated
        scheduler.last_epoch = count
    _take_steps(scheduler, count - scheduler.last_epoch)


def has_new_function(scheduler: LRScheduler, saved_state: Mapping[str, Any]) -> bool:
    """Returns whether the function of a `LambdaLR`, which is not saved, no longer gives the saved rates."""
    if not isinstance(scheduler, LambdaLR) or "lr_lambdas" not in saved_state:
        return False
    if any(saved_state["lr_lambdas"]):  # objects with a state, which a call might advance
        return False
    groups = zip(scheduler.lr_lambdas, saved_state["base_lrs"], saved_state["_last_lr"], strict=True)
    for function, base_rate, saved_rate in groups:
        if not math.isclose(base_rate * function(saved_state["last_epoch"]), saved_rate, rel_tol=1e-6):
            return True
    return False


def replay_scheduler(scheduler: LRScheduler, saved_state: Mapping[str, Any]) -> None:
    """Takes a new ``scheduler`` as far as the one of ``saved_state`` had come, which had other settings."""
    if not isinstance(scheduler, ReduceLROnPlateau):
        _take_steps(scheduler, _count_steps(saved_state) - _count_steps(scheduler.state_dict()))
    elif saved_state.get("mode") == scheduler.mode:
        vars(scheduler).update({name: saved_state[name] for name in _PLATEAU_PROGRESS})


def _count_steps(state: Mapping[str, Any]) -> int:
    if "last_epoch" not in state and "_schedulers" in state:  # of a ChainedScheduler
        return _count_steps(state["_schedulers"][0])
    return int(state.get("last_epoch", 0))


def _take_steps(scheduler: LRScheduler, num_steps: int) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the optimizer has not stepped yet
        for _ in range(num_steps):
            scheduler.step()
