"""`LinkRates`: what a node knows about the speed of its links, in both directions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from dance.bandwidth import LinkEstimate
from dance.distributed.exchange import Meters
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.coding.budget import divide_hub_link
from dance.gan.attached.links.link_report import LinkReport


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

    def find_fair_mbps(self, peer: int) -> float:
        """Returns the rate towards ``peer`` that leaves the other sites their share; 0 until it is known."""
        if peer not in self._outgoing_mbps:
            return 0.0
        if self._node != MAIN_RANK:
            return self._outgoing_mbps[peer]
        return min(self._outgoing_mbps[peer], divide_hub_link(self._outgoing_mbps.values()))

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
