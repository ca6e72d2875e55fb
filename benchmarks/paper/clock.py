"""The time of a rival's run over a link, simulated from what its steps cost.

Every site has such a link, and a server's link has no limit. A step computes, waits for its round trips, and
then passes its bytes; nothing overlaps. A site's upload and a server's answer follow each other, whereas
sites that send to each other receive at the same time. So in both cases the bytes of a step are those that
all nodes send, divided by the sites.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dance.bandwidth import Trace


@dataclass(frozen=True, kw_only=True)
class Cost:
    cpu_s: float = 0.0
    round_trips: float = 0.0
    nbytes: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Link:
    trace: Trace
    round_trip_s: float

    def count_steps(self, step: Cost, seconds: float) -> int:
        """Returns how many steps begin within ``seconds``."""
        steps = 0
        now_s = 0.0
        while now_s < seconds:
            now_s = self._finish_s(now_s, step)
            steps += 1
        return steps

    def time_run(self, step: Cost, end: Cost, steps: Sequence[int]) -> list[float]:
        """Returns the seconds of a run that ends after each of the ascending ``steps``."""
        seconds = []
        now_s = 0.0
        for number in range(1, steps[-1] + 1):
            now_s = self._finish_s(now_s, step)
            if number in steps:
                seconds.append(self._finish_s(now_s, end))
        return seconds

    def _finish_s(self, start_s: float, cost: Cost) -> float:
        return self.trace.finish_s(start_s + cost.cpu_s + cost.round_trips * self.round_trip_s, cost.nbytes)
