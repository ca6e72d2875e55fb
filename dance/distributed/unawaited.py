"""Lets asynchronous calls finish although the program destroys their group or ends, as gloo's calls do."""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress

import torch.distributed as dist

from dance.distributed.work import Work

_GROUPS: dict[Work, dist.ProcessGroup | None] = {}


def keep_group(work: Work, group: dist.ProcessGroup) -> None:
    """Keeps ``group`` connected, and this process running, until `release_group`."""
    _GROUPS[work] = group


def release_group(work: Work) -> None:
    """Call it before ``work`` completes, so that a program that waited destroys its group by itself."""
    group = _GROUPS.get(work)
    if group is not None:
        _GROUPS[work] = None
        del group  # this may close its connections, which must end before the interpreter does
        del _GROUPS[work]


@atexit.register
def _wait_at_exit() -> None:
    if hasattr(sys, "last_value"):  # an uncaught exception: the peers may never make these calls
        return
    for work in list(_GROUPS):
        with suppress(Exception):
            work.wait()


os.register_at_fork(after_in_child=lambda: atexit.unregister(_wait_at_exit))
