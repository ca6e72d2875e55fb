"""A forecast, without calibration, of the time that each recipe needs to reach the target.

    time to target = (a round without messages + queue * (its bytes / rate + latencies)) * rounds

Bytes follow from the codecs, rates and latencies are measured, and `ROUNDS` of recipes.py has the rounds. All
messages of a round take `queue` times as long as those of one D-Node: 1 if the hub's own link is fast, up to
the number of D-Nodes if it is no faster than theirs. It is the slope of a round's time, by the hub's clock,
over that of one D-Node's messages, which differ once recipes or links have changed. The rest of the time is
that of a round without messages.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from statistics import median
from typing import Any

import numpy as np
import numpy.typing as npt

from dance.bandwidth import LinkEstimate
from dance.gan.algorithms.acgan.recipes import Recipe

Array = npt.NDArray[np.float64]
_KEPT = 8  # times of rounds; medians ignore one that an evaluation or a stall lengthened
_APART = 0.2  # the least relative difference of two messages' times that gives a slope


@dataclass(frozen=True, kw_only=True)
class RoundTraffic:
    """Mean bytes per round of one recipe to a D-Node (down) and from it (up), and messages each way."""

    down: float
    up: float
    messages: float

    def seconds(self, down: LinkEstimate, up: LinkEstimate) -> float:
        """Returns how long they take, one message after the other."""
        wire_s = 8e-6 * (self.down / down.rate_mbps + self.up / up.rate_mbps)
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
        self.queue = math.sqrt(num_workers)  # before it is measured: neither of the two ends
        self._windows: deque[tuple[float, float]] = deque(maxlen=_KEPT)  # seconds of messages, of a round
        self._last: tuple[int, float] | None = None

    @property
    def first(self) -> int:
        """The recipe before any measurement: the one with the fewest bytes."""
        return int(np.argmin([each.down + each.up for each in self.traffic]))

    @cached_property
    def digest(self) -> int:
        """24 bits of a hash of recipes and rounds, by which nodes check that theirs are equal."""
        text = repr((self.recipes, self.rounds.tolist()))
        return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=3).digest(), "little")

    @property
    def begun(self) -> bool:
        """Returns whether `begin` was called."""
        return self._last is not None

    def begin(self, round_index: int, clock_s: float) -> None:
        """Records the hub's clock before the first round."""
        self._last = round_index, clock_s

    def note(self, round_index: int, clock_s: float, used: int, down: LinkEstimate, up: LinkEstimate) -> None:
        """Records the clock before a later round; used, down, up: recipe and links since the last call."""
        last, self._last = self._last, (round_index, clock_s)
        # The clock of a resumed run may have restarted.
        if last is None or round_index <= last[0] or clock_s < last[1]:
            return
        round_s = (clock_s - last[1]) / (round_index - last[0])
        self._windows.append((self.traffic[used].seconds(down, up), round_s))
        slopes = [
            (later - earlier) / (more - less)
            for (less, earlier), (more, later) in combinations(self._windows, 2)
            if abs(more - less) > _APART * max(more, less)
        ]
        if slopes:
            self.queue = min(max(median(slopes), 1.0), float(self.num_workers))

    @property
    def measured(self) -> bool:
        """Returns whether there are measurements for a forecast."""
        return bool(self._windows)

    def seconds_over(self, down: LinkEstimate, up: LinkEstimate) -> Array:
        """Returns each recipe's seconds over these links for the progress of one uncompressed round."""
        wires = np.array([each.seconds(down, up) for each in self.traffic])
        other_s = median(round_s - self.queue * wire_s for wire_s, round_s in self._windows)
        return (max(0.0, other_s) + self.queue * wires) * self.rounds

    def state_dict(self) -> dict[str, Any]:
        last = None if self._last is None else list(self._last)
        return {"windows": [list(each) for each in self._windows], "queue": self.queue, "last": last}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the hub's measurements; the states of other nodes have none."""
        if state["last"] is None:
            return
        self._windows = deque(((float(w), float(r)) for w, r in state["windows"]), maxlen=_KEPT)
        self.queue = float(state["queue"])
        self._last = int(state["last"][0]), float(state["last"][1])
