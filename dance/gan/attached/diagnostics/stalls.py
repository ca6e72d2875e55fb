"""Ends a collective inside the loop over batches that another rank will never join.

A rank without data never runs the loop's body. A rank that has left the loop, perhaps by an exception, waits
for the last round of the data parallel layout before it goes on.

Torch counts the operations of the default process group, so a count that has grown during the body shows that
the script has begun a collective.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import torch.distributed as dist

from dance.distributed.groups.torch_internals import count_collectives, get_store
from dance.distributed.members import interrupt, without_store_logging
from dance.gan.attached.base.role import GIVE_MAIN_DATA, LOG, Role
from dance.gan.attached.cluster.private_world import find_script_group

LIMIT_S = 15.0
_POLL_S = 0.5
_STOP_S = 5.0  # the thread may wait for a store that is cut off
_LEFT_KEY = "dance/gan/left"  # the operations of the default group at a rank that has left its loop


@dataclass
class _Body:
    """One execution of the loop's body."""

    group: dist.ProcessGroup | None  # the default one, which a regrouping replaces
    first_count: int  # of its operations
    collective_since_s: float | None = None

    def has_used_group(self) -> bool:
        return self.group is find_script_group() and _count_operations() != self.first_count


class CollectiveWatch:
    """A thread at a rank with data that turns such a deadlock into an error with an explanation.

    It does nothing until `start`, and so nothing in a process that runs alone.
    """

    def __init__(self, role: Role) -> None:
        self._role = role
        self._has_seen_collective = False
        self._body: _Body | None = None
        self._stop_event = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Only the first call has an effect."""
        if self._thread is None and type(self._role) is not Role:
            self._thread = threading.Thread(target=self._poll, name="dance-gan-collectives", daemon=True)
            self._thread.start()

    def enter_body(self) -> None:
        """Starts to watch one execution of the body."""
        if self._thread is not None:
            self._body = _Body(find_script_group(), _count_operations())

    def leave_body(self) -> None:
        """Stops watching until the next batch."""
        if self._body is not None and self._body.has_used_group():
            self._has_seen_collective = True
        self._body = None

    @contextmanager
    def announce_leaving(self) -> Iterator[None]:
        """Tells the other ranks that this one joins no collective of the script within a block."""
        self._publish_exit_count(str(_count_operations()))
        try:
            yield
        finally:
            self._publish_exit_count("")

    def _publish_exit_count(self, text: str) -> None:
        """Stores the count of operations at which this rank has left, or "" to withdraw it."""
        if self._thread is not None:
            with suppress(ValueError, RuntimeError), without_store_logging():
                get_store(find_script_group()).set(_LEFT_KEY, text)

    def stop(self) -> None:
        self._stop_event.set()
        if self._thread is not None:
            self._thread.join(_STOP_S)

    def _poll(self) -> None:
        """Looks for a deadlock whenever a body still runs `LIMIT_S` after it has begun a collective."""
        while not self._stop_event.wait(_POLL_S):
            body = self._body
            if body is None or not body.has_used_group():
                continue
            if body.collective_since_s is None:
                body.collective_since_s = time.monotonic()
            elif time.monotonic() > body.collective_since_s + LIMIT_S:
                with suppress(ValueError, RuntimeError):  # the group or its store is gone
                    self._interrupt_if_deadlocked()

    def _interrupt_if_deadlocked(self) -> None:
        """Logs the cause and makes the pending collective fail, if some rank is known never to join it."""
        # Earlier operations may have completed without rank 0, as send and recv do.
        if not self._role.is_main_a_site and not self._has_seen_collective:
            cause = f"rank 0 has no data and never runs it. Move it after the loop, or {GIVE_MAIN_DATA}"
        elif self._role.skips_steps or self._role.options.patience_s is not None:
            cause = (
                "with extra_steps or patience_s a slow site skips batches. Move it after the loop, or leave "
                "out extra_steps and patience_s"
            )
        elif _has_peer_left():
            cause = "another rank has left the loop before it. See that rank's error, or break at all ranks"
        else:
            return
        LOG.error(f"dance.gan: this rank waits in a collective inside the loop over gan.batches, but {cause}")
        self._stop_event.set()
        interrupt(find_script_group())


def _has_peer_left() -> bool:
    """Returns whether a rank has left its loop before the collective that this rank has begun."""
    store = get_store(find_script_group())
    if not store.check([_LEFT_KEY]):
        return False
    peer_count = store.get(_LEFT_KEY)
    return peer_count != b"" and int(peer_count) < _count_operations()


def _count_operations() -> int:
    """Returns the number of operations that this rank has begun in the default group."""
    try:
        return count_collectives(find_script_group())
    except ValueError:  # the script has destroyed the group
        return 0
