"""Reads a script's learning rate schedulers, and replays their steps."""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from dance.base.packing import pack

_ENDS = ("T_max", "total_iters", "milestones")
_PLATEAU_PROGRESS = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch")


def read_state(scheduler: LRScheduler) -> dict[str, Any]:
    """Returns its state without the entries that the script builds again, such as a function."""
    return {name: value for name, value in scheduler.state_dict().items() if _can_store(value)}


def _can_store(value: object) -> bool:
    if isinstance(value, (int, float, str)):
        return True
    if isinstance(value, list):
        return all(map(_can_store, value))
    try:
        pack(value)
    except ValueError:
        return False
    return True


def list_landmarks(scheduler: LRScheduler) -> dict[str, int]:
    """Returns the integers through which a script can build only the rest of a schedule.

    Those are its ends and milestones, and the variables that the function of a `LambdaLR` reads.
    """
    landmarks = {}
    for name in _ENDS:
        value = getattr(scheduler, name, None)
        if isinstance(value, Collection):
            value = max(value, default=None)
        if isinstance(value, int):
            landmarks[name] = value
    for function in getattr(scheduler, "lr_lambdas", ())[:1]:
        variables = _list_variables(function)
        landmarks |= {f"variable {name}": value for name, value in variables.items() if type(value) is int}
    return landmarks


def _list_variables(function: Callable[..., float]) -> dict[str, Any]:
    """Returns the values that ``function`` can read, and their attributes."""
    variables = {"self": getattr(function, "__self__", function), **getattr(function, "keywords", {})}
    if inspect.isfunction(function):
        with suppress(ValueError):  # a variable has no value yet
            closure = inspect.getclosurevars(function)
            variables |= {**closure.globals, **closure.nonlocals}
        variables |= {str(index): value for index, value in enumerate(function.__defaults__ or ())}
    for name, value in list(variables.items()):
        attributes = getattr(value, "__dict__", {})
        variables |= {f"{name}.{key}": attribute for key, attribute in attributes.items()}
    return variables


def select_first(landmarks: Mapping[str, int]) -> dict[str, int]:
    """Returns the ends, and the variables that could be the first epoch of a new run."""
    return {name: value for name, value in landmarks.items() if name in _ENDS or value in (0, 1)}


def is_shifted(old: Mapping[str, int], new: Mapping[str, int], shift: int) -> bool:
    """Returns whether an end has come ``shift`` steps nearer, or a first epoch has grown by so many."""
    return any(new.get(name) == value + (-shift if name in _ENDS else shift) for name, value in old.items())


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
        take_steps(scheduler, _count_saved_steps(saved_state) - count_steps(scheduler))
    elif saved_state.get("mode") == scheduler.mode:
        vars(scheduler).update({name: saved_state[name] for name in _PLATEAU_PROGRESS})


def count_steps(scheduler: LRScheduler) -> int:
    return int(getattr(scheduler, "last_epoch", None) or _count_saved_steps(scheduler.state_dict()))


def _count_saved_steps(state: Mapping[str, Any]) -> int:
    if "last_epoch" not in state and "_schedulers" in state:  # of a ChainedScheduler
        return _count_saved_steps(state["_schedulers"][0])
    return int(state.get("last_epoch", 0))


def take_steps(scheduler: LRScheduler, num_steps: int) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the optimizer has not stepped yet
        for _ in range(num_steps):
            scheduler.step()
