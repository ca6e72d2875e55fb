"""Finds what keeps distant connections below their link's rate: random packet loss, or the size of a buffer.

A full link queues packets before it drops them, so its losses come with a longer round trip. A loss without
one is *calm*. Only repeated calm losses count as random loss. Whatever would go past a congested link, BBR or
more connections, would take the share of its other users.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum

from dance.base.tcp.connection import Counters

_CALM_LOSSES = 3  # more than congested ones
_CONGESTED_LOSSES = 8  # more than calm ones
_MAX_DOUBT = 6  # further calm losses that a link needs after it has long been congested
_MEMORY_S = 60.0  # of calm losses
_EPISODE_ROUND_TRIPS = 3  # the losses within so many count as one
_RECENT_ROUND_TRIPS = 4
_SETTLED_NBYTES = 50_000  # from here on the smoothed round trip includes the mean jitter
# A calm round trip exceeds the least smoothed one by at most the larger of the first two, and the third.
_MARGIN_S = 0.003
_MARGIN_SHARE = 0.03  # of the least round trip
_JITTER_SHARE = 0.3
_SMALL_WINDOW_NBYTES = 40_000  # with less on its way, delayed acknowledgements lengthen the round trip
_ACK_DELAY_S = 0.002  # by at least this
_LARGE_WINDOW_NBYTES = 1_000_000  # smaller buffers are still growing
_BUFFER_ROUND_TRIPS = 3


class Limit(Enum):
    """What holds the connections to a machine back."""

    LOSS = "loss"
    BUFFER = "buffer"
    CONGESTION = "congestion"


@dataclass(frozen=True, kw_only=True)
class _Episode:
    """Losses of one connection. They count at ``end_s``, unless their retransmissions prove needless."""

    end_s: float
    needless_bytes: float  # the total of lost bytes at or below which they were
    is_calm: bool


@dataclass
class _History:
    """The recent samples (time, counters) of one connection."""

    samples: deque[tuple[float, Counters]] = field(default_factory=deque)
    episode: _Episode | None = None
    buffer_limited_s: float = 0.0


class LimitDetector:
    """Takes the counters of the distant connections to one machine, about once per round trip."""

    def __init__(self) -> None:
        self._histories: dict[Hashable, _History] = {}
        self._floor_s = math.inf  # the least smoothed round trip
        self._calm_score = 0
        self._congested_score = 0
        self._num_congestions = 0  # since the last finding of random loss
        self._last_loss_s = -math.inf

    def observe(self, key: Hashable, time_s: float, counters: Counters) -> Limit | None:
        """Adds a sample of the connection ``key``. Returns a limit each time that it has been shown anew."""
        history = self._histories.setdefault(key, _History())
        samples = history.samples
        samples.append((time_s, counters))
        if len(samples) < 2:
            return None
        while samples[1][0] < time_s - _RECENT_ROUND_TRIPS * counters.min_round_trip_s:
            samples.popleft()
        if counters.delivered_bytes < _SETTLED_NBYTES:
            return None
        self._floor_s = max(counters.min_round_trip_s, min(self._floor_s, counters.round_trip_s))
        if _is_buffer_limited(history):
            return Limit.BUFFER
        if counters.uses_bbr:  # it fills queues by itself, and does not slow down for a loss
            history.episode = None
            return None
        return self._follow_losses(history)

    def forget(self, key: Hashable) -> None:
        self._histories.pop(key, None)

    def _follow_losses(self, history: _History) -> Limit | None:
        _, old = history.samples[-2]
        time_s, new = history.samples[-1]
        episode = history.episode
        if episode is None and new.lost_bytes > old.lost_bytes:
            history.episode = _Episode(
                end_s=time_s + _EPISODE_ROUND_TRIPS * new.min_round_trip_s,
                needless_bytes=old.lost_bytes + (new.lost_bytes - old.lost_bytes) / 4,
                is_calm=self._is_calm(history),
            )
        elif episode is not None and time_s >= episode.end_s:
            history.episode = None
            if new.lost_bytes > episode.needless_bytes:
                return self._count_loss(time_s, is_calm=episode.is_calm)
        return None

    def _is_calm(self, history: _History) -> bool:
        """Returns whether the round trip shows no queue at the loss in the last sample."""
        old_s, old = history.samples[-2]
        new_s, new = history.samples[-1]
        least_s = new.min_round_trip_s
        round_trip_s = new.round_trip_s
        if new_s - old_s > 2 * least_s:  # the queue may have drained since the loss
            round_trip_s = max(round_trip_s, old.round_trip_s)
        elif all(counters.unacked_bytes < _SMALL_WINDOW_NBYTES for _, counters in history.samples):
            round_trip_s = min(counters.round_trip_s for _, counters in history.samples) - _ACK_DELAY_S
        # A queue that never drains must not pass for jitter.
        jitter_s = min(self._floor_s - least_s, least_s / 6)
        margin_s = max(_MARGIN_S, _MARGIN_SHARE * least_s) + _JITTER_SHARE * jitter_s
        return round_trip_s <= least_s + jitter_s + margin_s

    def _count_loss(self, time_s: float, *, is_calm: bool) -> Limit | None:
        if time_s > self._last_loss_s + _MEMORY_S:
            self._calm_score = min(0, self._calm_score)
        self._last_loss_s = time_s
        if is_calm:
            self._calm_score += 1
            self._congested_score = max(0, self._congested_score - 1)
        else:
            self._num_congestions += 1
            doubt = min(_MAX_DOUBT, self._num_congestions // _CONGESTED_LOSSES)
            self._calm_score = max(-doubt, self._calm_score - 1)
            self._congested_score += 1
        if self._calm_score >= _CALM_LOSSES:
            self._calm_score = self._congested_score = self._num_congestions = 0
            return Limit.LOSS
        if self._congested_score >= _CONGESTED_LOSSES:
            self._congested_score = 0
            return Limit.CONGESTION
        return None


def _is_buffer_limited(history: _History) -> bool:
    """Adds up the time in which a full buffer left the link idle; returns True after a few round trips."""
    _, old = history.samples[-2]
    _, new = history.samples[-1]
    if new.has_queue:
        history.buffer_limited_s = 0.0
    elif max(old.unacked_bytes, new.unacked_bytes) >= _LARGE_WINDOW_NBYTES:
        history.buffer_limited_s += new.buffer_limited_s - old.buffer_limited_s
    if history.buffer_limited_s < _BUFFER_ROUND_TRIPS * new.min_round_trip_s:
        return False
    history.buffer_limited_s = 0.0
    return True
