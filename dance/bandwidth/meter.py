"""Meter that estimates the rate and latency of a link from deliveries, and detects changes.

A delivery is one received message: its bytes and its seconds. A line models seconds as intercept + bytes x
slope; a negative intercept is the burst of a token bucket. The `ChangeDetector` watches log(seconds /
predicted) against a reference line that is rarely replaced. A level is a stretch of deliveries without a
change. The path is the kernel's estimate of the TCP connections.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from statistics import median
from typing import Any, Protocol, TypedDict, cast

from dance.bandwidth.changes import ChangeDetector, DetectorSnapshot, drift
from dance.bandwidth.line import LinearTimeModel, estimate_uncertainty, fit
from dance.bandwidth.units import mbps_of, seconds_per_byte
from dance.base.tcp.meter import PathEstimate

_WINDOW = 24  # deliveries in a fit: more would add little accuracy, and follow drift more slowly
# The reference line is refitted every 8 deliveries, and at these counts after a change, as sizes may be new.
_REFIT_INTERVAL = 8
_REFIT_COUNTS = (2, 3, 4, 6)
_CHANGE_PENALTY = 7.0  # minus the log odds of a change, as in dance.bandwidth.changes
_OUTLIER_PENALTY = 5.0  # the same for an outlier
_TICK_S = 1e-9  # least time of a delivery
_GRAIN_S = 1e-4  # shorter differences come from the scheduler, not from the link
_RATE_TOLERANCE = 0.15  # relative difference between a timed rate and the kernel's
_MAX_BEND = 0.1  # if the new line's shape differs by this log ratio, change detection is rerun
# The noise within a level is a Student t of n = 4 degrees and scale s = 0.15.
_STUDENT_EXPONENT = 2.5  # (n + 1) / 2
_STUDENT_SPREAD = 0.09  # n s^2


class _MeterSnapshot(TypedDict):
    """The entries of `LinkMeter.state_dict`."""

    sizes: list[int]
    seconds: list[float]
    reference: dict[str, float] | None  # the fields of a `LinearTimeModel`
    latency_s: float
    detector: DetectorSnapshot
    num_observations: int
    num_changes: int
    changed_at: int


class LinkInfo(Protocol):
    """Measurements of a link: a `LinkMeter` at its receiving end, or the `LinkEstimate` that it reported."""

    def estimate(self) -> LinkEstimate | None: ...

    def predict_s(self, num_bytes: int) -> float | None: ...


Measured = LinkInfo  # the name in version 0.2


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
    and corrects for drift. If all have the same size, all time is attributed to the rate. Changes are
    detected in log(seconds / predicted): a tenfold one within two or three deliveries, small or noisy ones
    later.

    Between machines, the meters of `dance.distributed.links` also know the kernel's measurements. Their
    `estimate` is a `TcpEstimate`, and between distant ranks their latency is at least the round trip.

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

    path: PathEstimate | None = None  # a pickle may lack it

    def __init__(self, window: int = _WINDOW, backlog: int = 0) -> None:
        if window < 2:
            raise ValueError(f"LinkMeter: expected a window of at least 2 deliveries, got {window}")
        self._backlog = backlog
        self._waiting: deque[tuple[int, float]] = deque(maxlen=backlog)
        self._sizes: deque[int] = deque(maxlen=window)
        self._times: deque[float] = deque(maxlen=window)
        self._detector = ChangeDetector()
        self._reference: LinearTimeModel | None = None  # the detector's values are relative to it
        self._latency_s = 0.0  # from before the last change; `fit` takes it as its prior
        self._line: LinearTimeModel | None = None  # the fit; None: out of date
        self._now: LinearTimeModel | None = None  # the fit with the drift
        self._num_observations = 0
        self._num_changes = 0
        self._changed_at = 0

    @property
    def num_observations(self) -> int:
        """Number of deliveries that were processed."""
        self._process_backlog()
        return self._num_observations

    @property
    def num_changes(self) -> int:
        self._process_backlog()
        return self._num_changes

    @property
    def changed_at(self) -> int:
        """Index of the first observation since the last change."""
        self._process_backlog()
        return self._changed_at

    def observe(self, num_bytes: int, seconds: float) -> None:
        """Adds a delivery of ``num_bytes`` that took ``seconds``; deliveries of 0 bytes are ignored."""
        if num_bytes < 0 or not 0.0 <= seconds < math.inf:
            raise ValueError(f"LinkMeter: expected bytes >= 0 in seconds >= 0, got {num_bytes} in {seconds}")
        if num_bytes == 0:
            return
        if self._backlog:
            self._waiting.append((num_bytes, seconds))
        else:
            self._process(num_bytes, seconds)

    def _process_backlog(self) -> None:
        while self._waiting:
            self._process(*self._waiting.popleft())

    def _process(self, num_bytes: int, seconds: float) -> None:
        """Adds a delivery to the window, and drops those before it if the link has changed."""
        # A simulated link without limit takes 0 s; count it as 1 ns, so that the link has a rate.
        seconds = max(seconds, _TICK_S)
        self._sizes.append(num_bytes)
        self._times.append(seconds)
        self._invalidate_fit()
        self._num_observations += 1
        if self._reference is None:
            self._reference = self._fit_line()

        previous_length = self._detector.length
        level_length = self._detector.observe(_log_ratio(num_bytes, seconds, self._reference))
        has_changed = level_length <= previous_length
        is_refit_due = len(self._sizes) in _REFIT_COUNTS or self._num_observations % _REFIT_INTERVAL == 0
        if has_changed or is_refit_due:
            # What looks like a change may be the fault of a poor reference line.
            line = self._fit_line()
            num_after_change = level_length if has_changed else 0
            if self._differs_in_shape(line) and self._fits_better(line, num_after_change):
                level_length = self._replay(line)
                has_changed = level_length < len(self._sizes)
        if has_changed:
            self._begin_new_level(level_length)

    def estimate(self) -> LinkEstimate | None:
        """Returns the present estimate, or None before the first delivery."""
        self._process_backlog()
        if not self._sizes:
            return None
        line = self._fit_current_line()
        uncertainty = estimate_uncertainty(self._sizes, self._times, line)
        rate_mbps = mbps_of(line.slope_s)
        estimate = LinkEstimate(
            rate_mbps=rate_mbps,
            latency_s=max(0.0, line.intercept_s),
            rate_deviation_mbps=rate_mbps * uncertainty.slope_s / line.slope_s,
            deviation=uncertainty.delivery,
            burst_bytes=max(0.0, -line.intercept_s / line.slope_s),
            peak_mbps=mbps_of(line.least_s),  # from the seconds per byte of the fastest delivery
            center_bytes=uncertainty.center_bytes,
            center_deviation_s=uncertainty.center_s,
        )
        return estimate if self.path is None else add_path(estimate, self.path)

    @property
    def rate_mbps(self) -> float | None:
        """The rate in 10^6 bits per second, or None before the first delivery."""
        self._process_backlog()
        return mbps_of(self._fit_current_line().slope_s) if self._sizes else None

    @property
    def latency_s(self) -> float:
        """Time of a delivery of 0 bytes; 0 if it cannot be separated from the rate."""
        self._process_backlog()
        return max(0.0, self._fit_current_line().intercept_s) if self._sizes else 0.0

    def predict_s(self, num_bytes: int) -> float | None:
        """Returns the predicted seconds of a delivery of ``num_bytes``, or None before the first delivery."""
        self._process_backlog()
        return self._fit_current_line().seconds(num_bytes) if self._sizes else None

    def _invalidate_fit(self) -> None:
        self._line = None
        self._now = None

    def _fit_line(self) -> LinearTimeModel:
        """Returns the line through the window's deliveries, cached until they change."""
        if self._line is None:
            self._line = fit(self._sizes, self._times, self._latency_s)
        return self._line

    def _fit_current_line(self) -> LinearTimeModel:
        """Returns the fitted line, corrected for the drift of the rate within the window."""
        if self._now is None:
            line = self._fit_line()
            log_slowdown = drift(self._log_ratios(line))
            self._now = line.slow_down(math.exp(log_slowdown))
        # Between distant ranks the latency is at least the round trip.
        if self.path is not None and self.path.is_distant and self._now.intercept_s < self.path.round_trip_s:
            return replace(self._now, intercept_s=self.path.round_trip_s)
        return self._now

    def _differs_in_shape(self, line: LinearTimeModel) -> bool:
        """Returns whether ``line`` differs from the reference in how time grows with size."""
        assert self._reference is not None
        min_size = min(self._sizes)
        max_size = max(self._sizes)
        if 2.0 * line.intercept_s > line.seconds(max_size):  # latency dominates even the largest delivery
            return False  # this is more likely a change of rate together with a change of sizes
        ratio_at_max = _log_ratio(max_size, line.seconds(max_size), self._reference)
        ratio_at_min = _log_ratio(min_size, line.seconds(min_size), self._reference)
        return abs(ratio_at_max - ratio_at_min) > _MAX_BEND

    def _fits_better(self, line: LinearTimeModel, num_after_change: int) -> bool:
        """Returns whether ``line`` fits all deliveries better than the reference and its change, if any.

        Deliveries of a new size look like a change until the line includes the latency.
        """
        assert self._reference is not None
        log_ratios = self._log_ratios(self._reference)
        split = max(len(log_ratios) - num_after_change, 0)
        levels = [log_ratios[:split], log_ratios[split:]]
        reference_misfit = sum(_misfit(level) for level in levels if level)
        if num_after_change > 0:
            reference_misfit += _CHANGE_PENALTY
        return _misfit(self._log_ratios(line)) < reference_misfit

    def _log_ratios(self, line: LinearTimeModel) -> list[float]:
        return [
            _log_ratio(size, seconds, line) for size, seconds in zip(self._sizes, self._times, strict=True)
        ]

    def _replay(self, line: LinearTimeModel) -> int:
        """Reruns change detection relative to ``line``; returns the deliveries since the last change."""
        self._reference = line
        self._detector = ChangeDetector()
        for value in self._log_ratios(line):
            self._detector.observe(value)
        return self._detector.length

    def _begin_new_level(self, level_length: int) -> None:
        """Drops all but the last ``level_length`` deliveries, and keeps the latency."""
        self._num_changes += 1
        self._changed_at = self._num_observations - level_length
        sizes = list(self._sizes)
        times = list(self._times)
        if level_length >= len(sizes):
            return  # a slow change: the deliveries before it have left the window
        old_line = fit(sizes[:-level_length], times[:-level_length], self._latency_s)
        self._latency_s = max(old_line.intercept_s, 0.0)
        self._sizes = deque(sizes[-level_length:], self._sizes.maxlen)
        self._times = deque(times[-level_length:], self._times.maxlen)
        self._invalidate_fit()
        self._replay(self._fit_line())

    def state_dict(self) -> dict[str, Any]:
        """Returns the state as numbers, lists and dictionaries."""
        self._process_backlog()
        reference = self._reference
        snapshot: _MeterSnapshot = {
            "sizes": list(self._sizes),
            "seconds": list(self._times),
            "reference": None if reference is None else asdict(reference),
            "latency_s": self._latency_s,
            "detector": self._detector.state_dict(),
            "num_observations": self._num_observations,
            "num_changes": self._num_changes,
            "changed_at": self._changed_at,
        }
        return dict(snapshot)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the state of another meter and continues exactly as it would."""
        snapshot = cast(_MeterSnapshot, state)
        self._waiting.clear()
        self._sizes = deque(map(int, snapshot["sizes"]), self._sizes.maxlen)
        self._times = deque(map(float, snapshot["seconds"]), self._times.maxlen)
        self._reference = None if snapshot["reference"] is None else LinearTimeModel(**snapshot["reference"])
        self._latency_s = float(snapshot["latency_s"])
        self._detector.load_state_dict(snapshot["detector"])
        self._invalidate_fit()
        self._num_observations = int(snapshot["num_observations"])
        self._num_changes = int(snapshot["num_changes"])
        self._changed_at = int(snapshot["changed_at"])


def _log_ratio(num_bytes: int, seconds: float, line: LinearTimeModel) -> float:
    """Returns log(seconds / predicted), damped for times that say nothing about the link."""
    # The time of a delivery within the burst of a token bucket depends on the bucket, not on the rate.
    grain_s = _GRAIN_S + max(-line.intercept_s, 0.0)
    return math.log((seconds + grain_s) / (line.seconds(num_bytes) + grain_s))


def _misfit(values: list[float]) -> float:
    """Returns how badly ``values`` fit one level: minus their log likelihood, up to a constant."""
    level = median(values)
    penalties = []
    for value in values:
        penalty = _STUDENT_EXPONENT * math.log1p((value - level) ** 2 / _STUDENT_SPREAD)
        penalties.append(min(penalty, _OUTLIER_PENALTY))
    return sum(penalties)
