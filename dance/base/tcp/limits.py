"""Finds what keeps distant connections below their link's rate: random packet loss, or the size of a buffer.

A full link queues packets before it drops them, so its losses come with a longer round trip. A loss without
one is *calm*. Only repeated calm losses count as random loss. On a congested link, BBR or more connections
would only take the share of its other users.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum

from dance.base.tcp.connection import Counters

_CALM_LOSSES = 3  # more than losses with a queue
_CONGESTED_LOSSES = 8  # with a clear queue, more than calm ones
_KEPT_LOSSES = 64
_MAX_DOUBT = 6  # further calm losses that a link needs after it has long been congested
_MEMORY_S = 60.0  # of calm losses
_EPISODE_ROUND_TRIPS = 3  # the losses within so many count as one
_RECENT_ROUND_TRIPS = 4
_SETTLED_NBYTES = 50_000  # from here on the smoothed round trip includes the mean jitter
# A calm round trip exceeds the least smoothed one by at most a *margin*: the larger of the first two, plus a
# share of the jitter.
_MARGIN_S = 0.003
_MARGIN_SHARE = 0.03  # of the least round trip
_JITTER_SHARE = 0.3
_MAX_JITTER_SHARE = 1 / 6  # of the least round trip; a queue that never drains must not pass for jitter
_CLEAR_QUEUE_MARGINS = 3
# A busy receiver delays its acknowledgements, which looks like a short queue. But links that are slow enough
# to keep a window small have longer queues. So with a small window, up to this much delay is excused.
_MAX_ACK_DELAY_S = 0.012
_MAX_ACK_DELAY_SHARE = 0.12  # of the least round trip
_SMALL_WINDOW_NBYTES = 45_000  # all of it up to this size, and none from twice the size
_LARGE_WINDOW_NBYTES = 1_000_000  # a smaller receive buffer is still growing
_FULL_BUFFER_SHARE = 0.65  # a program may write again when a third of its send buffer is free
_BUFFER_ROUND_TRIPS = 3


class Limit(Enum):
    """What holds the connections to a machine back."""

    LOSS = "loss"
    BUFFER = "buffer"
    CONGESTION = "congestion"


@dataclass(frozen=True, kw_only=True)
class _Loss:
    """The losses of one connection within a few round trips from ``time_s``.

    Attributes:
        round_trip_s: The smoothed one at their start.
        peak_s: The longest one shortly before.
        needless_bytes: If the total of lost bytes falls back to this, their retransmissions were needless.
    """

    time_s: float
    round_trip_s: float
    peak_s: float
    needless_bytes: float


@dataclass
class _History:
    """The recent samples (time, counters) of one connection."""

    samples: deque[tuple[float, Counters]] = field(default_factory=deque)
    loss: _Loss | None = None  # that does not count yet
    buffer_limited_s: float = 0.0


class LimitDetector:
    """Takes the counters of the distant connections to one machine, about once per round trip.

    Their send buffers can grow to ``send_buffer_nbytes``.
    """

    def __init__(self, send_buffer_nbytes: int) -> None:
        self._send_buffer_nbytes = send_buffer_nbytes
        self._histories: dict[Hashable, _History] = {}
        self._floor_s = math.inf  # the least smoothed round trip
        self._losses: deque[_Loss] = deque(maxlen=_KEPT_LOSSES)  # since the last finding of random loss
        self._congested_score = 0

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
        if self._is_buffer_limited(history):
            return Limit.BUFFER
        if counters.uses_bbr:  # it fills queues by itself, and does not slow down for a loss
            history.loss = None
            return None
        loss = history.loss
        if loss is None:
            history.loss = _find_loss(history)
        elif time_s >= loss.time_s + _EPISODE_ROUND_TRIPS * counters.min_round_trip_s:
            history.loss = None
            if counters.lost_bytes > loss.needless_bytes:
                return self._count_loss(loss, counters.min_round_trip_s)
        return None

    def forget(self, key: Hashable) -> None:
        self._histories.pop(key, None)

    def _count_loss(self, loss: _Loss, least_s: float) -> Limit | None:
        self._losses.append(loss)
        if self._score_calm_losses(least_s) >= _CALM_LOSSES:
            self._losses.clear()
            self._congested_score = 0
            return Limit.LOSS
        margins = self._measure_queue(loss.round_trip_s, least_s)
        if margins <= 1:
            self._congested_score = max(0, self._congested_score - 1)
        elif margins > _CLEAR_QUEUE_MARGINS:
            self._congested_score += 1
        if self._congested_score >= _CONGESTED_LOSSES:
            self._congested_score = 0
            return Limit.CONGESTION
        return None

    def _score_calm_losses(self, least_s: float) -> int:
        """Returns by how many the calm losses lead. It judges all anew: a queue may have drained since."""
        score = 0
        num_queued = 0
        last_s = -math.inf
        for loss in self._losses:
            if loss.time_s > last_s + _MEMORY_S:
                score = min(0, score)
            last_s = loss.time_s
            if self._measure_queue(loss.round_trip_s, least_s) > 1:
                num_queued += 1
                score = max(score - 1, -min(_MAX_DOUBT, num_queued // _CONGESTED_LOSSES))
            elif self._measure_queue(loss.peak_s, least_s) <= _CLEAR_QUEUE_MARGINS:
                score += 1
        return score

    def _measure_queue(self, round_trip_s: float, least_s: float) -> float:
        """Returns how many margins of ``round_trip_s`` were spent in queues."""
        jitter_s = min(self._floor_s - least_s, _MAX_JITTER_SHARE * least_s)
        margin_s = max(_MARGIN_S, _MARGIN_SHARE * least_s) + _JITTER_SHARE * jitter_s
        return (round_trip_s - least_s - jitter_s) / margin_s

    def _is_buffer_limited(self, history: _History) -> bool:
        """Adds up the time in which a full buffer left the link idle; True after a few round trips of it."""
        old_s, old = history.samples[-2]
        new_s, new = history.samples[-1]
        if new.has_queue or new.lost_bytes > old.lost_bytes:
            history.buffer_limited_s = 0.0
        elif new.unacked_bytes >= _FULL_BUFFER_SHARE * self._send_buffer_nbytes:
            # The kernel's own count misses the time in which a program has not refilled the buffer yet.
            history.buffer_limited_s += min(new_s - old_s, new.min_round_trip_s)
        elif new.unacked_bytes >= _LARGE_WINDOW_NBYTES:
            history.buffer_limited_s += new.peer_limited_s - old.peer_limited_s
        if history.buffer_limited_s < _BUFFER_ROUND_TRIPS * new.min_round_trip_s:
            return False
        history.buffer_limited_s = 0.0
        return True


def _find_loss(history: _History) -> _Loss | None:
    """Returns the loss that the last sample shows, if any."""
    old_s, old = history.samples[-2]
    new_s, new = history.samples[-1]
    if new.lost_bytes <= old.lost_bytes:
        return None
    round_trip_s = new.round_trip_s
    if new_s - old_s > 2 * new.min_round_trip_s:  # the queue may have drained since the loss
        round_trip_s = max(round_trip_s, old.round_trip_s)
    round_trips_s = [counters.round_trip_s for _, counters in history.samples]
    peak_s = max(round_trips_s)
    window_nbytes = max(counters.unacked_bytes for _, counters in history.samples)
    smallness = min(1.0, max(0.0, 2 - window_nbytes / _SMALL_WINDOW_NBYTES))
    ack_delay_s = smallness * min(_MAX_ACK_DELAY_S, _MAX_ACK_DELAY_SHARE * new.min_round_trip_s)
    ack_delay_s = min(ack_delay_s, peak_s - min(round_trips_s))  # unlike a queue, it varies quickly
    needless_bytes = old.lost_bytes + (new.lost_bytes - old.lost_bytes) / 4
    return _Loss(
        time_s=new_s,
        round_trip_s=round_trip_s - ack_delay_s,
        peak_s=peak_s - ack_delay_s,
        needless_bytes=needless_bytes,
    )
