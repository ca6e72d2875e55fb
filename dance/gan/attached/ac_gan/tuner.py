"""`Tuner` turns the sites' reports and the links' meters into windows for a `Controller`, and obeys that."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import NamedTuple

from dance.distributed.groups.connections import estimate_path
from dance.gan.attached.ac_gan.flights import counts_as_slow
from dance.gan.attached.ac_gan.protocol import StepReport, Tuning
from dance.gan.attached.base.codecs import GOSSIP_CODEC, count_bits
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import DEFAULT_GOSSIP_EVERY, RARE_GOSSIP_EVERY, resolve_method
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.controller import WINDOW_STEPS, Controller, Limits, Window
from dance.gan.attached.links.peer_links import Links
from dance.gan.noise.sectors import Sectors

_GOSSIP_INTERVALS = (DEFAULT_GOSSIP_EVERY, 40, 80, RARE_GOSSIP_EVERY)


class _Step(NamedTuple):
    site_s: float
    g_node_s: float
    total_wait_s: float


class Tuner:
    def __init__(self, setup: RankSetup, links: Links) -> None:
        self._options = setup.options
        self._links = links
        self._is_automatic = setup.options.pipeline == "auto"
        self._gossip_codec = setup.options.codecs.fixed_codecs.get("discriminator", GOSSIP_CODEC)
        self._discriminators = setup.discriminators
        self._ring_size = 1
        self._first_lag = setup.options.first_lag
        self._least_every = setup.options.method.every
        self._averages = False
        self._fitting_lag = setup.options.max_lag
        self._controllers: dict[int, Controller] = {}
        self._steps: dict[int, list[_Step]] = defaultdict(list)  # the first only marks a window's beginning
        self._sites: Collection[int] = ()

    def _find_controller(self, site: int) -> Controller:
        key = site if self._options.extra_steps else MAIN_RANK
        if key not in self._controllers:
            self._controllers[key] = Controller(
                self._first_lag, self._least_every, fills=self._options.fill_links
            )
        return self._controllers[key]

    @property
    def lag(self) -> int:
        return max((self._find_controller(site).lag for site in self._sites), default=self._first_lag)

    @property
    def gossip_every(self) -> int:
        return max([self._least_every, *(self._find_controller(site).gossip_every for site in self._sites)])

    def estimate_step_s(self, site: int) -> float:
        """A site that is not measured yet counts with its last batch, and at first with a second."""
        steps = self._steps[site]
        return self._find_controller(site).step_s or (steps[-1].site_s + steps[-1].g_node_s if steps else 1.0)

    def is_slow(self, site: int) -> bool:
        return site != MAIN_RANK and counts_as_slow(self.estimate_step_s(site), self._estimate_round_s())

    def _estimate_round_s(self) -> float:
        return min(map(self.estimate_step_s, self._sites), default=math.inf)

    def follow_sites(self, training_sites: Collection[int], ring_size: int) -> None:
        self._sites = training_sites or self._sites
        self._ring_size = max(ring_size, 1)

    def follow_noise(self, sectors: Sectors) -> None:
        """Adopts the method's way of sharing, which depends on whether the sites draw from sectors."""
        method = resolve_method(self._options, sectors)
        self._least_every = method.every
        self._averages = method.sharing == "mean"

    def follow_loops(self, *, is_direct: bool) -> None:
        """Sites that order no samples take no lag, and only their codecs follow the links."""
        self._first_lag = 0 if is_direct else self._options.first_lag
        self._is_automatic = self._options.pipeline == "auto" and not is_direct
        for controller in () if self._is_automatic else self._controllers.values():
            controller.lag = self._first_lag

    def limit_lag(self, fitting_lag: int) -> None:
        """Keeps an automatic lag within the G-Node's memory."""
        self._fitting_lag = fitting_lag
        for controller in self._controllers.values() if self._is_automatic else ():
            controller.lag = min(controller.lag, fitting_lag)

    def restart(self) -> None:
        self._steps.clear()

    def tune(self, site: int) -> Tuning:
        """Returns the settings for the next reply to ``site``, and applies them to the link there."""
        controller = self._find_controller(site)
        link = controller.links[site]
        self._links.budgets_s[site] = link.samples.value_s
        every = max(controller.gossip_every, self._least_every)
        return Tuning(controller.lag, every, link.feedback.value_s, self._averages)

    def record_round(self, reports: Mapping[int, StepReport], g_node_s: float) -> None:
        groups: dict[Controller, list[int]] = defaultdict(list)
        for site, report in reports.items():
            if not self._steps[site]:
                self._links.tallies[site].restart_loads()
            # The time of a site at rank 0 includes the G-Node's.
            step = _Step(report.busy_us / 1e6, 0.0 if site == MAIN_RANK else g_node_s, report.wait_ms / 1e3)
            self._steps[site].append(step)
            groups[self._find_controller(site)].append(site)
        for controller, sites in groups.items():
            if all(len(self._steps[site]) > WINDOW_STEPS for site in sites):
                gossip_nbytes = self._count_gossip_nbytes()
                windows = {site: self._take_window(site, reports[site], gossip_nbytes) for site in sites}
                controller.update(windows, self._find_limits(sites[0]))

    def _count_gossip_nbytes(self) -> float:
        graph = self._options.graphs.make(range(self._ring_size), "ring")
        num_neighbours = max(len(graph.neighbors(position)) for position in range(graph.num_nodes))
        numel = sum(weight.numel() for weight in self._discriminators.list_unfrozen_parameters())
        return num_neighbours * numel * count_bits(self._gossip_codec) / 8

    def _find_limits(self, site: int) -> Limits:
        intervals = _GOSSIP_INTERVALS if self._is_automatic and self._options.every is None else (1,)
        return Limits(
            max_lag=self._options.max_lag if self._is_automatic else None,
            fitting_lag=self._fitting_lag,
            gossip_intervals=[max(every, self._least_every) for every in intervals],
            queue_s=self._estimate_round_s() / 2 if self._options.extra_steps and self.is_slow(site) else 0.0,
        )

    def _take_window(self, site: int, report: StepReport, gossip_nbytes: float) -> Window:
        first, *steps = self._steps[site]
        self._steps[site] = steps[-1:]
        tally = self._links.tallies[site]
        window = Window(
            site_s=[step.site_s for step in steps],
            g_node_s=[step.g_node_s for step in steps],
            steps_s=[
                new.site_s + new.total_wait_s - old.total_wait_s for old, new in pairwise([first, *steps])
            ],
            round_trip_s=0.0 if site == MAIN_RANK else self._estimate_round_trip_s(site, report),
            gossip_nbytes=gossip_nbytes,
            down=self._links.rates.describe(site, tally.sent.divide(len(steps)), is_incoming=False),
            up=self._links.rates.describe(site, tally.received.divide(len(steps)), is_incoming=True),
        )
        tally.restart_loads()
        return window

    def _estimate_round_trip_s(self, site: int, report: StepReport) -> float:
        """The probes also see proxies and tunnels, but do not time links that carry only tiny messages."""
        offset_s = self._links.get_clock_offset_s(site)
        site_offset_s = report.clock_offset_s
        if offset_s is not None and site_offset_s is not None and math.isfinite(site_offset_s):
            return max(0.0, offset_s + site_offset_s)
        path = estimate_path(group=None)
        return 0.0 if path is None else path.round_trip_s
