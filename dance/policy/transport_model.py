"""`TransportModel`: what the ranks of a group have agreed about one way to move bytes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TypedDict

from dance.bandwidth import LinkEstimate, LinkMeter
from dance.bandwidth.reading import Reading

# Sizes of the synthetic measurements in `assume`. The largest come first: after small ones, whose time is
# mostly latency, the meter would hold them back as too fast.
_ASSUMED_NBYTES = (1 << 26, 1 << 22, 1 << 18, 1 << 10)


class TransportSnapshot(TypedDict):
    """The attributes of a `TransportModel`."""

    meter: Mapping[str, object]
    cold: bool
    at: int
    num_bytes: int
    coding_s: float
    read_changes: int
    is_read: bool
    deviation: float
    other: tuple[float, int] | None


class TransportModel:
    """Compressed messages or torch's own collectives: the time of a phase, and its latest measurement."""

    # Class attributes, because a pickle may lack them.
    read_changes = 0  # changes of the link that readings have shown
    is_read = False  # whether the meter follows readings, and not the timings of whole calls
    deviation = 0.0  # of the latest reading

    def __init__(self) -> None:
        self.meter = LinkMeter()
        self.cold = False  # whether the meter has only the first call
        self.at = 0  # the model's time of the latest measurement
        self.num_bytes = 0  # of the latest measurement
        self.coding_s = 0.0  # per phase, in the latest measurement
        # The other transport's prediction for these bytes at that time, and the changes it had seen.
        self.other: tuple[float, int] | None = None

    @property
    def is_measured(self) -> bool:
        return self.meter.num_observations > 0

    @property
    def num_changes(self) -> int:
        return self.meter.num_changes + self.read_changes

    def estimate(self) -> LinkEstimate | None:
        estimate = self.meter.estimate()
        if estimate is None:
            return None
        return replace(estimate, deviation=max(estimate.deviation, self.deviation))

    def predict_s(self, num_bytes: int) -> float | None:
        return self.meter.predict_s(num_bytes)

    def assume(self, reading: Reading) -> None:
        """Replaces all measurements by those of a link that is as ``reading`` says."""
        self.is_read = True
        self.deviation = reading.deviation
        self.meter = LinkMeter()
        for num_bytes in _ASSUMED_NBYTES:
            self.meter.observe(num_bytes, reading.predict_s(num_bytes))

    def state_dict(self) -> TransportSnapshot:
        return TransportSnapshot(
            meter=self.meter.state_dict(),
            cold=self.cold,
            at=self.at,
            num_bytes=self.num_bytes,
            coding_s=self.coding_s,
            read_changes=self.read_changes,
            is_read=self.is_read,
            deviation=self.deviation,
            other=self.other,
        )

    def load_state_dict(self, state: TransportSnapshot) -> None:
        self.meter.load_state_dict(state["meter"])
        self.cold = state["cold"]
        self.at = state["at"]
        self.num_bytes = state["num_bytes"]
        self.coding_s = state["coding_s"]
        self.read_changes = state["read_changes"]
        self.is_read = state["is_read"]
        self.deviation = state["deviation"]
        self.other = None
        if state["other"] is not None:
            baseline_s, baseline_changes = state["other"]  # JSON has made it a list
            self.other = (baseline_s, baseline_changes)
