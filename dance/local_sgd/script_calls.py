"""`DeadlockGuard`: finds deadlocks between the script's collectives and the messages of ``extra_steps``.

Ranks take different numbers of extra steps, so one may enter a collective that another would reach only after
a message of the first. To find that, each rank counts its *uses*: the intervals between two calls of
`LocalSGD` in which the script has used its group. A rank that is blocked in a collective writes its count to
the store. A rank that waits for a message and has a lower count will never join that collective.
"""

from __future__ import annotations

import linecache
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import torch.distributed as dist

from dance.distributed.groups import lifetime, torch_internals
from dance.distributed.groups.store_logging import without_store_logging
from dance.errors import DanceError

_KEY = "dance/local_sgd/blocked"
_WATCH_S = 1.0  # between two looks at the training thread
_PATIENCE_S = 2.0  # shorter waits do not use the store
_POLL_S = 0.001
_GUARDS: weakref.WeakKeyDictionary[dist.ProcessGroup, DeadlockGuard] = weakref.WeakKeyDictionary()


class DeadlockError(DanceError, ValueError):
    """A rank waits in a collective of the script, while another waits for that rank's message."""


def get_guard(script_group: dist.ProcessGroup, message_group: dist.ProcessGroup) -> DeadlockGuard:
    """Returns the guard of these groups, which lasts as long as they do."""
    if message_group not in _GUARDS:
        _GUARDS[message_group] = DeadlockGuard(script_group, message_group)
    return _GUARDS[message_group]


class DeadlockGuard:
    """Watches the training thread of one rank. Only its own thread uses the store, which may be gone."""

    def __init__(self, script_group: dist.ProcessGroup, message_group: dist.ProcessGroup) -> None:
        self._script_group = weakref.ref(script_group)
        self._message_group = weakref.ref(message_group)
        self._store = torch_internals.get_store(message_group)
        self._rank = message_group.rank()
        self._thread_id = threading.get_ident()
        self._num_uses = 0
        self._num_operations = self._count_operations()  # when the script last took over
        self._is_in_script = True
        self._is_waiting = False
        self._since_s = time.monotonic()  # when the script took over, or the wait began
        self._blocked_rank: int | None = None
        threading.Thread(target=self._watch, name="dance-deadlock-guard", daemon=True).start()

    @contextmanager
    def outside_script(self) -> Iterator[None]:
        """Marks a step or a sync, whose operations are not the script's."""
        self._num_uses = self._count_uses()
        self._is_in_script = False
        try:
            yield
        finally:
            self._thread_id = threading.get_ident()
            self._num_operations = self._count_operations()
            self._since_s = time.monotonic()
            self._is_in_script = True

    def wait_until(self, have_all_sent: Callable[[], bool]) -> None:
        """Waits for the other ranks. After a deadlock it ends both groups, and raises DeadlockError."""
        self._since_s = time.monotonic()
        self._blocked_rank = None
        self._is_waiting = True
        try:
            while not have_all_sent():
                self._check_for_deadlock()
                time.sleep(_POLL_S)
        finally:
            self._is_waiting = False

    def _check_for_deadlock(self) -> None:
        if self._blocked_rank is None:
            return
        for group in (self._message_group(), self._script_group()):
            if group is not None:
                lifetime.interrupt(group)
        raise DeadlockError(
            "local_sgd: with extra_steps, skip collectives while is_late, and count only the other steps: "
            f"rank {self._blocked_rank} waits in a collective that rank {self._rank} has not reached, and "
            "so sends no message. Let local.steps decide when to log and stop, and call sync() after the loop"
        )

    def _count_operations(self) -> int:
        group = self._script_group()
        return 0 if group is None else torch_internals.count_collectives(group)

    def _count_uses(self) -> int:
        """Returns the number of uses, the present interval included."""
        is_in_use = self._is_in_script and self._count_operations() != self._num_operations
        return self._num_uses + is_in_use

    def _is_group_alive(self) -> bool:
        group = self._message_group()
        return group is not None and torch_internals.is_registered(group)

    def _watch(self) -> None:
        with suppress(RuntimeError), without_store_logging():
            self._store.set(_KEY, "0 0")  # torchrun's store keeps the count of an earlier attempt
        while self._is_group_alive():
            if time.monotonic() > self._since_s + _PATIENCE_S:
                with suppress(RuntimeError):  # the store is gone
                    self._compare_uses()
            time.sleep(_WATCH_S)

    def _compare_uses(self) -> None:
        """Reads the count of a blocked rank while this one waits for a message, or writes its own."""
        num_uses = self._count_uses()
        if self._is_waiting:
            with without_store_logging():
                rank, blocked_uses = self._store.compare_set(_KEY, "", "0 0").split()
            if int(blocked_uses) > self._count_uses():
                self._blocked_rank = int(rank)
        elif num_uses > self._num_uses and _is_in_collective(self._thread_id):
            with without_store_logging():
                self._store.set(_KEY, f"{self._rank} {num_uses}")


def _is_in_collective(thread_id: int) -> bool:
    """Returns whether a thread is in a collective, or waits for the handle of an asynchronous one."""
    top_frame = sys._current_frames().get(thread_id)
    if top_frame is None:
        return False
    for frame, _ in traceback.walk_stack(top_frame):
        module = frame.f_globals.get("__name__", "")
        if module.startswith(("torch.distributed.distributed_c10d", "dance.distributed.")):
            return True
    return ".wait(" in linecache.getline(top_frame.f_code.co_filename, top_frame.f_lineno or 0)
