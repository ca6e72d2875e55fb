"""What adapters need to replace methods of a trainer: a check of its library, and the script's frame.

Trainers lack callbacks for some events, and a subclass could not be combined with the user's own.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterable
from operator import attrgetter
from types import FrameType

from dance.base import patching, slurm

TESTED = {
    "accelerate": "1.16",
    "lightning": "2.6",
    "pytorch_lightning": "2.6",
    "transformers": "5.27",
    "trl": "1.21",
}
ANY_PROGRAM = (
    "to compress its collectives, call dance.integrations.compress_all() instead, or start it with "
    "`dance run` (docs/other_methods.md)"
)


class Flag:
    """Is true within ``with flag:``. It tells a replaced method on whose behalf it is called."""

    def __init__(self) -> None:
        self._depth = 0

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, *exception: object) -> None:
        self._depth -= 1

    def __bool__(self) -> bool:
        return self._depth > 0


def check_library(library: str, owner: object = None, attributes: Iterable[str] = ()) -> None:
    """Raises ValueError unless ``owner`` has all ``attributes``, and warns of an untested version."""
    version = str(sys.modules[library].__version__)
    tested_version = TESTED[library]
    remedy = f"install '{library}=={tested_version}.*'"
    for dotted_name in attributes:
        if not _has_attribute(owner, dotted_name):
            raise ValueError(
                f"attach: the {type(owner).__name__} of {library} {version} lacks {dotted_name}, which the "
                f"adapter needs; {remedy}, or {ANY_PROGRAM}"
            )
    major_and_minor = version.split(".")[:2]
    if major_and_minor != tested_version.split("."):
        warn(
            f"{library} {version} is not tested, and the adapter relies on its private methods; compare a "
            f"short run and its resume with DDP, or {remedy}"
        )


def _has_attribute(owner: object, dotted_name: str) -> bool:
    """Returns whether ``owner`` has a nested attribute such as "strategy.barrier"."""
    try:
        attrgetter(dotted_name)(owner)
    except AttributeError:
        return False
    return True


def warn(text: str) -> None:
    """Warns, and blames the first caller outside of this package."""
    _, stacklevel = find_caller()
    warnings.warn(f"attach: {text}", stacklevel=stacklevel)


def check_not_launched(remedy: str, *, remedy_under_srun: str = "") -> None:
    """Raises ValueError if a launcher has started several processes, while a trainer knows only its own."""
    world = os.environ.get("WORLD_SIZE", "")
    task = slurm.read_task()
    if task is not None and world != "1" and "RANK" not in os.environ:
        world = str(task.world_size)
        remedy = remedy_under_srun or remedy
    if slurm.count_idle_tasks():
        warn(slurm.TRAINS_ALONE)
        return
    if world.isdecimal() and int(world) > 1:
        raise ValueError(
            f"attach: {world} processes were launched, but the trainer is not distributed, so each would "
            f"train alone; {remedy}. If each should train a model of its own, set WORLD_SIZE=1"
        )


def find_caller(*libraries: str) -> tuple[FrameType, int]:
    """Returns the innermost frame outside of this package and of ``libraries``, and its stack level."""
    skipped_prefixes = tuple(f"{package}." for package in (__package__, patching.__name__, *libraries))
    frame = sys._getframe(1)
    stacklevel = 1
    while frame.f_back is not None:
        module_name = frame.f_globals.get("__name__")
        if not f"{module_name}.".startswith(skipped_prefixes):
            break
        frame = frame.f_back
        stacklevel += 1
    return frame, stacklevel
