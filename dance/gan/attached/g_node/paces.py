"""Measures at the G-Node how long each site takes for a batch, with its link, and finds the slow ones."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median_low

from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.protocol.requests import OUTSIDE_LOOP, Call, Envelope

_TIMED_BATCHES = 3
_SLOW_FACTOR = 1.75  # late feedback is stale, so sites that are only a little slower are waited for
_FIRST_BATCH_S = 1.0  # assumed until a batch has been timed


@dataclass
class _Timer:
    """The time during which the G-Node has had no request of one site."""

    step: int = OUTSIDE_LOOP  # of the batch that is being timed
    has_called: bool = False
    silent_since_s: float = 0.0
    total_s: float = 0.0
    batch_times_s: deque[float] = field(default_factory=lambda: deque(maxlen=_TIMED_BATCHES))


class Paces:
    """The recent time per batch of all sites."""

    def __init__(self) -> None:
        self.typical_s = _FIRST_BATCH_S
        """The time of the median site."""
        self.slowdowns: dict[int, float] = {}
        """For each slow site, its time as a multiple of `typical_s`."""
        self._timers: dict[int, _Timer] = defaultdict(_Timer)

    def record_answer(self, site: int, now_s: float) -> None:
        self._timers[site].silent_since_s = now_s

    def record_message(self, site: int, last_envelope: Envelope, now_s: float) -> None:
        timer = self._timers[site]
        timer.total_s += now_s - timer.silent_since_s
        if last_envelope.step != timer.step:
            if timer.has_called and OUTSIDE_LOOP not in (timer.step, last_envelope.step):
                timer.batch_times_s.append(timer.total_s)
            timer.step = last_envelope.step
            timer.has_called = False
            timer.total_s = 0.0
        timer.has_called |= isinstance(last_envelope.request, Call)

    def compare(self, sites: Iterable[int]) -> None:
        """Updates `typical_s` and `slowdowns`. Rank 0 is in every step, so it never counts as slow."""
        histories = {site: self._timers[site].batch_times_s for site in sites}
        times_s = {site: median_low(history) for site, history in histories.items() if history}
        if not times_s:
            return
        self.typical_s = max(median_low(times_s.values()), times_s.get(MAIN_RANK, 0.0))
        limit_s = _SLOW_FACTOR * self.typical_s
        self.slowdowns = {
            site: time_s / self.typical_s for site, time_s in times_s.items() if time_s > limit_s > 0
        }
