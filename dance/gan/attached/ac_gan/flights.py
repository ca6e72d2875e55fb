"""The replies that each site has yet to answer with a report, and how long the G-Node waits for those."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from dance.gan.attached.ac_gan.protocol import StepReport

_SLOW_FACTOR = 1.25  # late feedback is stale, so sites that are only a little slower are waited for
_GRACE_FACTOR = 1.5  # of a step, for a prompt site that was in time for the last update


@dataclass(frozen=True)
class Flight:
    step: int  # in which the site trains on it; for `EpochStart`, the one before the first
    lag: int  # that it has announced
    is_start: bool = False
    has_samples: bool = False  # or the site will ask for them


@dataclass
class Lane:
    """The part of one site in an epoch."""

    last_step: int
    flights: deque[Flight] = field(default_factory=deque)
    missed_steps: int = 0  # in a row
    idle_batches: int = 0  # since its script has last stepped the generator
    has_reported: bool = False
    has_had_samples: bool = False
    has_skipped: bool = False
    end_step: int | None = None  # as in its last report
    has_orders: bool = False  # whether it had batches left in that report, and had not left its loop
    is_open: bool = True  # until it is told that the epoch has ended


class Flights:
    def __init__(self) -> None:
        self.lanes: dict[int, Lane] = {}
        self.step = 0
        """Of the next round, in which the G-Node takes the oldest report of some sites."""
        self.period = 0
        """The scripts step the generator once in so many steps; 0 until they have done so twice."""
        self._first_update_step: int | None = None

    def __bool__(self) -> bool:
        return any(lane.flights for lane in self.lanes.values())

    def add(self, site: int, flight: Flight) -> None:
        if flight.is_start:
            self.lanes[site] = Lane(flight.step)
        self.lanes[site].flights.append(flight)
        self.lanes[site].has_skipped |= flight.step > self.lanes[site].last_step + 1
        self.lanes[site].last_step = flight.step
        self.lanes[site].has_had_samples |= flight.has_samples

    def list_training_sites(self) -> list[int]:
        return [site for site, lane in self.lanes.items() if lane.has_had_samples]

    def find_due(self) -> dict[int, Flight]:
        """Returns the oldest flight of each site, except of one that returns in a later step."""
        heads = {site: lane.flights[0] for site, lane in sorted(self.lanes.items()) if lane.flights}
        return {site: flight for site, flight in heads.items() if flight.step <= self.step} or heads

    def land(self, reports: Mapping[int, StepReport]) -> dict[int, Flight]:
        """Ends a round, and returns the flights that its ``reports`` answer."""
        for site in self.find_due():
            self.lanes[site].missed_steps += 1
        landed = {}
        for site, report in reports.items():
            lane = self.lanes[site]
            landed[site] = lane.flights.popleft()
            lane.missed_steps = 0
            lane.has_reported = True
            lane.end_step = report.end_step
            lane.has_orders = report.end_step is None or report.end_step > landed[site].step + 1
            lane.idle_batches += landed[site].has_samples
            if report.has_step:
                lane.idle_batches = 0
                self._count_update(landed[site].step)
        self.step += 1
        return landed

    def _count_update(self, step: int) -> None:
        if self._first_update_step is None:
            self._first_update_step = step
        self.period = math.gcd(self.period, step - self._first_update_step)

    def choose_step(self, site: int) -> int:
        """Returns the step of the next delivery to ``site``.

        A slow site skips only whole periods. Otherwise it might never meet a step in which its script trains
        the generator.
        """
        lane = self.lanes[site]
        next_step = lane.last_step + 1
        if not self.period:
            return next_step
        stride = max(self.period, lane.idle_batches + 1)  # the script may have changed its period
        missed_steps = max(self.step + len(lane.flights) - next_step, 0)
        return next_step + missed_steps // stride * stride

    def find_end_step(
        self,
        first_step: int,
        planned_end: int,
        lengths: Mapping[int, int],
        is_slow: Callable[[int], bool] | None,
    ) -> int | None:
        """Returns the step from which no site needs batches, or None while the end of one is unknown.

        Sites that may skip steps come with ``is_slow``. The batches that a slow one has left at the
        ``planned_end`` do not count. Samples on their way do, even if they have skipped beyond it. A site
        that has skipped steps does not make up for them after a prompt one has ended: it would train alone.
        """
        lanes = {site: lane for site, lane in self.lanes.items() if lane.has_reported}
        prompt_lanes = [lane for lane in lanes.values() if lane.has_had_samples and not lane.has_skipped]
        has_prompt_end = any(lane.end_step is not None for lane in prompt_lanes)
        ends = [first_step]
        for site, lane in lanes.items():
            limits = [] if lane.end_step is None else [lane.end_step]
            if lane.has_had_samples and lane.has_skipped and has_prompt_end:
                limits.append(lane.last_step + 1)
            if is_slow is not None and lengths.get(site):
                limits.append(planned_end)
            elif is_slow is not None and lane.has_had_samples and is_slow(site):
                limits.append(max(planned_end, lane.last_step + 1))
            if not limits:
                return None
            ends.append(min(limits))
            if is_slow is not None and lane.has_orders:
                ends += [flight.step + 1 for flight in lane.flights if flight.has_samples]
        return max(ends)


class Standing(NamedTuple):
    """A site that owes a report."""

    missed_steps: int = 0  # in a row
    step_s: float | None = None  # how long its steps would take if it were alone; None without samples


class Decision(NamedTuple):
    """Unless another report comes by ``deadline_s``, the G-Node goes on, and excuses these sites."""

    deadline_s: float
    excused_sites: tuple[int, ...] = ()


def counts_as_slow(step_s: float, fastest_step_s: float) -> bool:
    return step_s > _SLOW_FACTOR * fastest_step_s


def decide(
    sites: Mapping[int, Standing], arrivals_s: Mapping[int, float], extra_steps: int, patience_s: float | None
) -> Decision:
    """All times count from the last update, and ``arrivals_s`` has those of the reports so far.

    The fastest site sets the pace. One that has missed ``extra_steps`` holds up the update, but for at most
    ``patience_s`` after half of the sites have reported.
    """
    silent_sites = [site for site in sites if site not in arrivals_s]
    if not silent_sites:
        return Decision(0.0)
    overdue_sites = tuple(site for site in silent_sites if sites[site].missed_steps >= extra_steps)
    if overdue_sites:
        quorum = math.ceil(len(sites) / 2)
        if patience_s is None or len(arrivals_s) < quorum:
            return Decision(math.inf)
        return Decision(sorted(arrivals_s.values())[quorum - 1] + patience_s, overdue_sites)
    times_s = {site: standing.step_s for site, standing in sites.items() if standing.step_s is not None}
    if times_s.keys().isdisjoint(arrivals_s):  # there is no feedback yet
        return Decision(math.inf)
    fastest_s = min(times_s.values())
    prompt_sites = [
        site for site in silent_sites if not counts_as_slow(times_s.get(site, math.inf), fastest_s)
    ]
    factors = [1.0 if sites[site].missed_steps else _GRACE_FACTOR for site in prompt_sites]
    return Decision(max(factors, default=0.0) * fastest_s)
