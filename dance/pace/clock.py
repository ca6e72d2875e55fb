"""`StepClock`: divides the time of training into computing and waiting."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from statistics import median

import torch

from dance.distributed.devices.streams import Stopwatch

_RECENT_STEPS = 9


@dataclass(frozen=True)
class Times:
    """The seconds that a number of steps have spent computing, and in stalls.

    ``lost_steps`` estimates how many of the steps only make up for compression and lateness.
    """

    steps: int = 0
    compute_s: float = 0.0
    wait_s: float = 0.0
    lost_steps: float = 0.0

    def since(self, start: Times) -> Times:
        return Times(
            self.steps - start.steps,
            self.compute_s - start.compute_s,
            self.wait_s - start.wait_s,
            self.lost_steps - start.lost_steps,
        )


class StepClock:
    """Times each step from its first stall to that of the next step.

    All other time counts as computing, but no step for more than twice as much as the recent ones. That
    leaves out evaluations and checkpoints.

    Attributes:
        totals: Of all steps but the present one.
        compute_s: The median of recent steps; 0 before the first has ended.
    """

    def __init__(self) -> None:
        self.totals = Times()
        self.compute_s = 0.0
        self._start_s: float | None = None
        self._stalls: list[Stopwatch] = []
        self._recent_s: deque[float] = deque(maxlen=_RECENT_STEPS)

    def begin_step(self, worth: float = 1.0) -> None:
        """Ends the previous step, for which it waits if a GPU has yet to finish its last stall.

        That step has gained as much as ``worth`` uncompressed ones.
        """
        stalls = self._stalls
        self._stalls = []
        for stall in reversed(stalls):
            stall.wait()
        start_s = self._start_s
        self._start_s = time.monotonic()
        if start_s is None:
            return
        wait_s = sum(sum(stall.seconds()) for stall in stalls)
        compute_s = max(0.0, self._start_s - start_s - wait_s)
        self._recent_s.append(compute_s)
        self.compute_s = median(self._recent_s)
        compute_s = min(compute_s, 2 * self.compute_s)
        self.totals = Times(
            self.totals.steps + 1,
            self.totals.compute_s + compute_s,
            self.totals.wait_s + wait_s,
            self.totals.lost_steps + 1.0 - worth,
        )

    def begin_stall(self, device: torch.device) -> Stopwatch:
        """Returns a stopwatch, whose ``lap`` ends the stall; on any thread."""
        stall = Stopwatch(device)
        self._stalls.append(stall)
        return stall
