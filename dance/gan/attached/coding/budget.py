"""`Budget`: the bits per value that matched images may take on one link, in one direction."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection

# The shares of a step for which messages may fill a site's link, and the hub's. Finer images than the
# coarsest gain little, so they must cost little time.
_LINK_SHARE = 0.125
_HUB_SHARE = 0.25
_MIN_LINK_S = 0.005  # shorter transfers cannot be told from the scheduler's delays
_WINDOW_STEPS = 4
_PACE_WINDOWS = 16  # the fastest of so many counts, or a link that stalls the steps would raise all budgets
# Short messages pass a token bucket at once, so a slow link may look fast until longer ones have tried it.
BUCKET_NBYTES = 1 << 14
_BUCKET_GROWTH = 1.1  # of such messages in a window; the meter needs about five to notice a slow link
_FIRST_HOLD_WINDOWS = 32
_LATER_HOLD_WINDOWS = 256  # each try at a link that is still slow stalls all sites for about 20 steps
_SLOWED_SHARE = 0.5  # of the last rate; shorter steps also cut a budget, but say nothing about the link
_MAX_GROWTH = 2.0
_FIRST_BITS = 3.0
_MAX_BITS = 16.0


def divide_hub_link(rates_mbps: Collection[float]) -> float:
    """Returns the rate with which each site may reckon, given the estimates of all in one direction.

    The hub's link is only known to be as fast as the fastest of them. Slow sites leave their rest to the
    others.
    """
    free_mbps = _HUB_SHARE / _LINK_SHARE * max(rates_mbps)
    for num_slower, rate_mbps in enumerate(sorted(rates_mbps)):
        fair_mbps = free_mbps / (len(rates_mbps) - num_slower)
        if rate_mbps > fair_mbps:
            return fair_mbps
        free_mbps -= rate_mbps
    return max(rates_mbps)


class _Hold:
    """Keeps the rate at which a link was overloaded for a while, since short messages cannot disprove it."""

    def __init__(self) -> None:
        self.has_begun = False
        self._rate_mbps = math.inf
        self._windows_left = 0

    def begin(self, rate_mbps: float) -> None:
        self._rate_mbps = rate_mbps
        if not self._windows_left:
            self._windows_left = _LATER_HOLD_WINDOWS if self.has_begun else _FIRST_HOLD_WINDOWS
        self.has_begun = True

    def count_window(self) -> None:
        self._windows_left = max(self._windows_left - 1, 0)

    def limit(self, rate_mbps: float) -> float:
        return min(rate_mbps, self._rate_mbps) if self._windows_left else rate_mbps


class Budget:
    """It falls at once, and rises gradually. Matched images get what the rest of their messages leaves."""

    def __init__(self) -> None:
        self.bits = 0.0
        self._nbytes = 0
        self._matched_numel = 0
        self._matched_nbytes = 0
        self._num_steps = 0
        self._hold = _Hold()
        self._last_rate_mbps = 0.0
        self._step_times_s: deque[float] = deque(maxlen=_PACE_WINDOWS)

    def count_message(self, nbytes: int) -> None:
        self._nbytes += nbytes

    def count_matched(self, numel: int, nbytes: int) -> None:
        """Counts an image within a message."""
        self._matched_numel += numel
        self._matched_nbytes += nbytes

    def count_steps(self, count: int) -> bool:
        """Returns whether `renew` is due."""
        if not self._matched_numel:
            self._nbytes = 0
            return False
        self._num_steps += count
        return self._num_steps >= _WINDOW_STEPS

    def renew(self, rate_mbps: float, step_s: float) -> None:
        if self._has_short_messages:
            rate_mbps = self._hold.limit(rate_mbps)
        self._hold.count_window()
        self._step_times_s.append(step_s)
        link_s = max(_LINK_SHARE * min(self._step_times_s), _MIN_LINK_S) * self._num_steps
        free_bits = 1e6 * rate_mbps * link_s - 8 * (self._nbytes - self._matched_nbytes)
        affordable_bits = max(free_bits / self._matched_numel, 0.0)
        sent_bits = 8 * self._matched_nbytes / self._matched_numel  # the coarsest may exceed the budget
        has_slowed = 0 < rate_mbps < _SLOWED_SHARE * self._last_rate_mbps
        if has_slowed and _MAX_GROWTH * affordable_bits < min(self.bits, sent_bits):
            self._hold.begin(rate_mbps)
        self._last_rate_mbps = rate_mbps
        self.bits = round(min(affordable_bits, self._grow(sent_bits), _MAX_BITS), 2)
        self._nbytes = 0
        self._matched_numel = 0
        self._matched_nbytes = 0
        self._num_steps = 0

    @property
    def _has_short_messages(self) -> bool:
        return self._nbytes < BUCKET_NBYTES * self._num_steps

    def _grow(self, sent_bits: float) -> float:
        if self._hold.has_begun and self._has_short_messages:
            return _BUCKET_GROWTH * max(self.bits, sent_bits)
        return max(_MAX_GROWTH * self.bits, _FIRST_BITS)
