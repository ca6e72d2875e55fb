"""Finds what a program sends beside the compressed messages: collectives, and bytes of any kind."""

from __future__ import annotations

import time
from collections.abc import Sequence

import torch.distributed as dist

from dance.base.tcp.connection import tcp_connections
from dance.distributed.torch_internals import count_collectives, gloo_listeners
from dance.local_sgd import LocalSGD

_MIN_MESSAGE_WAIT_S = 2.0
_STEPS_IN_A_ROW = 3  # with collectives; fewer may have been those of a start, an evaluation or a log


class CollectiveWatch:
    """Finds collectives that the program calls in every step, by the default group's count of operations.

    Delayed messages raise that count too, so only a step with no message under way can be judged. After a
    step with collectives the watch therefore lets the message arrive, which changes no result.
    """

    def __init__(self) -> None:
        self._count_before_step: int | None = None
        self._steps_in_a_row = 0  # with collectives
        self._steps_without = 0
        self._step_began_s = time.monotonic()

    def begin_step(self, local_sgds: Sequence[LocalSGD]) -> None:
        """Reads the count if no message is under way; after a suspicious step it first waits for that."""
        timeout_s = 0.0
        if 0 < self._steps_in_a_row < _STEPS_IN_A_ROW:
            last_step_s = time.monotonic() - self._step_began_s
            timeout_s = _MIN_MESSAGE_WAIT_S + last_step_s * max(local.delay for local in local_sgds)
        is_quiet = all(local.wait_for_message(timeout_s) for local in local_sgds)
        self._count_before_step = count_collectives() if is_quiet else None
        self._step_began_s = time.monotonic()

    def end_step(self, num_models: int) -> bool:
        """Judges the step that has ended, and returns whether the latest steps all had collectives.

        With several models, each of which ends its own steps, it is enough that those of one model had them.
        """
        if self._count_before_step is None or self._count_before_step == count_collectives():
            self._steps_without += 1
        else:
            self._steps_without = 0
            self._steps_in_a_row += 1
        if self._steps_without >= num_models:
            self._steps_in_a_row = 0
        return self._steps_in_a_row >= _STEPS_IN_A_ROW


class SocketCounter:
    """Counts what the kernel sends from now on over the default group's gloo connections.

    If some of them lead to other machines, only those count.
    """

    def __init__(self) -> None:
        group = dist.group.WORLD
        listeners = gloo_listeners(group) if group is not None else set()
        connections = [conn for conn in tcp_connections() if {conn.local, conn.peer} & listeners]
        remote_connections = [conn for conn in connections if conn.is_remote()]
        self._totals = dict.fromkeys(remote_connections or connections, 0)
        self._initial_nbytes = 0  # `read` subtracts it
        self._initial_nbytes = self.read()

    def read(self) -> int:
        """Returns the bytes so far. A connection that has ended counts as it was last read."""
        for connection in self._totals:
            counters = connection.read()
            if counters is not None:
                self._totals[connection] = counters.delivered_bytes
        return sum(self._totals.values()) - self._initial_nbytes
