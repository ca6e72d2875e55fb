"""Estimates rate, round trip and packet loss from the counters of connections that share a link.

The bytes that are acknowledged within a window of one round trip give a lower bound of the rate. It is the
link's own rate only if the link was full: for several windows data waited to be sent, the rate did not grow,
and packets queued on the way. Short messages on a long link never fill it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from statistics import mean

from dance.base.tcp.connection import Counters

DISTANT_ROUND_TRIP_S = 0.005
"""The round trip from which a peer counts as distant."""

_MIN_WINDOW_S = 0.04  # the kernel counts busy time in ticks of up to 10 ms
_WINDOWS = 64  # that the rate is taken from
_FULL_WINDOWS = 4
_STEADY_FACTOR = 1.25  # rates within this factor count as equal
_PACKET_NBYTES = 1448
_LOSS_PACKETS = 20_000  # the weight of a packet falls to 1/e after so many others
MIN_LOSSES = 5  # fewer say little about their rate
_BBR_MAX_LOSS = 0.1  # share of lost packets


@dataclass(frozen=True, kw_only=True)
class PathEstimate:
    """What this machine has measured while it sent to its peers.

    Attributes:
        round_trip_s: To the farthest peer, without queues.
        rate_mbps: To all peers together; None before anything was sent.
        is_lower_bound: Whether the link may be faster, because the traffic has not filled it.
        packet_loss: The share of recent packets that were lost, in full queues too.
        is_loss_limited: Whether that loss keeps the rate down.
        uses_bbr: Whether all distant connections use BBR.
        num_packets: The number of recent packets that these figures rest on.
        num_connections: Over how many connections large messages to a peer should be spread.
    """

    round_trip_s: float
    rate_mbps: float | None = None
    is_lower_bound: bool = True
    packet_loss: float = 0.0
    is_loss_limited: bool = False
    uses_bbr: bool = False
    num_packets: int = 0
    num_connections: int = 1

    @property
    def is_distant(self) -> bool:
        return self.round_trip_s >= DISTANT_ROUND_TRIP_S


@dataclass
class _Window:
    """A stretch of time in which data was on its way."""

    seconds: float = 0.0
    delivered_bytes: int = 0
    has_queue: bool = True

    @property
    def rate_mbps(self) -> float:
        return 8e-6 * self.delivered_bytes / self.seconds


class PathMeter:
    """Takes the counters of some connections, about once per round trip."""

    def __init__(self) -> None:
        self._counters: Mapping[Hashable, Counters] = {}
        self._time_s = 0.0
        self._round_trip_s = 0.0
        self._uses_bbr = False
        self._window = _Window()
        self._windows: deque[_Window] = deque(maxlen=_WINDOWS)
        self._sent_packets = 0.0
        self._lost_packets = 0.0

    def observe(self, time_s: float, counters: Mapping[Hashable, Counters]) -> None:
        """Adds the ``counters`` of each open connection at ``time_s``."""
        if not counters:
            return
        samples = list(counters.values())
        self._round_trip_s = max(sample.min_round_trip_s for sample in samples)
        if self._round_trip_s >= DISTANT_ROUND_TRIP_S:  # then only the distant connections need BBR
            samples = [sample for sample in samples if sample.min_round_trip_s >= DISTANT_ROUND_TRIP_S]
        self._uses_bbr = all(sample.uses_bbr for sample in samples)
        changes = [(self._counters[key], new) for key, new in counters.items() if key in self._counters]
        self._count_packets(changes)
        self._extend_window(time_s - self._time_s, changes)
        self._counters = counters
        self._time_s = time_s

    def estimate(self) -> PathEstimate | None:
        """Returns the present estimate, or None if no round trip was measured."""
        if not self._round_trip_s:
            return None
        rate_mbps, is_lower_bound = self._estimate_rate()
        loss = min(1.0, max(0.0, self._lost_packets) / max(1.0, self._sent_packets))
        return PathEstimate(
            round_trip_s=self._round_trip_s,
            rate_mbps=rate_mbps,
            is_lower_bound=is_lower_bound,
            packet_loss=loss,
            is_loss_limited=is_lower_bound and self._overwhelms_bbr(loss),
            uses_bbr=self._uses_bbr,
            num_packets=round(self._sent_packets),
        )

    def _count_packets(self, changes: list[tuple[Counters, Counters]]) -> None:
        """Updates the decaying totals of sent and lost packets from each connection's (old, new) counters.

        It counts in full packets, because TCP often retransmits one packet as two.
        """
        sent_packets = sum(new.sent_bytes - old.sent_bytes for old, new in changes) / _PACKET_NBYTES
        lost_packets = sum(new.lost_bytes - old.lost_bytes for old, new in changes) / _PACKET_NBYTES
        decay = math.exp(-sent_packets / _LOSS_PACKETS)
        self._sent_packets = decay * self._sent_packets + sent_packets
        self._lost_packets = decay * self._lost_packets + lost_packets

    def _extend_window(self, elapsed_s: float, changes: list[tuple[Counters, Counters]]) -> None:
        """Adds each connection's (old, new) counters to the open window, and closes it after a round trip."""
        window = self._window
        busy_s = sum(new.busy_s - old.busy_s for old, new in changes)
        backlog_samples = [new for old, new in changes if old.unsent_bytes and new.unsent_bytes]
        window.seconds += min(elapsed_s, busy_s)
        if busy_s:
            window.delivered_bytes += sum(new.delivered_bytes - old.delivered_bytes for old, new in changes)
        window.has_queue &= any(new.has_queue for new in backlog_samples)
        if window.seconds >= max(_MIN_WINDOW_S, self._round_trip_s):
            if window.delivered_bytes > 0:
                self._windows.append(window)
            self._window = _Window()

    def _estimate_rate(self) -> tuple[float | None, bool]:
        """Returns the rate, and whether it is only a lower bound."""
        windows = list(self._windows)
        if not windows:
            return None, True
        start = _find_last_full_stretch(windows)
        if start is None:
            return _compute_reached_mbps(windows), True
        recent_rates = [window.rate_mbps for window in windows[start:]]
        full_mbps = mean(recent_rates[:_FULL_WINDOWS])
        recent_mbps = _compute_reached_mbps(windows[start:])
        has_sped_up = (
            recent_mbps >= _STEADY_FACTOR * full_mbps or max(recent_rates) >= _STEADY_FACTOR**2 * full_mbps
        )
        if has_sped_up:
            return recent_mbps, True
        # If it was faster a moment ago, other traffic may be passing.
        was_faster = _compute_reached_mbps(windows) > _STEADY_FACTOR * full_mbps
        return full_mbps, was_faster

    def _overwhelms_bbr(self, loss: float) -> bool:
        """Whether loss limits other algorithms is for a `LimitDetector` to say."""
        if self._lost_packets < MIN_LOSSES or self._round_trip_s < DISTANT_ROUND_TRIP_S:
            return False
        return self._uses_bbr and loss > _BBR_MAX_LOSS


def _find_last_full_stretch(windows: list[_Window]) -> int | None:
    """Returns where the last `_FULL_WINDOWS` windows in a row with a queue and a steady rate begin."""
    rates = [window.rate_mbps for window in windows]
    for start in reversed(range(len(windows) - _FULL_WINDOWS + 1)):
        end = start + _FULL_WINDOWS
        is_steady = max(rates[start:end]) < _STEADY_FACTOR * min(rates[start:end])
        if is_steady and all(window.has_queue for window in windows[start:end]):
            return start
    return None


def _compute_reached_mbps(windows: list[_Window]) -> float:
    """Returns the rate that a third of the bytes reached. Bunched acknowledgements inflate the highest."""
    remaining_bytes = sum(window.delivered_bytes for window in windows) / 3
    for window in sorted(windows, key=lambda window: -window.rate_mbps):
        remaining_bytes -= window.delivered_bytes
        if remaining_bytes <= 0:
            break
    return window.rate_mbps
