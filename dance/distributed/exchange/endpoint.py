"""Sends and receives of bytes with one peer of a gloo group, which need no thread of their own."""

from __future__ import annotations

from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist

from dance.distributed.gloo.waking import wake
from dance.distributed.gloo.watchdog import get_watchdog
from dance.distributed.profiling import is_profiling

_FOREVER = timedelta(days=365)  # a timeout in gloo would close all connections


class Slot:
    """Zeroed memory for a receive. gloo writes directly into it, so ``memory`` shows what has arrived."""

    def __init__(self, num_bytes: int) -> None:
        array = np.zeros(num_bytes, dtype=np.uint8)  # unlike torch, NumPy leaves unused pages unmapped
        self.memory = array.data
        self.tensor = torch.from_numpy(array)


class Transfer:
    """A posted send or receive. Its methods raise RuntimeError if gloo has failed it."""

    def __init__(self, work: dist.Work) -> None:
        self.work = work
        self._outcomes: list[bool] = []
        if is_profiling() and wake(work):
            work.wait()  # ends its record, which must not outlive the profiler

    def wait(self, timeout: timedelta) -> bool:
        """Returns whether it is complete; if not, another thread has woken this one."""
        if not any(self._outcomes):
            self._outcomes.clear()
            # gloo reports a completion only once. With an assignment, a pending Ctrl-C would discard it.
            self._outcomes.extend(map(self.work.wait, [timeout]))
        return any(self._outcomes)


class Endpoint:
    """This end of the connection to ``rank``. Its methods raise RuntimeError if that rank is lost."""

    def __init__(self, group: dist.ProcessGroup, rank: int) -> None:
        self._group = group
        self._rank = rank
        self._watchdog = get_watchdog(group)

    def send(self, data: bytearray, tag: int) -> Transfer:
        """Starts a send, which must be kept until it is complete."""
        self._watchdog.watch(self._rank)
        return Transfer(self._group.send([torch.frombuffer(data, dtype=torch.uint8)], self._rank, tag))

    def receive(self, slot: Slot, tag: int) -> Transfer:
        """Posts a receive, which also accepts a message that is shorter than ``slot``."""
        self._watchdog.watch(self._rank)
        return Transfer(self._group.recv([slot.tensor], self._rank, tag))

    def finish(self, transfer: Transfer) -> None:
        """Waits for ``transfer`` as long as the connection is open."""
        self._watchdog.wait(transfer.work, self._rank, _FOREVER)

    def find_closure(self) -> str | None:
        """Returns gloo's error if the connection has closed."""
        return self._watchdog.find_closure(self._rank)
