"""`LinkReport`: what the receiver of a link tells the sender, who chooses the codecs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace

from dance.bandwidth import LinkEstimate


@dataclass(frozen=True)
class LinkReport:
    """The receiver's ``estimate``. If that is a lower bound, the link may be ``speedup`` times as fast."""

    estimate: LinkEstimate
    is_lower_bound: bool
    speedup: float
    share: float = 1.0  # of that rate, which the hub's other sites leave to this sender

    @property
    def is_plausible(self) -> bool:
        has_rates = min(self.estimate.rate_mbps, self.estimate.peak_mbps) > 0 and 0 < self.share <= 1
        return has_rates and math.isfinite(self.estimate.predict_s(1)) and 1 <= self.speedup < math.inf

    def assume(self) -> LinkEstimate:
        """Returns the link for which to choose codecs.

        On a lower bound that is the faster link, so the sender probes upwards: its larger messages either
        take no longer, or show the true rate. A wrong guess costs about as much as the scheduler's delays.
        """
        if not self.is_lower_bound:
            return self.estimate
        return replace(
            self.estimate,
            rate_mbps=self.speedup * self.estimate.rate_mbps,
            rate_deviation_mbps=self.speedup * self.estimate.rate_deviation_mbps,
            peak_mbps=self.speedup * self.estimate.peak_mbps,
            latency_s=self.estimate.latency_s / self.speedup,
            center_deviation_s=self.estimate.center_deviation_s / self.speedup,
        )

    def to_numbers(self) -> list[float]:
        """Returns numbers of three digits, which are short in JSON."""
        values = [*vars(self.estimate).values(), self.speedup, self.share]
        return [*(float(f"{value:.3g}") for value in values), int(self.is_lower_bound)]

    @staticmethod
    def from_numbers(numbers: Sequence[float]) -> LinkReport:
        """Raises ValueError or TypeError unless ``numbers`` have the form of `to_numbers`."""
        *values, speedup, share, is_lower_bound = map(float, numbers)
        names = [field.name for field in fields(LinkEstimate)]
        estimate = LinkEstimate(**dict(zip(names, values, strict=True)))
        return LinkReport(estimate, bool(is_lower_bound), speedup, share)
