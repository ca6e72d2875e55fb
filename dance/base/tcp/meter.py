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

DISTANT_S = 0.005
"""The round trip from which a peer counts as distant."""

_LEAST_WINDOW_S = 0.04  # the kernel counts busy time in ticks of up to 10 ms
_WINDOWS = 64  # that the rate is taken from
_FULL_WINDOWS = 4
_STEADY = 1.25  # rates within this factor count as equal
_PACKET_NBYTES = 1448
_LOSS_PACKETS = 20_000  # the weight of a packet falls to 1/e after so many others
_LEAST_LOSSES = 5  # fewer say little about their rate
_BBR_TOLERATES = 0.1  # share of lost packets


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
    """

    round_trip_s: float
    rate_mbps: float | None = None
    is_lower_bound: bool = True
    packet_loss: float = 0.0
    is_loss_limited: bool = False
    uses_bbr: bool = False
    num_packets: int = 0

    @property
    def is_distant(self) -> bool:
        return self.round_trip_s >= DISTANT_S


@dataclass
class _Window:
    """A stretch of time in which data was on its way."""

    seconds: float = 0.0
    delivered_bytes: int = 0
    has_backlog: bool = True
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
        self._round_trip_s = max(now.min_round_trip_s for now in counters.values())
        distant = [now for now in counters.values() if now.min_round_trip_s >= DISTANT_S]
        self._uses_bbr = all(now.uses_bbr for now in distant or counters.values())
        changes = [(self._counters[key], now) for key, now in counters.items() if key in self._counters]
        self._count_packets(changes)
        self._extend_window(time_s - self._time_s, changes)
        self._counters = counters
        self._time_s = time_s

    def estimate(self) -> PathEstimate | None:
        """Returns the present estimate, or None if no round trip was measured."""
        if not self._round_trip_s:
            return None
        rate_mbps, is_lower_bound = self._rate()
        loss = min(1.0, max(0.0, self._lost_packets) / max(1.0, self._sent_packets))
        return PathEstimate(
            round_trip_s=self._round_trip_s,
            rate_mbps=rate_mbps,
            is_lower_bound=is_lower_bound,
            packet_loss=loss,
            is_loss_limited=is_lower_bound and self._is_loss_limited(loss),
            uses_bbr=self._uses_bbr,
            num_packets=round(self._sent_packets),
        )

    def _count_packets(self, changes: list[tuple[Counters, Counters]]) -> None:
        """Counts in full packets, because TCP often retransmits one packet as two."""
        sent = sum(now.sent_bytes - before.sent_bytes for before, now in changes) / _PACKET_NBYTES
        lost = sum(now.lost_bytes - before.lost_bytes for before, now in changes) / _PACKET_NBYTES
        decay = math.exp(-sent / _LOSS_PACKETS)
        self._sent_packets = decay * self._sent_packets + sent
        self._lost_packets = decay * self._lost_packets + lost

    def _extend_window(self, elapsed_s: float, changes: list[tuple[Counters, Counters]]) -> None:
        window = self._window
        busy_s = sum(now.busy_s - before.busy_s for before, now in changes)
        backlogged = [now for before, now in changes if before.unsent_bytes and now.unsent_bytes]
        window.seconds += min(elapsed_s, busy_s)
        if busy_s:
            window.delivered_bytes += sum(now.delivered_bytes - old.delivered_bytes for old, now in changes)
        window.has_backlog &= bool(backlogged)
        window.has_queue &= any(now.has_queue for now in backlogged)
        if window.seconds >= max(_LEAST_WINDOW_S, self._round_trip_s):
            if window.delivered_bytes > 0:
                self._windows.append(window)
            self._window = _Window()

    def _rate(self) -> tuple[float | None, bool]:
        """Returns the rate, and whether it is only a lower bound."""
        windows = list(self._windows)
        if not windows:
            return None, True
        rates = [window.rate_mbps for window in windows]
        for end in range(len(windows), _FULL_WINDOWS - 1, -1):
            start = end - _FULL_WINDOWS
            is_steady = max(rates[start:end]) < _STEADY * min(rates[start:end])
            if is_steady and all(window.has_queue for window in windows[start:end]):
                full_mbps = mean(rates[start:end])
                reached_mbps = _reached_mbps(windows[start:])
                if reached_mbps < _STEADY * full_mbps and max(rates[start:]) < _STEADY**2 * full_mbps:
                    # If it was faster a moment ago, other traffic may be passing.
                    return full_mbps, _reached_mbps(windows) > _STEADY * full_mbps
                return reached_mbps, True
        return _reached_mbps(windows), True

    def _is_loss_limited(self, loss: float) -> bool:
        if self._lost_packets < _LEAST_LOSSES or self._round_trip_s < DISTANT_S:
            return False
        if self._uses_bbr:
            return loss > _BBR_TOLERATES
        # Other algorithms take every loss for congestion: data then waits although no queue has formed.
        backlogged = [window for window in self._windows if window.has_backlog]
        held_back = sum(not window.has_queue for window in backlogged)
        return held_back >= max(4 * _FULL_WINDOWS, 0.75 * len(backlogged))


def _reached_mbps(windows: list[_Window]) -> float:
    """Returns the rate that a third of the bytes reached. Bunched acknowledgements inflate the highest."""
    remaining_bytes = sum(window.delivered_bytes for window in windows) / 3
    for window in sorted(windows, key=lambda window: -window.rate_mbps):
        remaining_bytes -= window.delivered_bytes
        if remaining_bytes <= 0:
            break
    return window.rate_mbps
