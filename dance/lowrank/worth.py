"""The *worth* of a step: how many uncompressed steps at the same batch lower the loss as much."""

from __future__ import annotations

import numpy as np

from dance.lowrank.settings import Setting, choose_encoding
from dance.lowrank.wait_choice import WORTH

_EXTRA_STEPS_AT_FLOOR = 0.21  # the most of any task in `benchmarks.trainer_quality`


def estimate_worth(setting: Setting, floor_bits: float) -> float:
    """Returns a cautious estimate. Only the floor and the late settings up to it have been measured."""
    if choose_encoding(setting.bits).is_plain:
        return 1.0
    relative_rate = setting.bits / floor_bits
    if not setting.is_late and relative_rate >= 1.0:
        return 1.0 / (1.0 + _EXTRA_STEPS_AT_FLOOR / relative_rate)
    steps_at_floor = float(np.interp(relative_rate, [0.0, *WORTH], [0.0, *WORTH.values()]))
    if not setting.is_late:
        steps_at_floor /= WORTH[1]  # the price of the low rate, without that of lateness
    return steps_at_floor / (1.0 + _EXTRA_STEPS_AT_FLOOR)
