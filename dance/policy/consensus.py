"""Adaptive policies for collectives: the measurements that ranks exchange to make the same decisions.

The exchange reduces one float64 vector to its elementwise maximum. For each recent call it holds: the
duration and the mean of similar calls (both negated, to get the minimum), the sum of the call's parts, and
the transfer time per byte. Then follow the speed of each codec, the kernel's figures of the link, the reading
of its meters, the number of the latest call, and a digest of all decisions with its negation, which shows
whether the ranks made the same ones.

Waiting for stragglers must not count against the codec. The shortest duration is that of the last rank to
start, which waits for no one. It shows the speed of the link, but understates the cost of a compressed call:
the others' messages have already arrived at that rank, while the others still wait for its message. So the
cost is the mean over many calls, at the rank where that mean is lowest.

The number of a call is ``send.round``. Speeds are kept with and without error feedback, which changes them.
"""

from __future__ import annotations

import hashlib
import math
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, TypedDict, cast

import numpy as np

from dance.bandwidth import LinkEstimate
from dance.bandwidth.meter import add_path
from dance.bandwidth.reading import Reading
from dance.base.snapshot import Copyable
from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeed, CodecSpeeds
from dance.plan import Plan
from dance.policy.base import Figures, Outcome, Policy, Send, Shape, plan_of, shape_of
from dance.policy.candidates import CALL_S
from dance.policy.model import AgreedCall, GroupModel, ModelSnapshot, Record

# Calls that are remembered: more than occur from one exchange until the result of the next one is delivered.
# Outcomes of older calls are ignored.
_CALL_SLOTS = 64
_MEAN_CALLS = 8  # calls averaged to estimate a call's cost
_MAX_STALL = 4.0  # a call counts for at most this many times the fastest one in the mean
_MISSING = -1e30  # less than any measurement, and finite, so that sums do not overflow
_CODEC_SLOTS = 24  # slots for codec speeds: candidates with and without feedback

# Rows of the table of calls, which has one column per slot.
_ROWS = 4
_MINUS_SECONDS, _MINUS_MEAN_S, _PARTS_S, _WIRE_S_PER_BYTE = range(_ROWS)

# Fields of the vector. Its length is fixed (2,512 bytes), so the all-reduce works even if ranks disagree.
_CALLS = slice(0, _ROWS * _CALL_SLOTS)
_SPEEDS = slice(_CALLS.stop, _CALLS.stop + 2 * _CODEC_SLOTS)
_PATH = slice(_SPEEDS.stop, _SPEEDS.stop + 4)
_READING = slice(_PATH.stop, _PATH.stop + 3)
_LATEST_CALL = _READING.stop
_DIGEST = _LATEST_CALL + 1
_MINUS_DIGEST = _DIGEST + 1
_LENGTH = _MINUS_DIGEST + 1

_DIGEST_NBYTES = 6  # exact in a float64
_LEARNING_CALLS = 3  # measurements are exchanged after each of the first calls of a shape ...
_PATIENCE_CALLS = 16  # ... and up to this one if their outcomes arrive late
_EXCHANGE_S = 1e-3  # estimated time of an exchange and a new decision, without the wire
_EXCHANGE_SHARE = 0.01  # share of the calls' time that exchanges may take
# Calls between exchanges while nothing is unexpected.
_MIN_INTERVAL = 8
_MAX_INTERVAL = 32
_FULL_LINK_SHARE = 0.9  # the lowest rate is exact if a link that the traffic has filled is nearly as slow


class HistorySnapshot(TypedDict):
    """The entries of `CallHistory.state_dict`."""

    digest: str
    coded: list[Record]  # [codec, feedback, device] of each speed that is exchanged


class _ConsensusSnapshot(TypedDict):
    """The entries that `ConsensusPolicy.state_dict` adds to those of `Policy`."""

    model: ModelSnapshot
    ledger: HistorySnapshot
    seen: list[Record]  # [shape, number of calls, number of agreed calls]
    calls: int
    gaps: list[int]  # calls between exchanges: [at present, while nothing is unexpected]
    alarmed: bool  # whether the last exchange was unexpected


class CallHistory(Copyable):
    """This rank's measurements of recent calls and codec speeds, as a vector to reduce over all ranks.

    All ranks call `begin` and `read` in the same order; `observe` may be called on any thread.
    """

    _attribute_factories: ClassVar = {"_lock": threading.Lock}  # a copy or a pickle gets a new lock
    _path: PathEstimate | None = None  # a pickle may lack it

    def __init__(self, speeds: CodecSpeeds | None = None) -> None:
        self.speeds = CodecSpeeds() if speeds is None else speeds
        self.agreed_speeds: dict[tuple[Codec, bool, str], CodecSpeed] = {}
        self._codecs: list[tuple[Codec, bool, str]] = []  # whose speeds are exchanged, in this order
        self._calls: list[tuple[Send, Codec] | None] = [None] * _CALL_SLOTS
        self._figures = np.full((_ROWS, _CALL_SLOTS), _MISSING)  # the table of calls
        self._seconds: dict[tuple[Shape, Codec], deque[float]] = {}  # of the latest calls
        self.digest = ""
        """Digest of all decisions so far."""
        self._latest: Send | None = None
        self._lock = threading.Lock()

    def add_to_digest(self, text: str) -> None:
        """Adds a decision to the digest that ranks compare."""
        self.digest = hashlib.blake2s((self.digest + text).encode()).hexdigest()

    def add_codecs(self, codecs: Sequence[Codec], send: Send) -> None:
        """Includes the speeds of ``codecs`` in all later exchanges."""
        for codec in codecs:
            key = (codec, send.feedback, send.device)
            if key not in self._codecs:
                if len(self._codecs) == _CODEC_SLOTS:
                    raise ValueError(
                        f"policy: expected at most {_CODEC_SLOTS} candidates, with and without feedback "
                        f"together; {codec} is one more"
                    )
                self._codecs.append(key)

    def begin(self, send: Send, codec: Codec) -> None:
        """Reserves a slot for the outcome of a call whose codec has just been chosen."""
        slot = send.round % _CALL_SLOTS
        with self._lock:
            self._calls[slot] = (send, codec)
            self._figures[:, slot] = _MISSING
        self._latest = send

    def forget_cost(self, send: Send, codec: Codec) -> None:
        """Drops the seconds of earlier calls like ``send`` with ``codec``."""
        with self._lock:
            self._seconds.get((shape_of(send), codec), deque()).clear()

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        """Adds a call's outcome at this rank, unless the call was agreed on or dropped meanwhile."""
        slot = send.round % _CALL_SLOTS
        with self._lock:
            if self._calls[slot] != (send, codec):
                return
            self._path = outcome.path
            call_plan = plan_of(send, codec)
            self._figures[_MINUS_SECONDS, slot] = -outcome.seconds
            self._figures[_MINUS_MEAN_S, slot] = -self._update_mean_s(send, codec, outcome.seconds)
            if call_plan.algorithm == "direct":
                return
            if outcome.wire_s is not None:
                # `CALL_S` is the fixed overhead of a compressed call.
                parts_s = CALL_S + outcome.encode_s + outcome.wire_s + outcome.decode_s
                self._figures[_PARTS_S, slot] = min(outcome.seconds, parts_s)
                self._figures[_WIRE_S_PER_BYTE, slot] = outcome.wire_s / max(1, outcome.wire_bytes)
            self._observe_speed(send, codec, call_plan, outcome)

    def _observe_speed(self, send: Send, codec: Codec, call_plan: Plan, outcome: Outcome) -> None:
        """Updates the codec's seconds per element, if ranks exchange them and the call coded both ways."""
        if (codec, send.feedback, send.device) not in self._codecs:
            return
        if not call_plan.encoded or not call_plan.decoded:  # numbers of elements
            return
        encode_s = outcome.encode_s / call_plan.encoded
        decode_s = outcome.decode_s / call_plan.decoded
        speed = CodecSpeed(encode_s=encode_s, decode_s=decode_s)
        self.speeds.observe(codec, speed, feedback=send.feedback, device=send.device)

    def _update_mean_s(self, send: Send, codec: Codec, seconds: float) -> float:
        """Adds a call, and returns the mean of the latest ones of its shape and codec.

        The first one was cold, and is left out of later means.
        """
        key = (shape_of(send), codec)
        if key not in self._seconds:
            self._seconds[key] = deque(maxlen=_MEAN_CALLS)
            return seconds
        durations_s = self._seconds[key]
        durations_s.append(seconds)
        limit_s = _MAX_STALL * min(durations_s)
        return sum(min(duration_s, limit_s) for duration_s in durations_s) / len(durations_s)

    def forget_costs(self) -> None:
        """Drops the seconds of earlier calls, because the link has changed."""
        with self._lock:
            for durations_s in self._seconds.values():
                durations_s.clear()

    def figures(self, reading: Reading | None = None) -> Figures:
        """Returns this rank's vector; measures the speeds of new codecs."""
        vector = np.zeros(_LENGTH)
        speed_rows = vector[_SPEEDS].reshape(_CODEC_SLOTS, 2)  # a view
        with self._lock:
            vector[_CALLS] = self._figures.ravel()
            for slot, (codec, feedback, device) in enumerate(self._codecs):
                speed = self.speeds.of(codec, feedback=feedback, device=device)
                speed_rows[slot] = (speed.encode_s, speed.decode_s)
        vector[_PATH] = _encode_path(self._path)
        if reading is not None:
            vector[_READING] = _encode_reading(reading)
        vector[_LATEST_CALL] = 0 if self._latest is None else self._latest.round
        digest = self._digest_number()
        vector[_DIGEST] = digest
        vector[_MINUS_DIGEST] = -digest
        return vector

    def read(self, figures: Figures) -> list[AgreedCall]:
        """Returns the calls that are new in an agreed vector, in order.

        Raises ValueError if ranks have decided differently.
        """
        # The ranks have the same digest if the largest equals the smallest.
        if figures.shape != (_LENGTH,) or figures[_DIGEST] != -figures[_MINUS_DIGEST]:
            raise ValueError(
                "policy: the ranks of this group have decided differently; give all of them a policy with "
                "the same arguments and state, one policy per group, and the same calls in the same order"
            )
        self._read_speeds(figures)
        with self._lock:
            calls = self._pop_agreed_calls(figures)
        return sorted(calls, key=lambda call: call.send.round)

    def _read_speeds(self, figures: Figures) -> None:
        """Stores the speed of each codec at the slowest rank in `agreed_speeds`."""
        speed_rows = figures[_SPEEDS].reshape(_CODEC_SLOTS, 2).tolist()
        for slot, (codec, feedback, device) in enumerate(self._codecs):
            encode_s, decode_s = speed_rows[slot]
            if encode_s == decode_s == 0.0 and not isinstance(codec, Uncompressed):
                continue  # the codec was added after this exchange began
            self.agreed_speeds[codec, feedback, device] = CodecSpeed(encode_s=encode_s, decode_s=decode_s)

    def _pop_agreed_calls(self, figures: Figures) -> list[AgreedCall]:
        """Returns the calls that some rank has measured, and frees their slots."""
        table = figures[_CALLS].reshape(_ROWS, _CALL_SLOTS)
        calls = []
        for slot in np.flatnonzero(table[_MINUS_SECONDS] > _MISSING).tolist():
            entry = self._calls[slot]
            if entry is None:
                continue  # already read: this exchange began before the last one had ended
            send, codec = entry
            if send.round > figures[_LATEST_CALL]:
                continue  # a later call has taken the slot
            minus_seconds, minus_mean_s, parts_s, wire_s_per_byte = table[:, slot].tolist()
            call = AgreedCall(
                send=send,
                codec=codec,
                seconds=-minus_seconds,
                cost_s=max(-minus_mean_s, parts_s),
                wire_s_per_byte=wire_s_per_byte if wire_s_per_byte > _MISSING else None,
            )
            calls.append(call)
            self._calls[slot] = None
            self._figures[:, slot] = _MISSING
        return calls

    def _digest_number(self) -> int:
        """Returns a digest of all decisions and the latest call that fits into a float64."""
        send = self._latest
        text = "" if send is None else f"{send.kind} {send.round} {send.numel} {send.world} {send.dtype}"
        digest = hashlib.blake2s((self.digest + text).encode()).digest()
        return int.from_bytes(digest[:_DIGEST_NBYTES], "little")

    def state_dict(self) -> HistorySnapshot:
        return {
            "digest": self.digest,
            "coded": [[str(codec), feedback, device] for codec, feedback, device in self._codecs],
        }

    def load_state_dict(self, state: HistorySnapshot) -> None:
        self.digest = state["digest"]
        self._codecs = [(to_codec(text), feedback, device) for text, feedback, device in state["coded"]]
        self._latest = None
        self._calls = [None] * _CALL_SLOTS
        self._figures[:] = _MISSING


def _encode_path(path: PathEstimate | None) -> tuple[float, float, float, float]:
    """Returns numbers whose maximum over the ranks describes the worst link."""
    if path is None:
        return 0.0, 0.0, 0.0, 0.0
    s_per_megabit = 1.0 / path.rate_mbps if path.rate_mbps else 0.0
    # The same, but only of links that the traffic has filled.
    full_s_per_megabit = 0.0 if path.is_lower_bound else s_per_megabit
    return path.round_trip_s, path.packet_loss, s_per_megabit, full_s_per_megabit


def _decode_path(figures: Figures) -> PathEstimate | None:
    """Returns the worst link, from the maximum of `_encode_path` over the ranks; None within one machine."""
    round_trip_s, packet_loss, s_per_megabit, full_s_per_megabit = figures[_PATH].tolist()
    if not round_trip_s:
        return None
    return PathEstimate(
        round_trip_s=round_trip_s,
        packet_loss=packet_loss,
        rate_mbps=1.0 / s_per_megabit if s_per_megabit else None,
        is_lower_bound=full_s_per_megabit <= _FULL_LINK_SHARE * s_per_megabit,
    )


def _encode_reading(reading: Reading) -> tuple[float, float, float]:
    """Returns numbers whose maximum over the ranks describes the worst reading."""
    return 1.0 / reading.rate_mbps, reading.latency_s, reading.deviation


def _decode_reading(figures: Figures) -> Reading | None:
    """Returns the lowest rate and the longest latency that any rank has read; None if none has a reading."""
    s_per_megabit, latency_s, deviation = figures[_READING].tolist()
    if not s_per_megabit:
        return None
    return Reading(rate_mbps=1.0 / s_per_megabit, latency_s=latency_s, deviation=deviation)


class ConsensusPolicy(Policy):
    """A policy that chooses codecs for collectives from measurements shared by all ranks.

    ``arguments`` is a string that differs between ranks if their constructor arguments do.
    """

    _reading: Reading | None = None  # of this rank's link

    def __init__(self, arguments: str) -> None:
        super().__init__()
        self._speeds = CodecSpeeds()
        self._model = GroupModel()
        self._history = CallHistory(self._speeds)
        self._history.add_to_digest(arguments)
        self._seen: dict[Shape, int] = {}  # calls
        self._agreed: dict[Shape, int] = {}  # calls whose outcome all ranks know
        self._calls = 0
        self._shared_at = 0  # the call after which measurements were last exchanged
        self._shares = False  # whether they are exchanged after the latest call
        self._learning = False  # whether that call was one of the first of its shape
        self._gap = 1  # calls between exchanges, at present
        self._interval = 1  # the gap while nothing is unexpected
        self._surprised = False  # whether the last exchange was unexpected although the link has not changed
        self._settled: dict[tuple[object, ...], Codec] = {}  # cached choices, until the next exchange

    def _count_call(self, send: Send) -> tuple[int, int]:
        """Counts a call, and notes whether its shape is still so new that every call is exchanged.

        Returns the number of calls of this shape, this one included, and of those agreed on.
        """
        shape = shape_of(send)
        self._calls += 1
        num_calls = self._seen.get(shape, 0) + 1
        self._seen[shape] = num_calls
        num_agreed = self._agreed.get(shape, 0)
        awaits_outcomes = num_agreed < _LEARNING_CALLS and num_calls <= _PATIENCE_CALLS
        self._learning = num_calls <= _LEARNING_CALLS or awaits_outcomes
        return num_calls, num_agreed

    def _record_choice(self, send: Send, codec: Codec, *, changed: bool) -> None:
        """Records the codec of the call, and whether measurements are exchanged after it."""
        if changed:
            self._gap = max(1, self._interval // _MIN_INTERVAL)  # measure the new codec soon
            self._history.add_to_digest(f"{send.kind} {send.numel} {send.round} {codec}")
        self._shares = self._learning or changed or self._calls - self._shared_at >= self._gap
        if self._shares:
            self._shared_at = self._calls
        self._history.begin(send, codec)

    def believe(self, *, rate_mbps: float, latency_s: float = 0.0) -> None:
        """Assumes this link for collectives until the first call measures it; pass the same at all ranks.

        `explain` and the first call then use it, with codec speeds measured here.

        Args:
            rate_mbps: What a rank can send, in Mbit/s.
            latency_s: Seconds of a message without bytes.
        """
        if not 0.0 < rate_mbps < math.inf or not 0.0 <= latency_s < math.inf:
            raise ValueError(
                f"policy: expected rate_mbps above 0 and latency_s of at least 0, "
                f"got {rate_mbps} and {latency_s}"
            )
        self._model.believe(rate_mbps, latency_s)
        self._history.add_to_digest(f"{rate_mbps} {latency_s}")
        self._settled.clear()

    def link_estimate(self) -> LinkEstimate | None:
        """Returns the link of collectives that all ranks agreed on, None before the first agreement.

        Its latency is that of a phase, in which every rank waits for the others once. Between machines it is
        a `dance.bandwidth.TcpEstimate`.
        """
        estimate = self._model.link.estimate()
        path = self._model.path
        if estimate is None or path is None:
            return estimate
        if path.is_distant:
            rate_mbps = estimate.rate_mbps
            if path.rate_mbps and not self._model.link.is_read:  # whole calls show little of the rate
                rate_mbps = path.rate_mbps
            estimate = LinkEstimate(rate_mbps=rate_mbps, latency_s=path.round_trip_s)
        return add_path(estimate, path)

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        if send.is_collective:
            self._history.observe(send, codec, outcome)

    def observe_link(self, reading: Reading | None) -> None:
        self._reading = reading

    def shares(self, call: int) -> bool:
        """Returns whether ranks exchange measurements after ``call``, the latest one passed to `choose`.

        They do after the first calls of every shape and after changes, then less and less often, down to
        every 8th to 32nd call, so that exchanges take about 1 % of the calls' time; more often again after
        unexpected measurements.
        """
        return self._shares

    def figures(self) -> Figures:
        """Returns this rank's measurements since the last agreement; the first time measures codec speeds."""
        return self._history.figures(self._reading)

    def agree(self, figures: Figures) -> None:
        """Learns from the reduced measurements. Raises ValueError at all ranks if their decisions differ."""
        calls = self._history.read(figures)
        self._model.speeds = dict(self._history.agreed_speeds)
        self._settled.clear()
        if not calls:
            return
        self._model.path = _decode_path(figures)
        for call in calls:
            shape = shape_of(call.send)
            self._agreed[shape] = self._agreed.get(shape, 0) + 1
        previous_regime = self._model.regime  # counts the changes of the link
        surprise = self._model.learn(calls, _decode_reading(figures))
        unexpected = surprise >= 1.0  # more than noise explains
        link_changed = self._model.regime != previous_regime
        if link_changed:
            self._history.forget_costs()
        mean_s = sum(call.seconds for call in calls) / len(calls)
        wire_s = self._model.link.predict_s(figures.nbytes)
        exchange_s = _EXCHANGE_S if wire_s is None else _EXCHANGE_S + wire_s
        self._schedule_exchanges(mean_s, exchange_s, unexpected=unexpected, link_changed=link_changed)

    def _schedule_exchanges(
        self, call_s: float, exchange_s: float, *, unexpected: bool, link_changed: bool
    ) -> None:
        """Sets the gap to the next exchange: short after news, then doubling until exchanges cost little."""
        self._interval = _MIN_INTERVAL
        while self._interval < _MAX_INTERVAL and self._interval * call_s * _EXCHANGE_SHARE < exchange_s:
            self._interval *= 2
        if link_changed or self._learning or (unexpected and not self._surprised):
            self._gap = self._interval // _MIN_INTERVAL
        else:  # a second surprise without a change of the link is noise
            self._gap = min(2 * self._gap, self._interval)
        self._surprised = unexpected and not link_changed

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a resumed run, without measurements that are not agreed on yet."""
        call_counts = []
        for shape, num_calls in self._seen.items():
            call_counts.append([list(shape), num_calls, self._agreed.get(shape, 0)])
        snapshot = _ConsensusSnapshot(
            model=self._model.state_dict(),
            ledger=self._history.state_dict(),
            seen=call_counts,
            calls=self._calls,
            gaps=[self._gap, self._interval],
            alarmed=self._surprised,
        )
        return {**super().state_dict(), **snapshot}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        snapshot = cast(_ConsensusSnapshot, state)
        self._model.load_state_dict(snapshot["model"])
        self._history.load_state_dict(snapshot["ledger"])
        self._seen = {Shape(*shape): num_calls for shape, num_calls, _ in snapshot["seen"]}
        self._agreed = {Shape(*shape): num_agreed for shape, _, num_agreed in snapshot["seen"]}
        self._calls = snapshot["calls"]
        self._shared_at = self._calls
        self._gap, self._interval = snapshot["gaps"]
        self._surprised = snapshot["alarmed"]
        self._settled.clear()
