"""Checks the options of `attach` when it is called, not after the data has been prepared."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterable, Mapping
from difflib import get_close_matches
from typing import Any

import dance.fsdp
from dance.ddp import CompressionState
from dance.local_sgd import LocalSGD
from dance.local_sgd.arguments import as_codec, check_arguments, check_extra_steps
from dance.local_sgd.limits import Limits
from dance.lowrank.settings import is_low_rank

RECOMMENDED = "recommended"  # the codec of `dance.attach`, which `choose_codec` replaces for a model
RECOMMENDED_FOR_REPLICAS = "lowrank:wait=auto"


def _list_options(function: Callable[..., object]) -> set[str]:
    """Returns the names of the options of a class or function that compresses a model."""
    return inspect.signature(function).parameters.keys() - {"parameters", "module", "optimizer"}


def check_options(codec: object, every: object, options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the keyword arguments of `LocalSGD` or, without ``every``, those for gradients."""
    _check_names(options.keys(), is_local=every is not None)
    kwargs = dict(options)
    own_data = kwargs.pop("own_data", None)  # whether the ranks' datasets differ; only adapters use it
    if own_data not in (None, True, False):
        raise ValueError(f"attach: expected own_data to be True, False or None, got {own_data!r}")
    if codec is not None:
        kwargs["codec"] = codec
    if every is None:
        if is_low_rank(codec) or codec == RECOMMENDED or kwargs.get("look_ahead") is not None:
            kwargs["optimizer"] = ()  # the run adds the trainer's, once they exist
        hook_names = kwargs.keys() & {"optimizer", *_list_options(CompressionState)}
        hook_options = {name: kwargs[name] for name in hook_names}
        if codec == RECOMMENDED:
            hook_options["codec"] = RECOMMENDED_FOR_REPLICAS
        CompressionState(**hook_options)  # its constructor checks them
    elif is_low_rank(codec):
        raise ValueError(f"attach: the codec {codec!r} sends gradients in every step; leave every out")
    else:
        kwargs["every"] = every
        _check_local_sgd_values(kwargs)
    return kwargs


def _check_names(names: Iterable[str], *, is_local: bool) -> None:
    """Raises ValueError for an option that local SGD (``is_local``) or gradient compression lacks."""
    local_names = _list_options(LocalSGD)
    gradient_names = _list_options(CompressionState) | _list_options(dance.fsdp.attach)
    valid_names = {"own_data"} | (local_names if is_local else gradient_names)
    for name in names:
        if name in valid_names:
            continue
        if name == "optimizer":
            remedy = "the trainer's optimizers are found by themselves, and look_ahead='auto' uses them"
        elif (
            name in ("min_nodes", "min_ranks", "wait_s", "save", "equal_buffers") and name not in local_names
        ):
            remedy = "it needs members=Members.from_env(), and no every"
        elif name in local_names:
            remedy = "it needs every=..."
        elif name in gradient_names:
            remedy = "it is for gradients, so leave every out"
        else:
            suggestions = get_close_matches(name, valid_names)
            if not suggestions:
                suggestions = sorted(valid_names)
            remedy = f"there are {', '.join(suggestions)}"
        raise ValueError(f"attach: unknown option {name!r}; {remedy}")


def _check_local_sgd_values(kwargs: Mapping[str, Any]) -> None:
    """Runs those checks of the arguments of `LocalSGD` that need neither a model nor other ranks."""
    every = kwargs["every"]
    delay = kwargs.get("delay")
    as_codec(kwargs.get("codec"))  # raises ValueError for an invalid string
    # With "auto" the trainer may supply the number of steps later, so 1 stands in for it here.
    steps = kwargs.get("steps", 1 if every == "auto" else None)
    limits = Limits.parse(steps, kwargs.get("deadline"), kwargs.get("budget"), time.time())
    feedback = kwargs.get("feedback", True)
    check_arguments(every, delay, kwargs.get("outer_optimizer"), feedback, limits)
    check_extra_steps(kwargs.get("extra_steps", 0), every, delay)


def check_gradient_options(options: Mapping[str, object], *, sharded: bool) -> None:
    """Raises ValueError for an option for gradients that is only for the other kind of model."""
    valid_names = _list_options(dance.fsdp.attach if sharded else CompressionState)
    wrapper = "FSDP" if sharded else "DDP"
    for name in options:
        if name not in valid_names and name != "optimizer":
            raise ValueError(
                f"attach: the option {name!r} is not for a model under {wrapper}; there are "
                f"{', '.join(sorted(valid_names))}"
            )
