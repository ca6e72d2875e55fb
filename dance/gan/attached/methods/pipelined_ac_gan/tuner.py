"""Chooses the lag, each link's codecs and the share of the gossip, for the most progress per second.

A step's samples and feedback make a *circuit*: the G-Node computes, they cross the link, the site computes,
and they cross back. With a lag, ``lag + 1`` circuits overlap, until the slowest of these stages sets the
pace.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median

from dance.bandwidth import LinkEstimate
from dance.distributed.connections import estimate_path
from dance.gan.attached.base import trees
from dance.gan.attached.base.codec_choice import CodecChoice
from dance.gan.attached.base.role import MAIN_RANK, Notices
from dance.gan.attached.base.rules import resolve_method
from dance.gan.attached.coding.budget import BUCKET_NBYTES
from dance.gan.attached.coding.headers import refine_kind
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.methods.pipelined_ac_gan.messages import (
    StepReport,
)
from dance.gan.attached.methods.pipelined_ac_gan.tuning import (
    DEFAULT_GOSSIP_EVERY,
    GOSSIP_INTERVALS,
    STANDARD_LEVEL,
    Tuning,
    get_max_lag,
    make_first_tuning,
    make_levels,
)
from dance.gan.attached.methods.spec import RankSetup
from dance.gan.attached.protocol.requests import (
    CallResult,
    Gradients,
)
from dance.gan.noise.sectors import Sectors

_FIRST_ROUNDS = 2  # allocate memory and choose kernels, and so are not measured
_FIRST_WINDOW_ROUNDS = 4  # is short, because the first lag of 0 is slow on a distant link
_WINDOW_ROUNDS = 10  # between two choices; two periods of a script that trains its critic five times
_PAUSE_ROUNDS = 2  # of a window may have a pause, as for compiling: the forward and the backward pass
_PAUSE_FACTOR = 2.0  # they count as at most so many times the next longest, which keeps a regular long step
_MEMORY_ROUNDS = 500  # for which times at another lag stay valid; trying it again costs 2 % of the rounds
_TRIAL_PAUSE_ROUNDS = 150  # a failed trial slows one window in 15
_STEADY_WINDOWS = 3  # before a trial; after a mere dip of the link, lag 0 would look as fast as lag 1
_ROUND_TRIP_WINDOWS = 30  # the least round trip of so many is without the pipeline's own queue
_LAG_COST = 0.25  # the further steps for equal quality, per step of lag; a rough figure from small DCGANs
_MIN_GAIN = 1.05  # by which another lag must be better than the present one, so that noise does not move it
_JITTER_ORDER = 6  # of the norm that stands for the greater of two noisy times; equal ones gain an eighth
_SLOW_LINK_SHARE = 0.5  # of a circuit; from there on the link, and not computing, sets the pace at lag 1
# The shares of a step that the bytes of a level may take, and those of the gossip. Finer codecs than the
# standard ones gain little, so they must cost next to no time.
_LEVEL_SHARES = (0.1, 0.75, math.inf)
_GOSSIP_SHARE = 0.2  # fits beside the three quarters of the standard level
_RING_NEIGHBOURS = 2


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


class _BucketTrial:
    """Tries lag 0 in place of lag 1, and keeps it while the steps take about as long.

    A token bucket refills while the nodes compute, so short messages can fill a slow link without any lag.
    The link's estimate does not show that.
    """

    def __init__(self) -> None:
        self._late_step_s: float | None = None  # as measured at lag 1; None outside of a trial
        self._step_s = 0.0  # a moving average, since a slice of gossip slows single windows
        self._earliest_round = 0
        self._slow_steps_s: deque[float] = deque(maxlen=_STEADY_WINDOWS)

    def propose(self, step_s: float, round_: int) -> None:
        """Counts a window at lag 1 on a slow link, and begins after enough of them in a row."""
        self._slow_steps_s.append(step_s)
        if len(self._slow_steps_s) == _STEADY_WINDOWS and round_ >= self._earliest_round:
            self._late_step_s = median(self._slow_steps_s)
            self._step_s = self._late_step_s

    def withdraw(self) -> None:
        self._slow_steps_s.clear()

    def continues(self, step_s: float, round_: int) -> bool:
        if self._late_step_s is None:
            return False
        self._step_s = (self._step_s + step_s) / 2
        shorter_s, longer_s = sorted([self._step_s, self._late_step_s])
        if longer_s <= (1 + _LAG_COST) * shorter_s:
            return True
        self._late_step_s = None  # the lag pays, or the link has changed
        self._earliest_round = round_ + _TRIAL_PAUSE_ROUNDS
        return False


@dataclass(frozen=True)
class _ComputeTimes:
    """Per step, at one lag. Nodes that share a processor slow each other the more their work overlaps."""

    g_node_s: float
    sites_s: dict[int, float]
    last_round: int


@dataclass
class _SiteWindow:
    """The measurements of one site since the last choice. Elements are counted by their kind."""

    busy_s: list[float] = field(default_factory=list)
    waits_ms: list[int] = field(default_factory=list)  # the site's total after each round
    clock_offset_s: float | None = None
    nbytes_up: list[int] = field(default_factory=list)  # the link's totals, likewise
    nbytes_down: list[int] = field(default_factory=list)
    numels_up: Counter[str] = field(default_factory=Counter)
    numels_down: Counter[str] = field(default_factory=Counter)


class Tuner:
    """It changes only what the script has left to "auto"."""

    def __init__(self, setup: RankSetup, links: Links) -> None:
        first_tuning = make_first_tuning(setup.options)
        self.lag = first_tuning.lag
        self._wanted_gossip_every = first_tuning.gossip_every
        self._affordable_gossip_every = 1
        self._options = setup.options
        self._links = links
        self._levels = make_levels(setup.options.codecs)
        numel = sum(parameter.numel() for parameter in setup.discriminators.trained_parameters())
        self._gossip_nbytes = self._levels[0]["discriminator"].packet_nbytes(numel)
        self._site_levels: dict[int, int] = defaultdict(lambda: STANDARD_LEVEL)
        self._level_choices: dict[int, CodecChoice] = defaultdict(CodecChoice)
        self._gossip_choice = CodecChoice()
        self._round_trips_s: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=_ROUND_TRIP_WINDOWS))
        self._num_rounds = 0
        self._sites: set[int] = set()
        self._fitting_lag = get_max_lag(setup.options)
        self._notices = Notices()
        self._bucket_trial = _BucketTrial()
        self.restart()

    @property
    def gossip_every(self) -> int:
        return max(self._wanted_gossip_every, self._affordable_gossip_every)

    def follow_noise(self, sectors: Sectors) -> None:
        """Adopts the method's interval of gossip, which depends on whether the sites draw from sectors."""
        self._wanted_gossip_every = resolve_method(self._options.choice, sectors).every
        if self._options.every is None and self._wanted_gossip_every > DEFAULT_GOSSIP_EVERY:
            self._notices.log_once(
                "gossip",
                f"each weight is gossiped once in {self._wanted_gossip_every} steps, which suits sites whose "
                f"data differ; if yours are alike, pass every={DEFAULT_GOSSIP_EVERY}, and on slow links also "
                'codec={"discriminator": "eden:bits=1"}',
            )

    def limit_lag(self, fitting_lag: int) -> None:
        """Keeps an automatic lag within the G-Node's memory."""
        self._fitting_lag = fitting_lag
        if self._options.choice.pipeline == "auto":
            self.lag = min(self.lag, fitting_lag)

    def restart(self) -> None:
        """Discards the compute times so far, and those of the next few rounds."""
        self._compute_times: dict[int, _ComputeTimes] = {}  # by lag
        self._window_rounds = _FIRST_WINDOW_ROUNDS
        self._start_window(self._num_rounds + _FIRST_ROUNDS)

    def _start_window(self, first_round: int) -> None:
        self._first_round = first_round
        self._windows: dict[int, _SiteWindow] = defaultdict(_SiteWindow)
        self._g_node_s: list[float] = []

    def tune(self, site: int) -> Tuning:
        """Returns the settings for the next reply to ``site``, and applies them to the link there."""
        level = self._site_levels[site]
        self._links.assign_codecs(site, self._levels[level])
        return Tuning(self.lag, self.gossip_every, level)

    def record_samples(self, results: Mapping[int, CallResult | None]) -> None:
        for site, result in results.items():
            if result is not None and site in self._sites:
                _count(self._windows[site].numels_down, result.output, "sample")

    def record_round(self, reports: Mapping[int, StepReport], g_node_s: float) -> None:
        if reports.keys() != self._sites:
            self._sites = set(reports)
            self.restart()
        self._num_rounds += 1
        if self._num_rounds <= self._first_round:
            self._start_window(self._first_round)
            return
        self._g_node_s.append(g_node_s)
        for site, report in reports.items():
            window = self._windows[site]
            window.busy_s.append(report.busy_us / 1e6)
            window.waits_ms.append(report.wait_ms)
            window.nbytes_up.append(self._links.tallies[site].received_nbytes)
            window.nbytes_down.append(self._links.tallies[site].sent_nbytes)
            window.clock_offset_s = report.clock_offset_s
            _count(window.numels_up, [call.inputs for call in report.calls.values()], "input")
            feedback = [update.feedback for update in report.updates if isinstance(update, Gradients)]
            _count(window.numels_up, feedback, "feedback")
        if self._num_rounds == self._first_round + self._window_rounds:
            self._choose()
            self._window_rounds = _WINDOW_ROUNDS
            self._start_window(self._num_rounds)

    def _choose(self) -> None:
        self._update_compute_times()
        circuits = self._predict_circuits()
        is_automatic = self._options.choice.pipeline == "auto"
        if is_automatic:
            is_on_trial = self._update_bucket_trial(circuits[0])
            self.lag = 0 if is_on_trial else self._choose_fitting_lag(circuits)
        step_s = circuits[self.lag].predict_step_s(self.lag)
        for site in self._windows:
            if self._links.rates.estimate_to(site) is not None:
                self._site_levels[site] = self._choose_level(site, step_s)
        if is_automatic and self._options.every is None:
            round_s = max(map(self._time_gossip, self._windows))
            times_s = [round_s / every for every in GOSSIP_INTERVALS]
            index = self._gossip_choice.choose(times_s, _GOSSIP_SHARE * step_s, self._num_rounds)
            self._affordable_gossip_every = GOSSIP_INTERVALS[index]

    def _choose_fitting_lag(self, circuits: Sequence[Circuit]) -> int:
        lag = choose_lag(circuits, self.lag)
        if lag > self._fitting_lag:
            self._notices.log_once(
                "memory",
                f"a lag of {lag} would be faster, but the memory of rank 0 allows only {self._fitting_lag}; "
                "pass recompute=True to attach, or use smaller batches",
            )
        return min(lag, self._fitting_lag)

    def _update_bucket_trial(self, circuit: Circuit) -> bool:
        """Begins or continues a trial of lag 0 for the slowest link, and returns whether one is running."""
        site = max(self._windows, key=self._time_busier_direction)
        window = self._windows[site]
        step_s = fmean(window.busy_s) + _find_mean_increase(window.waits_ms) / 1e3
        is_link_slow = self._time_busier_direction(site) > _SLOW_LINK_SHARE * circuit.total_s
        unloaded_s = circuit.total_s - sum(self._time_messages(site))  # a step at lag 0 on a fast link
        is_step_slow = _SLOW_LINK_SHARE * step_s > unloaded_s  # or else no recovery would end the trial
        if self.lag == 1 and is_link_slow and is_step_slow and self._fits_bucket(site):
            self._bucket_trial.propose(step_s, self._num_rounds)
        else:
            self._bucket_trial.withdraw()
        return self._bucket_trial.continues(step_s, self._num_rounds)

    def _time_busier_direction(self, site: int) -> float:
        return max(self._time_messages(site))

    def _fits_bucket(self, site: int) -> bool:
        return _find_mean_increase(self._windows[site].nbytes_down) < BUCKET_NBYTES

    def _choose_level(self, site: int, step_s: float) -> int:
        loads_s = [sum(self._time_bytes(site, level)) / share for level, share in enumerate(_LEVEL_SHARES)]
        packets_s = sum(self._time_bytes(site, self._site_levels[site]))
        if packets_s > 0:  # images may take far fewer bytes than their packets
            loads_s[STANDARD_LEVEL] *= sum(self._time_messages(site)) / packets_s
        if self._count_bytes(self._windows[site].numels_down, STANDARD_LEVEL) < BUCKET_NBYTES:
            loads_s[0] = math.inf
        return self._level_choices[site].choose(loads_s, step_s, self._num_rounds)

    def _update_compute_times(self) -> None:
        first_round = self._num_rounds - _MEMORY_ROUNDS
        self._compute_times = {
            lag: times for lag, times in self._compute_times.items() if times.last_round > first_round
        }
        g_node_s = _average_without_pauses(self._g_node_s)
        sites_s = {site: _average_without_pauses(window.busy_s) for site, window in self._windows.items()}
        if earlier := self._compute_times.get(self.lag):
            g_node_s = (g_node_s + earlier.g_node_s) / 2
            sites_s = {site: (site_s + earlier.sites_s[site]) / 2 for site, site_s in sites_s.items()}
        self._compute_times[self.lag] = _ComputeTimes(g_node_s, sites_s, self._num_rounds)

    def _predict_circuits(self) -> list[Circuit]:
        """Returns the times of the slowest sites for each lag, from the nearest lag that has been tried."""
        links = {site: self._time_link(site) for site in self._windows if site != MAIN_RANK}
        circuits = []
        for lag in range(get_max_lag(self._options) + 1):
            _, nearest_lag = min((abs(tried_lag - lag), tried_lag) for tried_lag in self._compute_times)
            times = self._compute_times[nearest_lag]
            stage_s = max(
                times.g_node_s, *times.sites_s.values(), *(link.slowest_stage_s for link in links.values())
            )
            totals_s = [times.g_node_s + times.sites_s[site] + link.total_s for site, link in links.items()]
            circuits.append(Circuit(max([stage_s, *totals_s]), stage_s))
        return circuits

    def _time_link(self, site: int) -> Circuit:
        """Returns the circuit of ``site`` without its compute times."""
        up_s, down_s = self._time_messages(site)
        gossip_s = self._time_gossip(site) / self.gossip_every
        return Circuit(up_s + down_s + self._estimate_round_trip_s(site), max(up_s, down_s) + gossip_s)

    def _estimate_round_trip_s(self, site: int) -> float:
        """The probes also see proxies and tunnels, but do not time links that carry only tiny messages."""
        offset_here_s = self._links.get_clock_offset_s(site)
        offset_there_s = self._windows[site].clock_offset_s
        if offset_here_s is not None and offset_there_s is not None and math.isfinite(offset_there_s):
            self._round_trips_s[site].append(max(0.0, offset_here_s + offset_there_s))
            return min(self._round_trips_s[site])
        path = estimate_path(group=None)
        return 0.0 if path is None else path.round_trip_s

    def _time_messages(self, site: int) -> tuple[float, float]:
        """Returns the seconds that the messages of a step have taken from ``site`` and to it."""
        window = self._windows[site]
        up_s = _predict_s(self._links.rates.estimate_from(site), _find_mean_increase(window.nbytes_up))
        down_s = _predict_s(self._links.rates.estimate_to(site), _find_mean_increase(window.nbytes_down))
        return up_s, down_s

    def _time_bytes(self, site: int, level: int) -> tuple[float, float]:
        """Returns the seconds that the tensors of a step would take as the packets of ``level``."""
        window = self._windows[site]
        up_s = _predict_s(self._links.rates.estimate_from(site), self._count_bytes(window.numels_up, level))
        down_s = _predict_s(self._links.rates.estimate_to(site), self._count_bytes(window.numels_down, level))
        return up_s, down_s

    def _count_bytes(self, numels: Mapping[str, int], level: int) -> int:
        codecs = self._levels[level]
        return sum(codecs[kind].packet_nbytes(numel // self._window_rounds) for kind, numel in numels.items())

    def _time_gossip(self, site: int) -> float:
        """Returns the seconds in which ``site`` sends all slices, if its own uplink is what limits it."""
        num_neighbours = min(_RING_NEIGHBOURS, len(self._windows) - 1)
        return _predict_s(self._links.rates.estimate_from(site), num_neighbours * self._gossip_nbytes)


def _average_without_pauses(times_s: Sequence[float]) -> float:
    limit_s = _PAUSE_FACTOR * sorted(times_s)[-1 - _PAUSE_ROUNDS]
    return fmean(min(time_s, limit_s) for time_s in times_s)


def _find_mean_increase(totals: Sequence[int]) -> float:
    return (totals[-1] - totals[0]) / (len(totals) - 1)


def _count(numels: Counter[str], tree: object, kind: str) -> None:
    for tensor in trees.list_tensors(tree):
        numels[refine_kind(tensor, kind)] += tensor.numel()


def _predict_s(link: LinkEstimate | None, nbytes: float) -> float:
    """A pipeline sends all the time, so only the sustained rate counts."""
    return 0.0 if link is None else 8 * nbytes / (1e6 * link.rate_mbps)
