"""Work that other threads do for a process group, and its end when the process exits.

A thread that returns from torch's C++ code while the interpreter shuts down aborts the process. A thread that
the interpreter joins may wait for a peer forever. So the threads are daemons, and `_end_tasks` ends them.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import cache

import torch.distributed as dist

from dance.distributed.groups.lifetime import interrupt
from dance.distributed.work import copy_error

_EXIT_GRACE_S = 1.0  # for the tasks that an exiting process need not complete
_GROUPS_BY_TASK: dict[Task, dist.ProcessGroup] = {}
os.register_at_fork(after_in_child=_GROUPS_BY_TASK.clear)


class Task:
    """A piece of work in another thread. It keeps ``group`` alive until it has ended.

    Attributes:
        is_collective: Whether a barrier of the group waits for it.
        is_needed: Whether a peer depends on it, so that a process that exits normally completes it.
    """

    def __init__(self, group: dist.ProcessGroup, *, is_collective: bool = False) -> None:
        self.is_collective = is_collective
        self.is_needed = is_collective
        self.ended = threading.Event()
        self._error: BaseException | None = None
        _register_exit_handler()
        _GROUPS_BY_TASK[self] = group

    def run(self, function: Callable[[], object]) -> None:
        """Calls ``function`` in this thread, and ends the task."""
        try:
            function()
        except Exception as error:
            # The frames of a traceback would keep the group alive.
            self._error = copy_error(error)
            self._error.__cause__ = None
        finally:
            del function  # it may hold the group too
            self.end()

    def start(self, function: Callable[[], object]) -> threading.Thread:
        """Calls `run` in a new thread."""
        thread = threading.Thread(target=self.run, args=(function,), name="dance-task", daemon=True)
        thread.start()
        return thread

    def end(self) -> None:
        """Releases the group, and wakes the threads that wait for this task."""
        _GROUPS_BY_TASK.pop(self, None)
        self.ended.set()

    def raise_if_failed(self) -> None:
        """Raises a copy of the task's error, so that the stored one never gets a traceback."""
        if self._error is not None:
            raise copy_error(self._error)

    def wait(self) -> None:
        """Waits for the end of the task, and raises its error."""
        self.ended.wait()
        self.raise_if_failed()


def list_running_collectives(group: dist.ProcessGroup) -> list[Task]:
    """Returns the collectives of ``group`` that have not ended."""
    return [task for task, owner in _GROUPS_BY_TASK.copy().items() if owner is group and task.is_collective]


def wait_for_all(tasks: Sequence[Task], timeout_s: float | None = None) -> bool:
    """Returns whether all ``tasks`` have ended within ``timeout_s``, with or without an error."""
    if timeout_s is None:
        return all(task.ended.wait() for task in tasks)
    deadline_s = time.monotonic() + timeout_s
    return all(task.ended.wait(deadline_s - time.monotonic()) for task in tasks)


@cache
def _register_exit_handler() -> None:
    """Registers `_end_tasks` once, with the first task.

    Exit handlers run in reverse order, so it runs before the one that stops the threads of the collectives.
    """
    atexit.register(_end_tasks)


def _end_tasks() -> None:
    """At exit, completes the tasks that peers need, and ends the others by closing their connections."""
    has_crashed = hasattr(sys, "last_exc")  # an uncaught exception
    if not has_crashed:
        wait_for_all([task for task in _GROUPS_BY_TASK.copy() if task.is_needed])
    if not wait_for_all(list(_GROUPS_BY_TASK), _EXIT_GRACE_S):
        for group in set(_GROUPS_BY_TASK.copy().values()):
            interrupt(group)
        wait_for_all(list(_GROUPS_BY_TASK), _EXIT_GRACE_S)
    for thread in threading.enumerate():
        if thread.name == "dance-task":  # it may still be freeing its tensors
            thread.join(_EXIT_GRACE_S)
