"""Ends a collective inside the loop over batches that a rank without data will never join."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from dataclasses import dataclass

from dance.distributed import lifetime
from dance.distributed.torch_internals import collectives_so_far, default_group
from dance.gan.attached.role import GIVE_MAIN_DATA, LOG

LIMIT_S = 15.0
_POLL_S = 0.5


@dataclass
class _Body:
    """One execution of the loop's body."""

    first_count: int  # of the operations of the default group
    collective_since_s: float | None = None


class CollectiveWatch:
    """Runs at a site of a run whose rank 0 has no data."""

    def __init__(self) -> None:
        self._body: _Body | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="dance-gan-collectives", daemon=True)
        self._thread.start()

    def enter_body(self) -> None:
        self._body = _Body(_count_operations())

    def leave_body(self) -> None:
        if self._body is not None and _count_operations() != self._body.first_count:
            self._stopped.set()  # the script's operations complete without rank 0, as messages do
        self._body = None

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _poll(self) -> None:
        while not self._stopped.wait(_POLL_S):
            body = self._body
            if body is None or _count_operations() == body.first_count:
                continue
            if body.collective_since_s is None:
                body.collective_since_s = time.monotonic()
            elif time.monotonic() > body.collective_since_s + LIMIT_S:
                LOG.error(
                    "dance.gan: this site waits in a collective inside the loop over gan.batches, but rank 0 "
                    f"has no data and never runs that loop. Move it after the loop, or {GIVE_MAIN_DATA}"
                )
                with suppress(ValueError):
                    lifetime.interrupt(default_group())
                return


def _count_operations() -> int:
    try:
        return collectives_so_far()
    except ValueError:  # the script has destroyed the group
        return 0
