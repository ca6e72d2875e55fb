"""The speed of a site: it measures steps, and emulates a slower device by sleeping."""

from __future__ import annotations

import statistics
import time
from itertools import pairwise


class Pace:
    """Adds ``device_s`` to each step. After ``warmup_steps``, steps last ``slowdown`` times as long.

    The mean step of the second half of the warm-up is the reference, so the slowdown holds on any machine.
    """

    def __init__(self, warmup_steps: int, device_s: float, slowdown: int) -> None:
        self._warmup_steps = max(3, warmup_steps)
        self._sleep_s = device_s
        self._slowdown = slowdown
        self._reference_s = 0.0
        self._wall_times: list[float] = []
        self._cpu_times: list[float] = []

    def tick(self) -> None:
        """Call it once in each step."""
        self._wall_times.append(time.monotonic())
        self._cpu_times.append(time.process_time())
        if len(self._wall_times) == self._warmup_steps:
            self._reference_s = _compute_mean_interval(self._wall_times[self._warmup_steps // 2 :])
            self._sleep_s += (self._slowdown - 1) * self._reference_s
        if self._sleep_s:
            time.sleep(self._sleep_s)

    def compute_speed_share(self) -> float:
        """Returns the speed after the warm-up, as a share of the reference."""
        return self._reference_s / _compute_mean_interval(self._wall_times[self._warmup_steps :])

    def compute_step_cpu_s(self) -> float:
        """Returns the CPU time of this process per step after the warm-up."""
        return _compute_mean_interval(self._cpu_times[self._warmup_steps :])


def _compute_mean_interval(times: list[float]) -> float:
    return statistics.fmean(end - start for start, end in pairwise(times))
