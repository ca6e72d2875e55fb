"""The links between the nodes' machines and the machine of the store."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection

from .clock import Clock

STORE = -1  # its machine; the others have the numbers of their nodes
_TICK_S = 1e-6


class Network:
    """Delivers in order, like TCP: what is sent over a cut link arrives when the link is back."""

    def __init__(self, clock: Clock, rng: random.Random, round_trip_s: float) -> None:
        self.clock = clock
        self.rng = rng
        self.has_no_routes = rng.random() < 0.5  # over cut links, so that connecting fails at once
        self._round_trip_s = round_trip_s
        self._cut_until_s: dict[tuple[int, int], float] = {}
        self._last_arrival_s: dict[tuple[int, int], float] = {}

    def cut(self, side: Collection[int], other_side: Collection[int], seconds: float) -> None:
        for machine in side:
            for peer in other_side:
                until_s = self.clock.now_s + max(seconds, self.get_outage_s(machine, peer))
                self._cut_until_s[machine, peer] = until_s
                self._cut_until_s[peer, machine] = until_s

    def get_outage_s(self, machine: int, peer: int) -> float:
        """Returns for how much longer a link is cut; 0 if it works."""
        outage_s = self._cut_until_s.get((machine, peer), 0.0) - self.clock.now_s
        return outage_s if outage_s > 0.0 else 0.0

    def draw_round_trip_s(self) -> float:
        return self._round_trip_s * (0.5 + self.rng.random())

    def send(self, sender: int, receiver: int, deliver: Callable[[], None]) -> None:
        now_s = self.clock.now_s
        arrival_s = now_s + self.get_outage_s(sender, receiver) + self.draw_round_trip_s() / 2.0
        arrival_s = max(arrival_s, self._last_arrival_s.get((sender, receiver), 0.0) + _TICK_S)
        self._last_arrival_s[sender, receiver] = arrival_s
        self.clock.call_later(arrival_s - now_s, deliver)
