"""`LinkRates`: what a node knows about the speed of its links, in both directions."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, fields

from dance.bandwidth import LinkEstimate
from dance.distributed.exchange import Meters
from dance.gan.attached.coding.tally import Load
from dance.gan.attached.links.controller import Direction

_HUB_LOAD = 2.0  # all sites together may fill the hub's link for so many times as long as each fills its own


@dataclass(frozen=True)
class LinkReport:
    """The receiver's ``estimate``. If that is a lower bound, the link may be ``speedup`` times as fast."""

    estimate: LinkEstimate
    is_lower_bound: bool
    speedup: float

    @property
    def is_plausible(self) -> bool:
        has_rates = min(self.estimate.rate_mbps, self.estimate.peak_mbps) > 0
        return has_rates and math.isfinite(self.estimate.predict_s(1)) and 1 <= self.speedup < math.inf

    @property
    def assumed_mbps(self) -> float:
        """The rate with which to reckon.

        On a lower bound that is the faster link, so the sender probes upwards: its larger messages either
        take no longer, or show the true rate. A wrong guess costs about as much as the scheduler's delays.
        """
        return self.estimate.rate_mbps * (self.speedup if self.is_lower_bound else 1.0)

    def to_numbers(self) -> list[float]:
        """Returns numbers of three digits, which are short in JSON."""
        values = [*vars(self.estimate).values(), self.speedup]
        return [*(float(f"{value:.3g}") for value in values), int(self.is_lower_bound)]

    @staticmethod
    def from_numbers(numbers: Sequence[float]) -> LinkReport:
        """Raises ValueError or TypeError unless ``numbers`` have the form of `to_numbers`."""
        *values, speedup, is_lower_bound = map(float, numbers)
        names = [field.name for field in fields(LinkEstimate)]
        estimate = LinkEstimate(**dict(zip(names, values, strict=True)))
        return LinkReport(estimate, bool(is_lower_bound), speedup)


def divide_hub_link(rates_mbps: Collection[float]) -> float:
    """Returns the rate with which each site may reckon, given the estimates of all in one direction.

    The hub's link is only known to be as fast as the fastest of them. Slow sites leave their rest to the
    others.
    """
    free_mbps = _HUB_LOAD * max(rates_mbps)
    for num_slower, rate_mbps in enumerate(sorted(rates_mbps)):
        fair_mbps = free_mbps / (len(rates_mbps) - num_slower)
        if rate_mbps > fair_mbps:
            return fair_mbps
        free_mbps -= rate_mbps
    return max(rates_mbps)


class LinkRates:
    """Only the receiver can measure a link, so it reports to the sender. The reports are kept by peer."""

    def __init__(self, node: int) -> None:
        self.meters = Meters()
        self.outgoing: dict[int, LinkReport] = {}
        self._incoming: dict[int, LinkReport] = {}
        self._node = node
        self._reported_counts: dict[int, int] = {}  # of each meter's observations, at its last report

    def restart(self, peers: Collection[int]) -> None:
        """Continues in a new group, in which lost sites take no share of the hub's link."""
        self._reported_counts.clear()
        self._incoming.clear()
        self.outgoing = {peer: report for peer, report in self.outgoing.items() if peer in peers}

    def describe(self, site: int, load: Load, *, is_incoming: bool) -> Direction:
        """Is for the hub. A pipeline sends all the time, so only the sustained rate counts."""
        reports = self._incoming if is_incoming else self.outgoing
        if site not in reports:
            return Direction(0.0, 0.0, load)
        fair_mbps = divide_hub_link([report.assumed_mbps for report in reports.values()])
        return Direction(reports[site].estimate.rate_mbps, min(reports[site].assumed_mbps, fair_mbps), load)

    def make_report(self, peer: int, speedup: float) -> list[float] | None:
        """Returns a `LinkReport` on the link from ``peer`` as numbers, if its meter has news."""
        meter = self.meters.get((peer, self._node))
        if meter is None or meter.is_provisional or meter.num_observations == self._reported_counts.get(peer):
            return None
        self._reported_counts[peer] = meter.num_observations
        estimate = meter.estimate()
        if estimate is None:
            return None
        self._incoming[peer] = LinkReport(estimate, meter.is_lower_bound, speedup)
        return self._incoming[peer].to_numbers()

    def read_report(self, peer: int, numbers: Sequence[float]) -> None:
        """Keeps the report on the link to ``peer``, if it is plausible."""
        report = LinkReport.from_numbers(numbers)
        if report.is_plausible:
            self.outgoing[peer] = report
