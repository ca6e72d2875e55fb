"""Whether one rank would let directions be late, and at which rate, on a link that the floor keeps busy."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from statistics import fmean, median

from dance.bandwidth.reading import Reading
from dance.lowrank.rate_choice import StepCost
from dance.lowrank.settings import Setting

LATE_SETTINGS = tuple(Setting(bits, wait=1 / 8) for bits in (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1.0))

# What a late step is worth, in steps at the floor that wait for everything, by its rate relative to the floor
# (`benchmarks.lowrank.late_steps`). Above the floor it is extrapolated.
WORTH = {1 / 16: 0.45, 1 / 8: 0.53, 1 / 4: 0.62, 1 / 2: 0.72, 1: 0.8, 2: 0.88, 4: 0.93}
_OTHER_PROMPT_SHARE = 0.03  # of the bytes at the floor: vectors, reports and headers
_LATE_ARITHMETIC = 1.15  # relative to that of a step that waits
_ARITHMETIC_EXPONENT = 0.5  # of the rate
_MIN_GAIN = 1.03  # for another setting to count as better
_CLEAR_GAIN = 1.2
_RECENT_STEPS = 6


@dataclass(frozen=True, kw_only=True)
class _Forecast:
    """Predicts the progress per second of any setting, from a step at the ``present`` one.

    Attributes:
        transfer_s: Of all bytes of that step.
        exposure: The share of what the backward pass could hide for which a step waits nevertheless.
    """

    present: Setting
    cost: StepCost
    floor_bits: float
    compute_s: float
    arithmetic_s: float
    transfer_s: float
    latency_s: float
    exposure: float

    def predict_speed(self, setting: Setting) -> float:
        worth = WORTH[setting.bits / self.floor_bits] if setting.is_late else 1.0
        return worth / self._predict_step_s(setting)

    def _predict_step_s(self, setting: Setting) -> float:
        growth = setting.bits / self.present.bits
        arithmetic_s = self.arithmetic_s * math.pow(growth, _ARITHMETIC_EXPONENT)
        arithmetic_s *= _LATE_ARITHMETIC ** (setting.is_late - self.present.is_late)
        transfer_s = self.transfer_s * growth
        busy_s = self.compute_s + arithmetic_s + self.latency_s
        if not setting.is_late:
            least_wait_s = self.cost.predict_wait_s(transfer_s)
            return busy_s + least_wait_s + self.exposure * (transfer_s - least_wait_s)
        prompt_share = min(1.0, setting.wait + _OTHER_PROMPT_SHARE * self.floor_bits / setting.bits)
        # The link carries both parts in turn, and is idle while the prompt one is computed.
        link_s = 2 * self.latency_s + transfer_s + arithmetic_s / 2
        return max(busy_s + prompt_share * transfer_s, link_s)

    def measure_exposure(self) -> float:
        """Returns the exposure that explains the duration of the step, which has waited for everything."""
        least_wait_s = self.cost.predict_wait_s(self.transfer_s)
        wait_s = self.cost.seconds - self.compute_s - self.arithmetic_s - self.latency_s
        if wait_s >= self.transfer_s:
            return 1.0
        return 0.0 if wait_s <= least_wait_s else (wait_s - least_wait_s) / (self.transfer_s - least_wait_s)


class WaitChoice:
    """Prefers the setting that makes the most progress per second: the floor, or a late one.

    A clear gain counts after two steps, and a small one if it has lasted.
    """

    def __init__(self) -> None:
        self._setting: Setting | None = None  # of the latest step
        self._arithmetic_s: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._gains: deque[dict[Setting, float]] = deque(maxlen=_RECENT_STEPS)  # after each step at it
        self._exposures: deque[float] = deque([0.5], maxlen=2 * _RECENT_STEPS)  # of steps at the floor

    def observe(
        self, setting: Setting, cost: StepCost, link: Reading | None, *, floor_bits: float, compute_s: float
    ) -> None:
        last_setting = self._setting
        if setting != last_setting:
            self._setting = setting
            self._arithmetic_s.clear()
            self._gains.clear()
            if setting.is_late or (last_setting is not None and last_setting.is_late):
                return  # the step has the late bytes of another setting
        candidates = [late for late in LATE_SETTINGS if late.bits / floor_bits in WORTH]
        candidates.append(Setting(floor_bits))
        if link is None or compute_s == 0.0 or setting not in candidates:
            return
        self._arithmetic_s.append(cost.arithmetic_s)
        forecast = _Forecast(
            present=setting,
            cost=cost,
            floor_bits=floor_bits,
            compute_s=compute_s,
            arithmetic_s=min(self._arithmetic_s),
            transfer_s=link.predict_transfer_s(cost.num_bytes),
            latency_s=link.latency_s,
            exposure=fmean(self._exposures),
        )
        if not setting.is_late:
            self._exposures.append(forecast.measure_exposure())
        speed = forecast.predict_speed(setting)
        self._gains.append({other: forecast.predict_speed(other) / speed for other in candidates})

    def propose(self, setting: Setting) -> Setting:
        """Returns the setting that should follow the present one."""
        if setting != self._setting or len(self._gains) < 2:
            return setting
        *_, earlier_gains, gains = self._gains
        clear_gains = {other: min(gain, earlier_gains.get(other, 0.0)) for other, gain in gains.items()}
        if max(clear_gains.values()) > _CLEAR_GAIN:
            return max(clear_gains, key=clear_gains.__getitem__)
        usual_gains = {other: median(step.get(other, 0.0) for step in self._gains) for other in gains}
        if len(self._gains) == _RECENT_STEPS and max(usual_gains.values()) > _MIN_GAIN:
            return max(usual_gains, key=usual_gains.__getitem__)
        return setting
