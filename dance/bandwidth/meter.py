"""`LinkMeter`, which estimates the rate and latency of a link from deliveries, and its estimates.

The arithmetic is in the core: csrc/bandwidth/.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple, Protocol

from dance.bandwidth.migration import convert_attributes
from dance.bandwidth.units import format_mbps, mbps_of, seconds_per_byte
from dance.base.moved import offer_moved_classes
from dance.base.tcp.meter import PathEstimate
from dance.base.write_text import format_seconds
from dance.codecs._native import Meter

_WINDOW = 24  # deliveries in a fit: more would add little accuracy, and follow drift more slowly
_RATE_TOLERANCE = 0.15  # relative difference between a timed rate and the kernel's


class _Fit(NamedTuple):
    """A `Line` of csrc/bandwidth/line.h, followed by its `Uncertainty`."""

    intercept_s: float
    slope_s: float
    least_s: float
    deviation: float
    slope_deviation_s: float
    center_deviation_s: float
    center_bytes: float


class LinkInfo(Protocol):
    """Measurements of a link: a `LinkMeter` at its receiving end, or the `LinkEstimate` that it reported."""

    def estimate(self) -> LinkEstimate | None: ...

    def predict_s(self, num_bytes: int) -> float | None: ...


@dataclass(frozen=True, kw_only=True)
class LinkEstimate:
    """Estimated rate and latency of a link, with their uncertainty.

    A delivery takes ``latency_s`` and the time of its bytes at ``rate_mbps``, except for ``burst_bytes``,
    which a token bucket sends at once. It takes at least the time of its bytes at ``peak_mbps``.
    """

    rate_mbps: float
    """10^6 bits per second."""
    latency_s: float
    """Time of a delivery of 0 bytes; 0 if it cannot be separated from the rate."""
    rate_deviation_mbps: float = 0.0
    """Standard deviation of ``rate_mbps``."""
    deviation: float = 0.0
    """Standard deviation of one delivery's seconds, relative to the predicted ones."""
    burst_bytes: float = 0.0
    peak_mbps: float = math.inf
    """Rate of the fastest delivery."""
    center_bytes: float = 0.0
    """Size at which the prediction is most certain."""
    center_deviation_s: float = 0.0
    """Standard deviation of the prediction at that size, without the noise of deliveries."""

    def estimate(self) -> LinkEstimate:
        """Returns itself, so that an estimate can be used in place of its meter."""
        return self

    def predict_s(self, num_bytes: int) -> float:
        """Returns the predicted seconds of a delivery of ``num_bytes``."""
        line_s = self.latency_s + (num_bytes - self.burst_bytes) * seconds_per_byte(self.rate_mbps)
        return max(line_s, num_bytes * seconds_per_byte(self.peak_mbps))

    def predict_deviation_s(self, num_bytes: int) -> float:
        """Returns the standard deviation of one delivery of ``num_bytes`` from `predict_s`, in seconds.

        It includes the noise of deliveries and the uncertainty of the prediction.
        """
        slope_deviation = seconds_per_byte(self.rate_mbps) * self.rate_deviation_mbps / self.rate_mbps
        return math.hypot(
            self.deviation * self.predict_s(num_bytes),
            self.center_deviation_s,
            (num_bytes - self.center_bytes) * slope_deviation,
        )


@dataclass(frozen=True, kw_only=True)
class TcpEstimate(LinkEstimate):
    """The estimate of a link between machines, with what the kernel has measured of its connections."""

    round_trip_s: float
    """To the farthest rank, without the time in queues."""
    packet_loss: float
    """The share of the sent packets that were lost."""
    is_lower_bound: bool
    """Whether the link may be faster than ``rate_mbps``."""


def add_path(estimate: LinkEstimate, path: PathEstimate) -> TcpEstimate:
    """Returns ``estimate`` together with the kernel's measurements.

    The rate is a lower bound unless the kernel has found the link full at about that rate.
    """
    kernel_mbps = 0.0 if path.rate_mbps is None else path.rate_mbps
    rates_agree = math.isclose(estimate.rate_mbps, kernel_mbps, rel_tol=_RATE_TOLERANCE)
    return TcpEstimate(
        **asdict(estimate),
        round_trip_s=path.round_trip_s,
        packet_loss=path.packet_loss,
        is_lower_bound=path.is_lower_bound or not rates_agree,
    )


class LinkMeter:
    """Estimates the rate and latency of one link from its deliveries.

    It fits a robust line through the deliveries since the link last changed, so a few stalls have no effect,
    and corrects for drift. If all have the same size, all time is attributed to the rate. A tenfold change is
    detected within two or three deliveries, and small or noisy ones later. A rise that saves less than 50 ms
    per delivery takes six in a row, because a busy receiver can time a delivery that much too short.

    Between machines, the meters of `dance.distributed.links` also know the kernel's measurements. Their
    `estimate` is a `TcpEstimate`, and between distant ranks their latency is at least the round trip.

    The fit uses weighted medians (Theil-Sen). It allows for a token bucket, and takes the lowest plausible
    rate if noise hides the slope. Drift is followed by exponential smoothing, if that predicts the recent
    deliveries better. Changes are found as Oboe finds those of video streams (Akhtar et al. 2018).

    Messages of a few milliseconds can make a shaped link seem a third faster than it is. Between distant
    ranks, a message of gossip or `dance train` above 4 MiB can wait for one round trip, which lowers the
    estimate.

    Args:
        window: Number of recent deliveries to fit; at least 2.
        backlog: If positive, deliveries are processed only when an estimate is needed, and only this many of
            the latest. Most links of a large simulation never need an estimate.

    Raises:
        ValueError: ``window`` is below 2.

    Example:
        >>> meter = dance.bandwidth.LinkMeter()
        >>> meter.observe(num_bytes=1_250_000, seconds=1.0)
        >>> round(meter.rate_mbps)
        10
    """

    path: PathEstimate | None = None

    def __init__(self, window: int = _WINDOW, backlog: int = 0) -> None:
        if window < 2:
            raise ValueError(f"LinkMeter: expected a window of at least 2 deliveries, got {window}")
        self._window = window
        self._waiting: deque[tuple[int, float]] = deque(maxlen=backlog)
        self._core = Meter(window)

    def __repr__(self) -> str:
        return f"LinkMeter({self})"

    def __str__(self) -> str:
        if self.rate_mbps is None:
            return "nothing measured yet"
        rate = f"{'at least ' if self.is_lower_bound else ''}{format_mbps(self.rate_mbps)}"
        return f"{rate}, latency {format_seconds(self.latency_s)}; deliveries: {self.num_observations}"

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_waiting": self._waiting.copy(), "_core": self._core.state_dict()}

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        attributes = convert_attributes(attributes)
        vars(self).update(attributes)
        self._core = Meter(self._window)
        self._core.load_state_dict(attributes["_core"])

    @property
    def num_observations(self) -> int:
        """Number of deliveries that were processed."""
        num_observations, _, _ = self._process_backlog().get_counts()
        return num_observations

    @property
    def num_changes(self) -> int:
        _, num_changes, _ = self._process_backlog().get_counts()
        return num_changes

    @property
    def changed_at(self) -> int:
        """Index of the first observation since the last change."""
        _, _, changed_at = self._process_backlog().get_counts()
        return changed_at

    @property
    def is_lower_bound(self) -> bool:
        """Whether the link may be much faster than `rate_mbps`.

        That is so if the transfers take less than 10 ms, or if one of them was clearly faster than the rate.
        """
        return self._process_backlog().is_lower_bound()

    @property
    def is_provisional(self) -> bool:
        """Whether there is at most one delivery, of less than 50 ms. Policies wait for more."""
        return self._process_backlog().is_provisional()

    def observe(self, num_bytes: int, seconds: float) -> None:
        """Adds a delivery of ``num_bytes`` that took ``seconds``; deliveries of 0 bytes are ignored."""
        if num_bytes < 0 or not 0.0 <= seconds < math.inf:
            raise ValueError(f"LinkMeter: expected bytes >= 0 in seconds >= 0, got {num_bytes} in {seconds}")
        if num_bytes == 0:
            return
        if self._waiting.maxlen:
            self._waiting.append((math.ceil(num_bytes), seconds))
        else:
            self._core.observe(math.ceil(num_bytes), seconds)

    def estimate(self) -> LinkEstimate | None:
        """Returns the present estimate, or None before the first delivery."""
        fit = self._fit()
        if fit is None:
            return None
        rate_mbps = mbps_of(fit.slope_s)
        estimate = LinkEstimate(
            rate_mbps=rate_mbps,
            latency_s=max(0.0, fit.intercept_s),
            rate_deviation_mbps=rate_mbps * fit.slope_deviation_s / fit.slope_s,
            deviation=fit.deviation,
            burst_bytes=max(0.0, -fit.intercept_s / fit.slope_s),
            peak_mbps=mbps_of(fit.least_s),
            center_bytes=fit.center_bytes,
            center_deviation_s=fit.center_deviation_s,
        )
        return estimate if self.path is None else add_path(estimate, self.path)

    @property
    def rate_mbps(self) -> float | None:
        """The rate in 10^6 bits per second, or None before the first delivery."""
        fit = self._fit()
        return None if fit is None else mbps_of(fit.slope_s)

    @property
    def latency_s(self) -> float:
        """Time of a delivery of 0 bytes; 0 if it cannot be separated from the rate."""
        fit = self._fit()
        return 0.0 if fit is None else max(0.0, fit.intercept_s)

    def predict_s(self, num_bytes: int) -> float | None:
        """Returns the predicted seconds of a delivery of ``num_bytes``, or None before the first delivery."""
        fit = self._fit()
        if fit is None:
            return None
        return max(fit.intercept_s + num_bytes * fit.slope_s, num_bytes * fit.least_s)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state as numbers, lists and dictionaries."""
        return self._process_backlog().state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the state of another meter and continues exactly as it would."""
        self._waiting.clear()
        self._core.load_state_dict(state)

    def _process_backlog(self) -> Meter:
        """Passes the waiting deliveries to the core's meter, and returns that."""
        while self._waiting:
            self._core.observe(*self._waiting.popleft())
        return self._core

    def _fit(self) -> _Fit | None:
        min_intercept_s = -math.inf
        if self.path is not None and self.path.is_distant:
            min_intercept_s = self.path.round_trip_s
        values = self._process_backlog().estimate(min_intercept_s)
        return None if values is None else _Fit._make(values)


offer_moved_classes(__name__)
