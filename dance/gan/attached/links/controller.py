"""`Controller` sets the lag, the gossip and the time budgets of links. It reads no clock, and gets numbers.

A step's samples and feedback make a *circuit*: the G-Node computes, they cross the link, the site computes,
and they cross back. With a lag, ``lag + 1`` circuits overlap, until the slowest of these stages sets the
pace. Each sender's policy chooses the codecs within its budget.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median
from typing import NamedTuple

from dance.gan.attached.coding.tally import Load

WINDOW_STEPS = 5  # between two choices; a period of a script that trains its critic five times
_HISTORY = 16  # of steps for a compute time, and of windows for the least step and the least round trip
_MEMORY_STEPS = 500  # for which times at another lag stay valid; trying it again costs 1 % of the steps
_LAG_COST = 0.25  # the further steps for equal quality, per step of lag; a rough figure from small DCGANs
_MIN_GAIN = 1.05  # by which another lag must be better than the present one, so that noise does not move it
_JITTER_ORDER = 6  # of the norm that stands for the greater of two noisy times; equal ones gain an eighth
# The shares of a step for which a link may carry: matched images, gossip, and all together.
_MATCHED_SHARE = 0.125
_GOSSIP_SHARE = 0.2
_FULL_SHARE = 0.75
_SAMPLE_SHARE = 2 / 3  # of the time that the lag hides; feedback needs half the bits for the same error
_MIN_LINK_S = 0.005  # shorter transfers cannot be told from the scheduler's delays


class Direction(NamedTuple):
    """A link's rates, which are 0 until they are known, and its load per step."""

    mbps: float
    fair_mbps: float  # which leaves the other sites their share of the hub's link
    load: Load

    def time(self, nbytes: float) -> float:
        return 8e-6 * nbytes / self.mbps if self.mbps else 0.0


@dataclass(frozen=True, kw_only=True)
class Window:
    """The last `WINDOW_STEPS` of one site."""

    site_s: Sequence[float]  # of computing, like the G-Node's
    g_node_s: Sequence[float]
    steps_s: Sequence[float]  # with all waiting
    round_trip_s: float
    gossip_nbytes: float  # to send each weight to all neighbours
    down: Direction
    up: Direction


class Limits(NamedTuple):
    max_lag: int | None  # None if the script has fixed the lag
    fitting_lag: int  # in the G-Node's memory
    gossip_intervals: Sequence[int]  # to choose from, rising
    queue_s: float = 0.0  # for which the reports of a slow site await the next update


@dataclass(frozen=True)
class Circuit:
    total_s: float
    slowest_stage_s: float

    def predict_step_s(self, lag: int) -> float:
        if lag == 0:
            return self.total_s
        powers = (self.total_s / (lag + 1)) ** _JITTER_ORDER + self.slowest_stage_s**_JITTER_ORDER
        return math.pow(powers, 1 / _JITTER_ORDER)


def choose_lag(circuits: Sequence[Circuit], lag: int) -> int:
    """Returns the least lag that is about as good as any, unless the present ``lag`` is so too.

    ``circuits`` has the times that are expected at each lag.
    """
    costs_s = [
        circuit.predict_step_s(steps) * (1 + _LAG_COST * steps) for steps, circuit in enumerate(circuits)
    ]
    least_lag = next(steps for steps, cost_s in enumerate(costs_s) if cost_s <= _MIN_GAIN * min(costs_s))
    if least_lag < lag and costs_s[least_lag] <= costs_s[lag]:
        return least_lag
    return lag if costs_s[lag] <= _MIN_GAIN * min(costs_s) else least_lag


class Budget:
    """The seconds for which each value may occupy one direction of a link; None until its rate is known."""

    def __init__(self) -> None:
        self.value_s: float | None = None
        self._step_times_s: deque[float] = deque(maxlen=_HISTORY)

    def renew(self, link: Direction, step_s: float, hidden_s: float = 0.0) -> None:
        """The fastest recent step counts, or a link that stalls the steps would raise all budgets."""
        load = link.load
        if not load.numel or not link.mbps:
            return
        self._step_times_s.append(step_s)
        link_s = max(_MATCHED_SHARE * min(self._step_times_s), _MIN_LINK_S) * link.fair_mbps / link.mbps
        if load.matched_numel:
            other_s = link.time(load.nbytes - load.matched_nbytes)  # beside it, coarser images save little
            value_s = max(max(link_s, hidden_s) - other_s, _MATCHED_SHARE * other_s) / load.matched_numel
        else:  # the safe codecs keep the quality of other tensors, so finer ones are worth less time
            value_s = link_s / 2 / load.numel
        self.value_s = float(f"{value_s:.3g}")  # it travels as text

    def time_needs(self, link: Direction) -> float:
        """Returns the link's time without the bits of images beyond one, unless those exceed the budget."""
        spare_s = max(link.time(link.load.matched_nbytes - link.load.matched_numel / 8), 0.0)
        is_obeyed = spare_s < (self.value_s or 0.0) * link.load.matched_numel
        return link.time(link.load.nbytes) - (spare_s if is_obeyed else 0.0)


@dataclass
class _ComputeTimes:
    """At one lag. Nodes that share a processor slow each other the more their work overlaps."""

    site_s: deque[float] = field(default_factory=lambda: deque(maxlen=_HISTORY))
    g_node_s: deque[float] = field(default_factory=lambda: deque(maxlen=_HISTORY))
    last_step: int = 0


class LinkControl:
    """The times of one site and its link, and a budget for each direction."""

    def __init__(self, *, fills: bool) -> None:
        self.samples = Budget()
        self.feedback = Budget()
        self._fills = fills
        # The estimate of a link that mostly idles is often too high, so there the slowest recent one counts.
        self._gossip_times_s: deque[float] = deque(maxlen=1 if fills else _HISTORY)
        self._times: dict[int, _ComputeTimes] = {}  # by lag
        self._round_trips_s: deque[float] = deque(maxlen=_HISTORY)  # the least is without our own queue

    def observe(self, window: Window, lag: int, step: int) -> None:
        self._window = window
        self._round_trips_s.append(window.round_trip_s)
        self._times = {key: old for key, old in self._times.items() if old.last_step > step - _MEMORY_STEPS}
        times = self._times.setdefault(lag, _ComputeTimes())
        times.site_s.extend(window.site_s)
        times.g_node_s.extend(window.g_node_s)
        times.last_step = step
        self._down_s = self._time_needs(window.down, self.samples)
        self._up_s = self._time_needs(window.up, self.feedback)
        self._most_total_s = math.inf if lag else fmean(window.steps_s)  # without a lag, a whole circuit
        self._gossip_times_s.append(window.up.time(window.gossip_nbytes))
        self.gossip_s = max(self._gossip_times_s)

    def _time_needs(self, link: Direction, budget: Budget) -> float:
        """Bits that only fill the lag must not ask for a longer one."""
        return budget.time_needs(link) if self._fills else link.time(link.load.nbytes)

    def predict(self, lag: int, gossip_every: int) -> Circuit:
        """Uses the compute times of the nearest lag that has been tried."""
        times = self._times[min(self._times, key=lambda tried_lag: (abs(tried_lag - lag), tried_lag))]
        site_s = _average_without_pauses(times.site_s)
        g_node_s = _average_without_pauses(times.g_node_s)
        stage_s = max(site_s, g_node_s, max(self._down_s, self._up_s) + self.gossip_s / gossip_every)
        total_s = site_s + g_node_s + self._down_s + self._up_s + min(self._round_trips_s)
        return Circuit(max(min(total_s, self._most_total_s), stage_s), stage_s)

    def renew_budgets(self, lag: int, gossip_every: int, step_s: float) -> None:
        window = self._window
        measured_s = median(window.steps_s)
        idle_s = max((lag + 1) * step_s - self.predict(lag, gossip_every).total_s, 0.0)
        most_s = _FULL_SHARE * step_s - self.gossip_s / gossip_every if self._fills else 0.0
        self.samples.renew(window.down, measured_s, min(self._down_s + _SAMPLE_SHARE * idle_s, most_s))
        self.feedback.renew(window.up, measured_s, min(self._up_s + (1 - _SAMPLE_SHARE) * idle_s, most_s))


class Controller:
    """For sites that share one lag: all in lock step, and otherwise a single one."""

    def __init__(self, lag: int, gossip_every: int, *, fills: bool) -> None:
        self.lag = lag
        self.gossip_every = gossip_every
        self.step_s: float | None = None
        self.links: dict[int, LinkControl] = defaultdict(lambda: LinkControl(fills=fills))
        self._gossip_share = 2 * _GOSSIP_SHARE if fills else _GOSSIP_SHARE
        self._step = 0

    def update(self, windows: Mapping[int, Window], limits: Limits) -> None:
        self._step += WINDOW_STEPS
        for site, window in windows.items():
            self.links[site].observe(window, self.lag, self._step)
        links = [self.links[site] for site in windows]
        if limits.max_lag is not None:
            circuits = [self._predict(links, lag, limits.queue_s) for lag in range(limits.max_lag + 1)]
            self.lag = min(choose_lag(circuits, self.lag), limits.fitting_lag)
        self.step_s = self._predict(links, self.lag, queue_s=0.0).predict_step_s(self.lag)
        needed_steps = max(link.gossip_s for link in links) / (self._gossip_share * self.step_s)
        self.gossip_every = _choose_interval(limits.gossip_intervals, needed_steps, self.gossip_every)
        for link in links:
            link.renew_budgets(self.lag, self.gossip_every, self.step_s)

    def _predict(self, links: Sequence[LinkControl], lag: int, queue_s: float) -> Circuit:
        circuits = [link.predict(lag, self.gossip_every) for link in links]
        total_s = max(circuit.total_s for circuit in circuits)
        return Circuit(total_s + queue_s, max(circuit.slowest_stage_s for circuit in circuits))


def _choose_interval(intervals: Sequence[int], needed_steps: float, present: int) -> int:
    """Keeps the ``present`` interval while it nearly suffices, unless a shorter one does so twice over."""
    least, most = (
        next((every for every in intervals if every >= steps), intervals[-1])
        for steps in (0.8 * needed_steps, 2 * needed_steps)
    )
    return min(max(present, least), most)


def _average_without_pauses(times_s: Collection[float]) -> float:
    """Two steps may have a pause, as for compiling the two passes. A long step that recurs counts."""
    limit_s = 2 * sorted(times_s)[-3]
    return fmean([min(time_s, limit_s) for time_s in times_s])
