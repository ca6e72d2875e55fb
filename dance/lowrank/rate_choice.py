"""Which rate one rank would choose, given the costs of its steps and the reading of its link."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from dance.bandwidth.reading import Reading
from dance.lowrank.settings import MAX_BITS, MIN_AUTOMATIC_BITS

RATES = (MIN_AUTOMATIC_BITS, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, MAX_BITS)

# The cost of compression relative to the lowest rate, which is assumed until a rate has been used.
_RELATIVE_ARITHMETIC = dict(zip(RATES, (1.0, 1.5, 2.5, 2.0, 2.0, 0.5, 0.25, 0.0), strict=True))
_BUCKET_COST_NUMEL = 500_000  # at any rate, handling a bucket takes as long as compressing so many elements
_TOLERANCE = 0.05  # the share of a step that a higher rate may cost beyond the lowest
_MAX_GROWTH = 8.0  # small messages say little about much larger ones
_RISE_MARGIN = 1.5  # a higher rate must also suit a link that is this much slower
_STEPS_TO_FALL = 2
_MIN_STEPS_TO_RISE = 3
_MAX_STEPS_TO_RISE = 24
_RECENT_STEPS = 8
_MIN_TIMED_S = 2e-3  # a shorter transfer measures the scheduler, not the link
_MIN_TIMED_SHARE = 0.02  # of a step; so may such a transfer, and a probe then costs little
_MAX_LATENESS_S = 0.01  # on a busy machine all of such a transfer may be the scheduler's
_PROBE_TOLERANCE = 0.25  # the share of a step that the probe of a longer transfer may cost
_STEPS_TO_PROBE_AGAIN = 100  # after a fall; more if the steps before it were long


@dataclass(frozen=True, kw_only=True)
class StepCost:
    """What one step has cost this rank.

    Attributes:
        bits: Its rate.
        seconds: Its whole duration.
        arithmetic_s: The time of compression.
        num_bytes: Its traffic.
        buckets: For each, its elements, and how long before the end of the backward pass it was ready.
    """

    bits: float
    seconds: float
    arithmetic_s: float
    num_bytes: int
    buckets: Sequence[tuple[int, float]]

    def predict_wait_s(self, transfer_s: float) -> float:
        """Returns how long a transfer of all buckets in ``transfer_s`` would outlast the backward pass."""
        total_numel = sum(numel for numel, _ in self.buckets)
        queued_numel = 0
        wait_s = 0.0
        for numel, lead_s in reversed(self.buckets):
            queued_numel += numel
            wait_s = max(wait_s, transfer_s * queued_numel / total_numel - lead_s)
        return wait_s


class RateChoice:
    """Prefers the highest rate whose steps are about as short as those at ``floor_bits``.

    It follows at once when the meter has detected a change. Otherwise it falls quickly and rises slowly, and
    more slowly after each fall. While the reading is only a lower bound, it probes with a higher rate.
    """

    def __init__(self, floor_bits: float = MIN_AUTOMATIC_BITS) -> None:
        self.floor_bits = floor_bits
        self._arithmetic_s: dict[float, deque[float]] = {}  # of recent steps, by rate
        self._durations_s: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._bits = 0.0  # of the latest step
        self._best_rates: deque[float] = deque(maxlen=_MAX_STEPS_TO_RISE)  # after each step at that rate
        self._steps_to_rise = _MIN_STEPS_TO_RISE
        self._has_risen = False  # in the latest change
        self._steps_to_probe = 0
        self._steps_at_rate = 0
        self._num_link_changes = 0
        self._has_link_changed = False  # in the latest step

    def observe(self, cost: StepCost, link: Reading | None) -> None:
        if cost.bits != self._bits:
            self._note_change(cost.bits, max(self._durations_s, default=0.0) / cost.seconds)
        self._steps_at_rate += 1
        self._steps_to_probe -= 1
        self._has_link_changed = False
        if link is not None and link.num_changes != self._num_link_changes:
            self._note_link_change(link)
        self._arithmetic_s.setdefault(cost.bits, deque(maxlen=_RECENT_STEPS)).append(cost.arithmetic_s)
        self._durations_s.append(cost.seconds)
        self._best_rates.append(self._find_best_rate(cost, link))

    def propose(self, bits: float) -> float:
        """Returns the rate that should follow the present one, ``bits``."""
        best_rates = list(self._best_rates) if bits == self._bits else []
        steps_to_fall = 1 if self._has_link_changed else _STEPS_TO_FALL
        if len(best_rates) >= steps_to_fall and max(best_rates[-steps_to_fall:]) < bits:
            return best_rates[-1]
        if len(best_rates) >= self._steps_to_rise:
            lower_quartile = sorted(best_rates[-self._steps_to_rise :])[self._steps_to_rise // 4]
            return max(bits, lower_quartile)
        return bits

    def _note_change(self, bits: float, slowdown: float) -> None:
        """Begins a new rate; a step at the old one took up to ``slowdown`` times as long as one now."""
        is_rise = bits > self._bits
        is_undone = self._has_risen and not is_rise and self._steps_at_rate < _MAX_STEPS_TO_RISE
        if is_undone:
            self._steps_to_rise = min(2 * max(self._steps_to_rise, _MIN_STEPS_TO_RISE), _MAX_STEPS_TO_RISE)
        elif self._has_risen or self._steps_to_rise < _MIN_STEPS_TO_RISE:
            self._steps_to_rise = _MIN_STEPS_TO_RISE
        if not is_rise:
            self._steps_to_probe = round(_STEPS_TO_PROBE_AGAIN * max(1.0, slowdown))
        self._has_risen = is_rise
        self._bits = bits
        self._steps_at_rate = 0
        self._best_rates.clear()

    def _note_link_change(self, link: Reading) -> None:
        self._num_link_changes = link.num_changes
        self._has_link_changed = True
        if self._steps_at_rate > _RECENT_STEPS:  # before that, the new size of messages may explain it
            self._steps_to_rise = 1
            self._steps_to_probe = 0

    def _predict_arithmetic_s(self, bits: float, cost: StepCost) -> float:
        measured_s = self._arithmetic_s.get(bits, deque())
        if len(measured_s) == _RECENT_STEPS:
            return min(measured_s)
        numel = sum(numel for numel, _ in cost.buckets)
        variable_share = numel / (numel + _BUCKET_COST_NUMEL * len(cost.buckets))
        factor = _RELATIVE_ARITHMETIC[bits] / _RELATIVE_ARITHMETIC[self.floor_bits]
        if factor > 1.0:
            factor = 1.0 + variable_share * (factor - 1.0)
        assumed_s = factor * min(self._arithmetic_s.get(self.floor_bits, [0.0]))
        return min([assumed_s, *measured_s])  # a few slow steps must not rule out a rate for good

    def _find_best_rate(self, cost: StepCost, link: Reading | None) -> float:
        if link is None:
            return self._fit_rate(cost, transfer_s=0.0, tolerance=_TOLERANCE)
        transfer_s = link.predict_transfer_s(cost.num_bytes)
        best_bits = self._fit_rate(cost, transfer_s, _TOLERANCE)
        if link.is_in_doubt:  # the rate must not fall by a reading that the latest step has beaten
            best_bits = max(best_bits, cost.bits)
        if self._steps_to_probe > 0:
            return best_bits
        bits_on_free_link = self._fit_rate(cost, transfer_s=0.0, tolerance=_TOLERANCE)
        if transfer_s < max(_MIN_TIMED_S, _MIN_TIMED_SHARE * min(self._durations_s)):
            return bits_on_free_link
        if best_bits < cost.bits or not link.is_lower_bound:
            return best_bits
        if transfer_s < _MAX_LATENESS_S:
            return max(best_bits, bits_on_free_link)
        return max(best_bits, min(bits_on_free_link, self._fit_rate(cost, transfer_s, _PROBE_TOLERANCE)))

    def _fit_rate(self, cost: StepCost, transfer_s: float, tolerance: float) -> float:
        """Returns the highest rate within ``tolerance``, if the step's present bytes take ``transfer_s``."""

        def predict_overhead_s(bits: float) -> float:
            margin = _RISE_MARGIN if bits > cost.bits else 1.0
            wait_s = cost.predict_wait_s(margin * transfer_s * bits / cost.bits)
            return self._predict_arithmetic_s(bits, cost) + wait_s

        limit_s = predict_overhead_s(self.floor_bits) + tolerance * min(self._durations_s)
        best_bits = max(bits for bits in RATES if predict_overhead_s(bits) <= limit_s)
        return min(best_bits, _MAX_GROWTH * cost.bits)  # also if the rate on the way costs more
