"""Forecasts, without calibration, how long each recipe needs to reach a target FID over the measured links.

    time to target = (a round without messages + queue * (its bytes / rate + latencies)) * rounds

All messages of a round take `queue` times as long as those of one D-Node: 1 if the hub's link is fast, up to
the number of D-Nodes if it is no faster than theirs. It is fitted as the slope of a round's time over that of
one D-Node's messages, which differ once recipes or links have changed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from statistics import median
from typing import NamedTuple, TypedDict

import numpy as np

from dance.bandwidth import LinkEstimate
from dance.gan.builtin.algorithms.acgan.recipes import Array, Recipe, short_digest

_MAX_WINDOWS = 8  # medians over them ignore one that an evaluation or a stall lengthened
_MIN_DIFFERENCE = 0.2  # the least relative difference of two messages' times that gives a slope
_MEGABITS_PER_BYTE = 8e-6


class _Window(NamedTuple):
    """Mean seconds per round between two clock readings: of one D-Node's messages, and in total."""

    messages_s: float
    round_s: float


class _ClockReading(NamedTuple):
    round_index: int
    clock_s: float


class ForecastState(TypedDict):
    """A forecast in a checkpoint. The windows and the last clock reading are lists of their fields."""

    windows: list[list[float]]
    queue: float
    last: list[float] | None


@dataclass(frozen=True, kw_only=True)
class RoundTraffic:
    """Mean bytes per round of one recipe to a D-Node (down) and from it (up), and messages each way."""

    down: float
    up: float
    messages: float

    def seconds(self, down: LinkEstimate, up: LinkEstimate) -> float:
        """Returns how long they take, one message after the other."""
        wire_s = _MEGABITS_PER_BYTE * (self.down / down.rate_mbps + self.up / up.rate_mbps)
        return wire_s + self.messages * (down.latency_s + up.latency_s)


class Forecast:
    """The forecast of the hub. rounds: needed by each recipe; traffic: of the same recipes, in order."""

    def __init__(
        self, rounds: Mapping[Recipe, float], traffic: Sequence[RoundTraffic], num_workers: int
    ) -> None:
        self.recipes = tuple(rounds)
        self.rounds: Array = np.array(list(rounds.values()))
        self.traffic = tuple(traffic)
        self.num_workers = num_workers
        self.queue = math.sqrt(num_workers)  # until measured: the geometric mean of both extremes
        self._windows: deque[_Window] = deque(maxlen=_MAX_WINDOWS)
        self._last_reading: _ClockReading | None = None

    @property
    def initial_index(self) -> int:
        """The recipe before any measurement: the one with the fewest bytes."""
        return int(np.argmin([traffic.down + traffic.up for traffic in self.traffic]))

    @cached_property
    def digest(self) -> int:
        return short_digest(repr((self.recipes, self.rounds.tolist())))

    @property
    def has_begun(self) -> bool:
        return self._last_reading is not None

    def begin(self, round_index: int, clock_s: float) -> None:
        """Records the hub's clock before the first round."""
        self._last_reading = _ClockReading(round_index, clock_s)

    def note(
        self, round_index: int, clock_s: float, recipe_index: int, down: LinkEstimate, up: LinkEstimate
    ) -> None:
        """Records the clock before a later round, with the recipe and the links since the last call."""
        start = self._last_reading
        self._last_reading = _ClockReading(round_index, clock_s)
        # The clock of a resumed run may have restarted.
        if start is None or round_index <= start.round_index or clock_s < start.clock_s:
            return
        round_s = (clock_s - start.clock_s) / (round_index - start.round_index)
        self._windows.append(_Window(self.traffic[recipe_index].seconds(down, up), round_s))
        self._fit_queue()

    def _fit_queue(self) -> None:
        """Sets `queue` to the median slope over the pairs of windows whose messages differ enough."""
        slopes = []
        for old_window, new_window in combinations(self._windows, 2):
            difference_s = new_window.messages_s - old_window.messages_s
            if abs(difference_s) > _MIN_DIFFERENCE * max(new_window.messages_s, old_window.messages_s):
                slopes.append((new_window.round_s - old_window.round_s) / difference_s)
        if slopes:
            self.queue = min(max(median(slopes), 1.0), float(self.num_workers))

    @property
    def has_measurements(self) -> bool:
        return bool(self._windows)

    def seconds_over(self, down: LinkEstimate, up: LinkEstimate) -> Array:
        """Returns each recipe's seconds over these links for the progress of one uncompressed round."""
        messages_s = np.array([traffic.seconds(down, up) for traffic in self.traffic])
        compute_s = median(window.round_s - self.queue * window.messages_s for window in self._windows)
        return (max(0.0, compute_s) + self.queue * messages_s) * self.rounds

    def state_dict(self) -> ForecastState:
        return {
            "windows": [list(window) for window in self._windows],
            "queue": self.queue,
            "last": None if self._last_reading is None else list(self._last_reading),
        }

    def load_state_dict(self, state: ForecastState) -> None:
        """Restores the hub's measurements; the states of other nodes have none."""
        if state["last"] is None:
            return
        self._windows.clear()
        for messages_s, round_s in state["windows"]:
            self._windows.append(_Window(float(messages_s), float(round_s)))
        self.queue = float(state["queue"])
        round_index, clock_s = state["last"]
        self._last_reading = _ClockReading(int(round_index), float(clock_s))
