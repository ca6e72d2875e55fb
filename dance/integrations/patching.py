"""Replaces methods of a trainer, after checking that its library is one that the adapter knows."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable, Iterable
from functools import reduce, wraps
from types import FrameType, MethodType
from typing import Any

TESTED = {
    "accelerate": "1.16",
    "lightning": "2.6",
    "pytorch_lightning": "2.6",
    "transformers": "5.27",
    "trl": "1.20",
}
_MISSING = object()
ANY_PROGRAM = (
    "to compress its collectives, call dance.integrations.compress_all() instead, or start it with "
    "`dance run` (docs/any_program.md)"
)


def check_library(library: str, owner: Any = None, needed: Iterable[str] = ()) -> None:
    """Raises ValueError unless ``owner`` has all ``needed`` attributes, and warns of an untested version."""
    version, tested = str(sys.modules[library].__version__), TESTED[library]
    remedy = f"install '{library}=={tested}.*'"
    for name in needed:
        if reduce(lambda each, part: getattr(each, part, _MISSING), name.split("."), owner) is _MISSING:
            raise ValueError(
                f"attach: the {type(owner).__name__} of {library} {version} lacks {name}, which the adapter "
                f"needs; {remedy}, or {ANY_PROGRAM}"
            )
    if version.split(".")[:2] != tested.split("."):
        warn(
            f"{library} {version} is not tested, and the adapter relies on its private methods; compare a "
            f"short run and its resume with DDP, or {remedy}"
        )


def warn(text: str) -> None:
    """Warns, and blames the first caller outside of this package."""
    warnings.warn(f"attach: {text}", stacklevel=_outside(())[1])


def warn_if_launched(remedy: str) -> None:
    """Warns if a launcher has started several processes; call it for a trainer that knows only its own."""
    if (world := os.environ.get("WORLD_SIZE", "")).isdecimal() and int(world) > 1:
        warn(
            f"{world} processes were launched, but the trainer is not distributed, so each trains alone and "
            f"nothing is sent; {remedy}"
        )


def caller(*libraries: str) -> FrameType:
    """Returns the innermost frame that belongs neither to this package nor to one of ``libraries``."""
    return _outside(libraries)[0]


def _outside(libraries: tuple[str, ...]) -> tuple[FrameType, int]:
    inside = tuple(f"{each}." for each in (__package__, *libraries))
    frame, level = sys._getframe(1), 1
    while frame.f_back and f"{frame.f_globals.get('__name__')}.".startswith(inside):
        frame, level = frame.f_back, level + 1
    return frame, level


def around(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Returns a decorator that replaces the method ``name`` of the object ``owner``.

    The decorated function gets the original method and the arguments. Trainers lack callbacks for some of
    these events, and a subclass could not be combined with the user's own.
    """
    former = getattr(owner, name)

    def replace(function: Callable[..., Any]) -> None:
        @wraps(getattr(former, "__func__", former))
        def method(_: Any, *args: Any, **options: Any) -> Any:
            return function(former, *args, **options)

        setattr(owner, name, MethodType(method, owner))

    return replace


def before(owner: Any, name: str, action: Callable[[], object]) -> None:
    """Calls ``action`` whenever the method ``name`` of ``owner`` is about to be called."""

    @around(owner, name)
    def preceded(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        action()
        return former(*args, **options)
