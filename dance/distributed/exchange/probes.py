"""Times a sample of the messages on each link, so that a few threads serve any number of links.

The receiver invites the sender, which then puts a probe before and after its next long message. All three
share one TCP stream, so the time between the probes is that of the message on the link. If the message
goes over stripes instead, the second probe counts their bytes, and the receiver waits for those too.

A busy receiver may see the first probe late, and would time the message too short. So the probes carry the
sender's clock, and the message counts as begun when the first probe would have arrived without any delay.
Timings can then only be too long, and the fastest recent one is the best measure of the link. The CPUs may
explain as much of a timing as the first probe was seen late, and as the sender took to post the second.
"""

from __future__ import annotations

import struct
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from statistics import median

from dance.distributed.exchange.endpoint import Endpoint, Slot, Transfer

_INVITATION_TAG = 16
_PROBE_TAG = 19
_PROBE = struct.Struct("<IQ")  # the length of the timed message (0 if there was none), and the clock in ns
_TRAILER = struct.Struct("<QQ")  # follows each copy of a probe: the bytes on stripes so far, and the clock
_OFFSET_PROBES = 16  # one of so many is likely to be on time, and the clocks hardly drift apart meanwhile
_RECENT_TIMINGS = 12
_MAX_DELAY_S = 0.015  # of the scheduler; a message that takes this much longer has stalled
_MAX_STALLS = 2  # one more in a row shows a slower link, as does one beyond `_MIN_COLLAPSE_S`
_SIMILAR_SHARE = 0.8  # a message of less than this share of the bytes may have fitted into a token bucket
_MAX_SPEEDUP = 8.0  # small messages say little about much larger ones
_LONG_NBYTES = 1 << 10  # shorter messages say less about a link's rate, and are timed only for lack of others
_MIN_TIMED_NBYTES = 1 << 7  # about the size of the headers, which would take most of the time
_RECENT_MESSAGES = 8
_SHORT_PERIOD_MESSAGES = 7  # timing a short message costs far more CPU time than sending it
_MAX_SKIPPED = 4  # messages unfit for timing, after which the sender frees the receiver's thread
# After its first timings, a link is timed again after so many long messages. If they take twice as long as
# the last time, the link may have collapsed, and is timed at once.
_FIRST_TIMINGS = 6
_PERIOD_MESSAGES = 31  # a prime, so that each message of a repeating step gets its turn
_MIN_PERIOD_S = 2.0
_SMALL_GROUP = 8  # nodes, which can afford to time all messages
# A message that is this many times slower than the last timed one starts the first timings anew, because a
# meter needs several to believe a change.
_COLLAPSE_FACTOR = 4
_RISE_FACTOR = 2  # likewise for a message that is faster than all recent ones
_MIN_COLLAPSE_S = 0.05  # shorter delays come from the scheduler too


@dataclass(frozen=True)
class Timing:
    """The measured delivery of a message."""

    num_bytes: int
    seconds: float


class DelayFilter:
    """Takes the scheduler's delays off timings, as far as a recent message was faster."""

    def __init__(self) -> None:
        self._timings: deque[Timing] = deque(maxlen=_RECENT_TIMINGS)
        self._num_stalls = 0

    def correct(self, timing: Timing) -> Timing:
        predictions_s = [
            earlier.seconds * timing.num_bytes / earlier.num_bytes
            for earlier in self._timings
            if earlier.num_bytes >= _SIMILAR_SHARE * timing.num_bytes
        ]
        delay_s = timing.seconds - min(predictions_s, default=0.0)
        self._num_stalls = self._num_stalls + 1 if delay_s > _MAX_DELAY_S else 0
        if self._num_stalls > _MAX_STALLS or delay_s > _MIN_COLLAPSE_S:  # the link may have slowed down
            self._timings.clear()
            self._num_stalls = 0
            predictions_s = []
        least_s = min([timing.seconds, *predictions_s])
        self._timings.append(timing)
        return Timing(timing.num_bytes, least_s)


def estimate_speedup(duration_s: float, delay_s: float) -> float:
    """Returns how many times faster a message was if ``delay_s`` of its duration were not the link's."""
    if duration_s - delay_s <= duration_s / _MAX_SPEEDUP:
        return _MAX_SPEEDUP
    return duration_s / (duration_s - delay_s)


class _RecentSizes:
    """Both ends see the same messages, and so agree on which are long enough."""

    def __init__(self) -> None:
        self._sizes = deque([2 * _LONG_NBYTES], maxlen=_RECENT_MESSAGES)

    def add(self, num_bytes: int) -> bool:
        """Returns whether this message is worth timing."""
        self._sizes.append(num_bytes)
        return num_bytes >= min(_LONG_NBYTES, max(_MIN_TIMED_NBYTES, max(self._sizes) // 2))


class Prober:
    """The sender's side. Its methods raise RuntimeError if the peer is lost."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._sizes = _RecentSizes()
        self._slot = Slot(1)
        self._invitation: Transfer | None = None
        self._num_skipped = 0

    def make_probe(self, num_bytes: int, capacity: int) -> bytearray | None:
        """Returns the probe to `send` before and after the next message, if the peer waits for one.

        A message above ``capacity`` is not timed, because its rest waits for a round trip.
        """
        is_long = self._sizes.add(num_bytes)
        if self._invitation is None:
            self._invitation = self._endpoint.receive(self._slot, _INVITATION_TAG)
        if not self._slot.memory[0]:
            return None
        if not is_long or num_bytes > capacity:
            self._num_skipped += 1
            if self._num_skipped <= _MAX_SKIPPED:
                return None
            num_bytes = 0
        self._num_skipped = 0
        self._slot.memory[0] = 0
        self._endpoint.finish(self._invitation)
        self._invitation = self._endpoint.receive(self._slot, _INVITATION_TAG)
        return bytearray(_PROBE.pack(num_bytes, time.monotonic_ns()))

    def send(self, probe: bytearray) -> Transfer:
        trailer = _TRAILER.pack(self._endpoint.count_spread_nbytes(), time.monotonic_ns())
        return self._endpoint.send(probe + trailer, _PROBE_TAG)


class Stopwatch:
    """The receiver's side."""

    def __init__(self, endpoint: Endpoint, num_nodes: int, period: int = 1) -> None:
        self.timings: deque[Timing] = deque()
        self.clock_offset_s: float | None = None
        self._period = period if num_nodes <= _SMALL_GROUP else _PERIOD_MESSAGES
        self._seconds_per_byte = 0.0
        self._recent_paces: deque[float] = deque(maxlen=_RECENT_TIMINGS)  # in seconds per byte
        self._offsets_s: deque[float] = deque(maxlen=_OFFSET_PROBES)  # arrival minus the sender's clock
        self._filter = DelayFilter()
        self._delays_s: deque[float] = deque(maxlen=_RECENT_TIMINGS)  # by the CPUs of both ends
        self._durations_s: deque[float] = deque(maxlen=_RECENT_TIMINGS)  # after the filter
        self.speedup = 1.0
        """How many times faster than its timings the link may be, if the CPUs have delayed them."""
        self._endpoint = endpoint
        self._sizes = _RecentSizes()
        self._is_busy = False
        self._num_timings = 0
        self._num_untimed = 0
        self._last_timing_s = time.monotonic()
        self._due_s = 0.0

    def count_message(self, num_bytes: int) -> bool:
        """Notes a received message, and returns whether a thread must now call `measure`."""
        if not self._sizes.add(num_bytes) or self._is_busy:
            return False
        self._num_untimed += 1
        is_new_link = self._num_timings < _FIRST_TIMINGS
        period = self._period if num_bytes >= _LONG_NBYTES else max(self._period, _SHORT_PERIOD_MESSAGES)
        self._is_busy = is_new_link or self._num_untimed >= period or time.monotonic() > self._due_s
        return self._is_busy

    def measure(self) -> None:
        """Waits for a pair of probes, and adds their timing."""
        slot = Slot(_PROBE.size + _TRAILER.size)
        with suppress(RuntimeError):  # the inbox reports a lost peer
            first_probe = self._endpoint.receive(slot, _PROBE_TAG)
            second_probe = self._endpoint.receive(slot, _PROBE_TAG)
            self._endpoint.finish(self._endpoint.send(bytearray([1]), _INVITATION_TAG))
            self._endpoint.finish(first_probe)
            seen_s = time.monotonic()
            self._endpoint.finish(second_probe)
            num_bytes, sent_ns = _PROBE.unpack_from(slot.memory)
            spread_nbytes, posted_ns = _TRAILER.unpack_from(slot.memory, _PROBE.size)
            self._endpoint.wait_for_spread_nbytes(spread_nbytes)
            end_s = time.monotonic()
            self._offsets_s.append(seen_s - 1e-9 * sent_ns)
            self.clock_offset_s = min(self._offsets_s)
            lateness_s = self._offsets_s[-1] - self.clock_offset_s
            self._delays_s.append(lateness_s + 1e-9 * (posted_ns - sent_ns))
            self._record(Timing(num_bytes, end_s - seen_s + lateness_s))
            self._num_untimed = 0
            self._due_s = end_s + max(_MIN_PERIOD_S, 2 * (end_s - self._last_timing_s))
            self._last_timing_s = end_s
            self._is_busy = False

    def _record(self, timing: Timing) -> None:
        self._num_timings += 1
        if timing.num_bytes:
            corrected_timing = self._filter.correct(timing)
            self.timings.append(corrected_timing)
            self._durations_s.append(corrected_timing.seconds)
            self.speedup = estimate_speedup(max(self._durations_s), median(self._delays_s))
            expected_s = self._seconds_per_byte * timing.num_bytes
            if timing.seconds > max(_MIN_COLLAPSE_S, _COLLAPSE_FACTOR * expected_s):
                self._num_timings = 1
            self._seconds_per_byte = timing.seconds / timing.num_bytes
            if _RISE_FACTOR * self._seconds_per_byte < min(self._recent_paces, default=0.0):
                self._num_timings = 0
            self._recent_paces.append(self._seconds_per_byte)
