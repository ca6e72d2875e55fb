"""Sends and receives of bytes with one peer of a gloo group, which need no thread of their own.

Large messages to a distant peer may go over the stripes of a `Spreader`.
"""

from __future__ import annotations

from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist

from dance.distributed.engine.profiling import is_profiling
from dance.distributed.transports.gloo.spreader import get_spreader
from dance.distributed.transports.gloo.waking import wake
from dance.distributed.transports.gloo.watchdog import get_watchdog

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
        self._spreader = get_spreader(group)  # None unless a peer is distant

    def send(self, data: bytearray, tag: int) -> Transfer:
        """Starts a send, which must be kept until it is complete."""
        return self._post("send", torch.frombuffer(data, dtype=torch.uint8), tag)

    def receive(self, slot: Slot, tag: int) -> Transfer:
        """Posts a receive, which also accepts a message that is shorter than ``slot``."""
        return self._post("recv", slot.tensor, tag)

    def _post(self, direction: str, buffer: torch.Tensor, tag: int) -> Transfer:
        self._watchdog.watch(self._rank)
        if self._spreader is None:
            start = self._group.send if direction == "send" else self._group.recv
            work = start([buffer], self._rank, tag)
        else:
            work = self._spreader.post(self._group, direction, buffer, self._rank, tag)
            if self._spreader.is_spread(work):
                return Transfer(work)
        if is_profiling() and wake(work):
            work.wait()  # ends its record, which must not outlive the profiler
        return Transfer(work)

    def finish(self, transfer: Transfer) -> None:
        """Waits for ``transfer`` as long as the connection is open."""
        waiter = self._spreader or self._watchdog
        waiter.wait(transfer.work, self._rank, _FOREVER)

    def try_finish(self, receive: Transfer, timeout: timedelta) -> bool:
        """Returns whether ``receive`` is complete. If not, this thread was woken, or stripes are behind."""
        if not receive.wait(timeout):
            return False
        return self._spreader is None or self._spreader.replace_stub(receive.work, self._rank)

    def has_spread_message(self, slot: Slot) -> bool:
        """Returns whether the message for ``slot`` has arrived over stripes, and waits for `try_finish`."""
        return self._spreader is not None and self._spreader.can_replace_stub(slot.memory, self._rank)

    def count_spread_nbytes(self) -> int:
        """Returns the bytes that this end has sent over stripes so far."""
        return 0 if self._spreader is None else self._spreader.count_spread_nbytes(self._rank)

    def wait_for_spread_nbytes(self, nbytes: int) -> None:
        """Waits for the bytes that `count_spread_nbytes` has counted at the other end."""
        if nbytes and self._spreader is not None:
            self._spreader.wait_for_spread_nbytes(self._rank, nbytes)

    def find_closure(self) -> str | None:
        """Returns gloo's error if the connection has closed."""
        return self._watchdog.find_closure(self._rank)
