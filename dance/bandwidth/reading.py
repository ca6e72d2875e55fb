"""`Reading`: what the meters of a rank say about the traffic of a collective."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dance.bandwidth.meter import LinkMeter
from dance.bandwidth.units import seconds_per_byte


@dataclass(frozen=True, kw_only=True)
class Reading:
    """The link of a rank that receives from several senders at once, and waits for the slowest.

    Attributes:
        rate_mbps: Of all senders together.
        latency_s: The time of a delivery without bytes; between distant ranks at least the round trip.
        deviation: Of one delivery's time, relative to the prediction.
        is_lower_bound: Whether the link may be much faster.
        is_in_doubt: Whether the latest deliveries were much faster, which the meter does not believe yet.
        num_changes: Grows whenever a meter detects a change.
    """

    rate_mbps: float
    latency_s: float
    deviation: float = 0.0
    is_lower_bound: bool = False
    is_in_doubt: bool = False
    num_changes: int = 0

    def predict_s(self, num_bytes: float) -> float:
        """Returns the time in which ``num_bytes`` arrive from all senders together."""
        return self.latency_s + self.predict_transfer_s(num_bytes)

    def predict_transfer_s(self, num_bytes: float) -> float:
        """Returns the time of ``num_bytes`` without the latency, which no codec saves."""
        return num_bytes * seconds_per_byte(self.rate_mbps)


def read_slowest(meters: Iterable[LinkMeter], num_senders: int) -> Reading | None:
    """Returns the reading of ``num_senders`` that are as slow as the slowest; None before any delivery."""
    rates_mbps = {meter: meter.rate_mbps for meter in meters}
    measured_mbps = {meter: mbps for meter, mbps in rates_mbps.items() if mbps is not None}
    if not measured_mbps:
        return None
    slowest = min(measured_mbps, key=measured_mbps.__getitem__)
    estimate = slowest.estimate()
    assert estimate is not None
    return Reading(
        rate_mbps=num_senders * estimate.rate_mbps,
        latency_s=estimate.latency_s,
        deviation=estimate.deviation,
        is_lower_bound=slowest.is_lower_bound,
        is_in_doubt=bool(slowest.state_dict()["doubtful"]["seconds"]),
        num_changes=sum(meter.num_changes for meter in measured_mbps),
    )
