"""`WaitTimer`: the time for which messages hold up the training.

A host that runs ahead of its GPU also waits for the rank's own kernels when it waits for a message. So on a
GPU a wait is timed by two events in the stream of the training, between which that stream does not train.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from dance.distributed.devices.streams import record_event, wait_for_event


class WaitTimer:
    """A sum of waits."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._events: deque[tuple[torch.cuda.Event, torch.cuda.Event]] = deque()  # start and end of a wait

    @contextmanager
    def measure(self, device: torch.device) -> Iterator[None]:
        """Counts the block as a wait of the training that runs on ``device``."""
        if device.type == "cuda":
            start = record_event(device, timed=True)
            yield
            self._events.append((start, record_event(device, timed=True)))
        else:
            start_s = time.monotonic()
            yield
            self._seconds += time.monotonic() - start_s

    def add(self, other: WaitTimer) -> None:
        """Adds the waits of ``other``."""
        self._read_events()
        self._seconds += other._seconds
        self._events.extend(other._events)

    def synchronize(self) -> None:
        """Returns when the GPU has passed all waits."""
        for _, end in self._events:
            wait_for_event(end)

    @property
    def seconds(self) -> float:
        """The sum, without the waits that a GPU has not passed yet."""
        self._read_events()
        return self._seconds

    def _read_events(self) -> None:
        """Adds the waits that the GPU has passed to the sum, without blocking."""
        while self._events:
            start, end = self._events[0]
            if not end.query():  # type: ignore[no-untyped-call]
                return
            self._seconds += start.elapsed_time(end) / 1e3
            self._events.popleft()
