"""Checks the options of `attach` when it is called, not after the data has been prepared."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import Any

import dance.fsdp
from dance.ddp import CompressionState
from dance.local_sgd import LocalSGD
from dance.local_sgd.arguments import as_codec, check_arguments, check_extra_steps
from dance.local_sgd.limits import Limits


def names_of(function: Callable[..., Any]) -> set[str]:
    """Returns the names of the options of a class or function that compresses a model."""
    return inspect.signature(function).parameters.keys() - {"parameters", "module"}


def checked(codec: Any, every: Any, options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the keyword arguments of `LocalSGD` or, without ``every``, those for gradients."""
    local, gradients = names_of(LocalSGD), names_of(CompressionState) | names_of(dance.fsdp.attach)
    known, others = (gradients, local) if every is None else (local, gradients)
    for name in options.keys() - known - {"own_data"}:
        remedy = f"there are {', '.join(get_close_matches(name, {*known, 'own_data'}) or sorted(known))}"
        if name in others:
            remedy = "it needs every=..." if every is None else "it is for gradients, so leave every out"
        raise ValueError(f"attach: unknown option {name!r}; {remedy}")
    given = {**options, **({} if codec is None else {"codec": codec})}
    if (own_data := given.pop("own_data", None)) not in (None, True, False):
        raise ValueError(f"attach: expected own_data to be True, False or None, got {own_data!r}")
    if every is None:
        CompressionState(**{name: given[name] for name in given.keys() & names_of(CompressionState)})
        return given
    as_codec(codec)
    get = given.get
    limits = Limits.of(
        get("steps", 1 if every == "auto" else None), get("deadline"), get("budget"), time.time()
    )
    check_arguments(every, get("delay"), get("decay"), get("outer_optimizer"), get("feedback", True), limits)
    check_extra_steps(get("extra_steps", 0), every, get("delay"))
    return given | {"every": every}


def check_suits(options: Mapping[str, Any], *, sharded: bool) -> None:
    """Raises ValueError for an option for gradients that is only for the other kind of model."""
    known = names_of(dance.fsdp.attach if sharded else CompressionState)
    for name in options.keys() - known:
        raise ValueError(
            f"attach: the option {name!r} is not for a model under {'FSDP' if sharded else 'DDP'}; there are "
            f"{', '.join(sorted(known))}"
        )
