"""`CodecChoice`: the finest codec within a time budget, with hysteresis.

Both the estimate of a link and the budget are noisy, so a codec that barely fits would come and go.
"""

from __future__ import annotations

from collections.abc import Sequence

_HEADROOM = 0.5  # the share of the budget into which a finer codec must fit
_MAX_EXCESS = 16.0  # budgets that a codec may overspend before it is left: about half of a step
_MIN_WAIT_STEPS = 8
_MAX_WAIT_STEPS = 512
_BACKOFF = 4


class CodecChoice:
    """Chooses among codecs that are numbered from finest to coarsest.

    A codec that stays above the budget is left the sooner the further above it is. A finer one must fit into
    half of the budget at every call during a wait. The wait grows whenever such a change is undone, unless it
    has lasted for long.
    """

    def __init__(self) -> None:
        self._index: int | None = None
        self._wait_steps = _MIN_WAIT_STEPS
        self._refined_at: int | None = None  # the step of the last change, if that was to a finer codec
        self._exceeds_since: int | None = None
        self._waits_since: int | None = None
        self._awaited_index = 0  # the finest codec that has fitted since then

    def choose(self, times_s: Sequence[float], budget_s: float, step: int) -> int:
        """Returns the number of a codec, given the predicted seconds of each."""
        fitting_index = _find_finest(times_s, budget_s)
        safe_index = _find_finest(times_s, _HEADROOM * budget_s)
        if self._index is None:
            self._index = fitting_index
        if fitting_index > self._index:
            self._await_coarser(fitting_index, step, excess=times_s[self._index] / budget_s - 1.0)
        else:
            self._exceeds_since = None
        if safe_index < self._index:
            self._await_finer(safe_index, step)
        else:
            self._waits_since = None
        return self._index

    def _await_coarser(self, index: int, step: int, excess: float) -> None:
        if self._exceeds_since is None:
            self._exceeds_since = step
        if excess * (step - self._exceeds_since + 1) < _MAX_EXCESS:
            return
        if self._refined_at is not None:
            has_lasted = step - self._refined_at > _MAX_WAIT_STEPS
            longer_wait_steps = min(_BACKOFF * self._wait_steps, _MAX_WAIT_STEPS)
            self._wait_steps = _MIN_WAIT_STEPS if has_lasted else longer_wait_steps
        self._index = index
        self._refined_at = None
        self._exceeds_since = None

    def _await_finer(self, index: int, step: int) -> None:
        if self._waits_since is None:
            self._waits_since = step
            self._awaited_index = index
        self._awaited_index = max(self._awaited_index, index)
        if step - self._waits_since >= self._wait_steps:
            self._index = self._awaited_index
            self._refined_at = step
            self._waits_since = None


def _find_finest(times_s: Sequence[float], budget_s: float) -> int:
    """Returns the first codec within the budget, or else the fastest."""
    limit_s = max(budget_s, min(times_s))
    return next(index for index, seconds in enumerate(times_s) if seconds <= limit_s)
