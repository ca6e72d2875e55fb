"""Keeps Accelerate, and so transformers, from waiting for the default group of a run with `Members`.

They form that group when the script builds its ``Accelerator`` or ``TrainingArguments``, which is before
`dance.integrations.attach`. It needs all ranks at once, and a store at the port that the members use. Where
that cannot succeed, a default group of this process alone stands in for it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec

import torch.distributed as dist

from dance.base.launch import loopback_interface
from dance.base.patching import PatchSet

_INTERFACE = "GLOO_SOCKET_IFNAME"
_stand_in: _StandIn | None = None
_is_late = False


def init_own_group() -> None:
    """Makes a group of this process alone the default group."""
    init = dist.distributed_c10d.init_process_group
    hook = sys.excepthook
    with _listen_on_loopback():
        init("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    sys.excepthook = hook  # torch would mark the tracebacks of every node as those of rank 0


@contextmanager
def _listen_on_loopback() -> Iterator[None]:
    """Keeps the gloo groups that its block makes off the network, unless an interface has been chosen."""
    was_set = _INTERFACE in os.environ
    os.environ.setdefault(_INTERFACE, loopback_interface())
    try:
        yield
    finally:
        if not was_set:
            del os.environ[_INTERFACE]


def expect_trainer(patches: PatchSet, *, all_start: bool) -> None:
    """Prepares for a trainer that the script may build, until `release` or until ``patches`` are undone.

    With ``all_start`` no node is absent or ahead.
    """
    global _stand_in, _is_late
    release()
    _is_late = dist.is_initialized() and dist.get_world_size() > 1
    if all_start and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == str(True):
        return  # the launcher's store also serves the trainer's group
    if sys.modules.keys() & {"accelerate", "transformers"} and find_spec("accelerate") is not None:
        _stand_in = _StandIn()
        patches.on_undo(_stand_in.remove)


def is_late() -> bool:
    """Returns whether the ranks had formed a default group before they made their members."""
    return _is_late


def release() -> None:
    """Leaves Accelerate to itself again."""
    global _stand_in
    if _stand_in is not None:
        _stand_in.remove()
        _stand_in = None


class _StandIn:
    """Wraps the constructor of Accelerate's `PartialState`, which then reports the launcher's rank."""

    def __init__(self) -> None:
        self._group: dist.ProcessGroup | None = None
        self._patches = PatchSet()
        self._patches.wrap(import_module("accelerate.state").PartialState, "__init__", self._init_state)

    def remove(self) -> None:
        self._patches.undo()

    def _init_state(
        self, original: Callable[..., None], state: object, *args: object, **kwargs: object
    ) -> None:
        with PatchSet() as patches:
            patches.set(dist, "init_process_group", self._init_group)
            original(state, *args, **kwargs)
        if self._group is not None and self._group is dist.group.WORLD:
            rank = int(os.environ["RANK"])
            num_processes = max(int(os.environ["WORLD_SIZE"]), rank + 1)
            vars(state).update(process_index=rank, num_processes=num_processes)

    def _init_group(self, *_args: object, **_kwargs: object) -> None:
        init_own_group()
        self._group = dist.group.WORLD
