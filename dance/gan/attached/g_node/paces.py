"""Measures at the G-Node how long each site takes for a batch, with its link, and finds the slow ones."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median_low

from dance.gan.attached.base.role import LOG, MAIN_RANK
from dance.gan.attached.protocol.requests import OUTSIDE_LOOP, Call, Envelope

_TIMED_BATCHES = 3
_SLOW_FACTOR = 1.75  # late feedback is stale, so sites that are only a little slower are waited for
_FIRST_BATCH_S = 1.0  # assumed until a batch has been timed
_MIN_SPEED_SHARE = 0.85  # an epoch is short if waiting at its end leaves the prompt sites less of their speed
_SHORT_EPOCHS = 3  # in a row, before a warning
_ADVISED_SLOW_BATCHES = 10  # per epoch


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
        self._short_epochs = 0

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

    def check_epoch_length(self, num_batches: int) -> None:
        """Warns once if epochs keep ending well before a slow site has completed a single batch."""
        if self._short_epochs == _SHORT_EPOCHS:
            return
        slowdown = max(self.slowdowns.values(), default=0.0)
        is_short = 0 < num_batches < _MIN_SPEED_SHARE * slowdown
        self._short_epochs = self._short_epochs + 1 if is_short else 0
        if self._short_epochs == _SHORT_EPOCHS:
            site = max(self.slowdowns, key=self.slowdowns.__getitem__)
            LOG.warning(
                f"dance.gan: site {site} sets the pace despite extra_steps: its batch takes {slowdown:.1f} "
                f"steps, and all sites wait for it after each epoch of {num_batches}. Use fewer and longer "
                "epochs, e.g. with DataLoader(data, batch_size, sampler=RandomSampler(data, "
                f"num_samples={_ADVISED_SLOW_BATCHES * round(slowdown)} * batch_size))"
            )
