"""Finds a script's learning rate schedulers, and moves them to the point at which a run continues."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from typing import Any

from torch.optim import Optimizer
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
    """Returns whether the function of a `LambdaLR`, which is not saved, differs from the saved rates."""
    if not isinstance(scheduler, LambdaLR) or "lr_lambdas" not in saved_state:
        return False
    if any(saved_state["lr_lambdas"]):  # objects with a state, which a call might advance
        return False
    groups = zip(scheduler.lr_lambdas, saved_state["base_lrs"], saved_state["_last_lr"], strict=True)
    for function, base_rate, saved_rate in groups:
        if _follows_script(function):
            continue
        if not math.isclose(base_rate * function(saved_state["last_epoch"]), saved_rate, rel_tol=1e-6):
            return True
    return False


def _follows_script(function: Callable[..., float]) -> bool:
    """Returns whether ``function`` reads variables, such as ``gan.step``, instead of its argument.

    Those have moved on since the saved rate was computed, so another result does not show a change.
    """
    code = getattr(function, "__code__", None)
    if code is not None and not code.co_names and not code.co_freevars:
        return False
    try:
        function(None)
    except Exception:  # the script's code may refuse None in any way
        return False
    return True


def restart_schedulers(optimizer: Optimizer, schedulers: Collection[LRScheduler]) -> None:
    """Takes the ``schedulers`` of ``optimizer`` back to count 0, unless one has no rates of its own."""
    if not all(hasattr(scheduler, "base_lrs") for scheduler in schedulers):
        return
    for group in optimizer.param_groups:
        group["lr"] = deepcopy(group["initial_lr"])
    for scheduler in schedulers:
        LRScheduler.__init__(scheduler, scheduler.optimizer)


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
