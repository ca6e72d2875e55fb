"""`LinkRates`: what a node knows about the speed of its links, in both directions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from dance.bandwidth import LinkEstimate
from dance.distributed.exchange import Meters
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.coding.tally import Load
from dance.gan.attached.links.controller import Direction
from dance.gan.attached.links.link_report import LinkReport

_HUB_LOAD = 2.0  # all sites together may fill the hub's link for so many times as long as each fills its own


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
    """Only the receiver can measure a link, so it reports to the sender."""

    def __init__(self, node: int) -> None:
        self.meters = Meters()
        self.reports: dict[int, LinkReport] = {}
        """On the outgoing links, by their receivers."""
        self._node = node
        self._reported_counts: dict[int, int] = {}  # of each meter's observations, at its last report
        self._incoming_mbps: dict[int, float] = {}
        self._outgoing_mbps: dict[int, float] = {}

    def restart(self, peers: Iterable[int]) -> None:
        """Continues in a new group, in which lost sites take no share of the hub's link."""
        self._reported_counts.clear()
        self._incoming_mbps.clear()
        self._outgoing_mbps = {peer: self._outgoing_mbps[peer] for peer in self._outgoing_mbps.keys() & peers}

    def estimate_to(self, peer: int) -> LinkEstimate | None:
        return self.reports[peer].estimate if peer in self.reports else None

    def estimate_from(self, peer: int) -> LinkEstimate | None:
        meter = self.meters.get((peer, self._node))
        return None if meter is None or meter.is_provisional else meter.estimate()

    def find_fair_mbps(self, peer: int, is_incoming: bool) -> float:
        """Returns the rate of one direction that leaves the other sites their share; 0 until it is known."""
        rates_mbps = self._incoming_mbps if is_incoming else self._outgoing_mbps
        if peer not in rates_mbps:
            return 0.0
        if self._node != MAIN_RANK:
            return rates_mbps[peer]
        return min(rates_mbps[peer], divide_hub_link(rates_mbps.values()))

    def describe(self, peer: int, load: Load, *, is_incoming: bool) -> Direction:
        """A pipeline sends all the time, so only the sustained rate counts."""
        estimate = self.estimate_from(peer) if is_incoming else self.estimate_to(peer)
        return Direction(
            estimate.rate_mbps if estimate else 0.0, self.find_fair_mbps(peer, is_incoming), load
        )

    def make_report(self, peer: int, speedup: float) -> list[float] | None:
        """Returns a `LinkReport` on the link from ``peer`` as numbers, if its meter has news."""
        meter = self.meters.get((peer, self._node))
        if meter is None or meter.is_provisional or meter.num_observations == self._reported_counts.get(peer):
            return None
        self._reported_counts[peer] = meter.num_observations
        estimate = meter.estimate()
        if estimate is None:
            return None
        report = LinkReport(estimate, meter.is_lower_bound, speedup)
        if self._node == MAIN_RANK:
            self._incoming_mbps[peer] = report.assume().rate_mbps
            share = divide_hub_link(self._incoming_mbps.values()) / self._incoming_mbps[peer]
            report = replace(report, share=min(share, 1.0))
        return report.to_numbers()

    def read_report(self, peer: int, numbers: Sequence[float]) -> None:
        """Keeps the report on the link to ``peer``, if it is plausible."""
        report = LinkReport.from_numbers(numbers)
        if report.is_plausible:
            self.reports[peer] = report
            self._outgoing_mbps[peer] = report.share * report.assume().rate_mbps
