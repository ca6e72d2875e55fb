"""Lets asynchronous calls finish although the program destroys their group or ends, as gloo's calls do."""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from weakref import WeakSet

import torch.distributed as dist

from dance.distributed.engine.threads import Worker
from dance.distributed.work import Work

_CLEANUP_S = 5.0
_GROUPS: dict[Work, dist.ProcessGroup] = {}
_GROUPS_OF_PARENT: list[dist.ProcessGroup] = []  # freeing one would wait for its threads
_WORKERS: WeakSet[Worker] = WeakSet()


def keep_group(work: Work, group: dist.ProcessGroup, worker: Worker) -> None:
    """Keeps ``group`` connected until `release_group`, and this process until ``worker`` is done."""
    _GROUPS[work] = group
    _WORKERS.add(worker)


def release_group(work: Work) -> None:
    """Drops the reference to the group of ``work``.

    Call it before ``work`` completes, so that a program that has waited holds the last reference.
    """
    _GROUPS.pop(work, None)


@atexit.register
def _wait_at_exit() -> None:
    if hasattr(sys, "last_exc"):  # an uncaught exception: the peers may never make these calls
        return
    for work in list(_GROUPS):
        with suppress(Exception):
            work.wait()
    # A thread that is still in torch's C++ when the interpreter ends aborts the process.
    for worker in list(_WORKERS):
        worker.wait_until_idle(_CLEANUP_S)


def _forget_calls_of_parent() -> None:
    """A forked child has none of the parent's threads, but it may become a rank itself."""
    _GROUPS_OF_PARENT.extend(_GROUPS.values())
    _GROUPS.clear()
    _WORKERS.clear()


os.register_at_fork(after_in_child=_forget_calls_of_parent)
