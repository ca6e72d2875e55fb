"""Adaptive policies for collectives: the measurements that ranks exchange to make the same decisions.

The exchange reduces one float64 vector to its elementwise maximum. For each recent call it holds: the median
duration of the latest like calls (negated, to get the minimum), the sum of the call's parts, and the transfer
time per byte. Then follow the speed of each family, the kernel's figures of the link, the reading of its
meters, the number of the latest call, and a digest of all decisions with its negation, which shows whether
the ranks made the same ones.

Waiting for stragglers must not count against the codec, so the duration is that of the rank that waits least.
That understates a compressed call, whose messages have already arrived at the last rank to start. So a call
counts for at least its parts at the slowest rank.

The number of a call is ``send.round``. Speeds are kept with and without error feedback, which changes them.
"""

from __future__ import annotations

import hashlib
import math
import threading
from collections.abc import Mapping, Sequence
from statistics import fmean, median_low
from typing import Any, ClassVar

import numpy as np

from dance.bandwidth import LinkEstimate
from dance.bandwidth.meter import add_path
from dance.bandwidth.reading import Reading
from dance.base.snapshot import Copyable
from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeed, CodecSpeeds
from dance.policy.base import Figures, Outcome, Policy, Send, Shape, plan_of, shape_of
from dance.policy.candidates import CALL_S, family_of
from dance.policy.model import AgreedCall, GroupModel

# Calls that are remembered: more than occur from one exchange until the result of the next one is delivered.
# Outcomes of older calls are ignored.
_CALL_SLOTS = 64
_MEDIAN_CALLS = 3
_MISSING = -1e30  # less than any measurement, and finite, so that sums do not overflow
_CODEC_SLOTS = 24  # slots for codec speeds: families with and without feedback

# Rows of the table of calls, which has one column per slot.
_ROWS = 3
_MINUS_SECONDS, _PARTS_S, _WIRE_S_PER_BYTE = range(_ROWS)

# Fields of the vector. Its length is fixed (2,000 bytes), so the all-reduce works even if ranks disagree.
_CALLS = slice(0, _ROWS * _CALL_SLOTS)
_SPEEDS = slice(_CALLS.stop, _CALLS.stop + 2 * _CODEC_SLOTS)
_PATH = slice(_SPEEDS.stop, _SPEEDS.stop + 4)
_READING = slice(_PATH.stop, _PATH.stop + 3)
_LATEST_CALL = _READING.stop
_DIGEST = _LATEST_CALL + 1
_MINUS_DIGEST = _DIGEST + 1
_LENGTH = _MINUS_DIGEST + 1

_DIGEST_NBYTES = 6  # exact in a float64
_LEARNING_CALLS = 3  # measurements are exchanged until a shape and family have so many ...
_PATIENCE_CALLS = 16  # ... but only after so many of their calls
_EXCHANGE_S = 1e-3  # estimated time of an exchange and a new decision, without the wire
_EXCHANGE_SHARE = 0.01  # share of the calls' time that exchanges may take
# Calls between later exchanges.
_MIN_INTERVAL = 8
_MAX_INTERVAL = 32
_FULL_LINK_SHARE = 0.9  # the lowest rate is exact if a link that the traffic has filled is nearly as slow


class CallHistory(Copyable):
    """This rank's measurements of recent calls and codec speeds, as a vector to reduce over all ranks.

    All ranks call `begin` and `read` in the same order; `observe` may be called on any thread.
    """

    _attribute_factories: ClassVar = {"_lock": threading.Lock, "_outcomes": dict}  # a copy gets new ones
    _path: PathEstimate | None = None  # a pickle may lack it

    def __init__(self) -> None:
        self.speeds = CodecSpeeds()
        self._codecs: list[tuple[Codec, bool, str]] = []  # whose speeds are exchanged, in this order
        self._calls: list[tuple[Send, Codec] | None] = [None] * _CALL_SLOTS
        self._outcomes: dict[int, tuple[Send, Codec, Outcome]] = {}  # by slot, in the order of their ends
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
            key = (family_of(codec), send.feedback, send.device)
            if key not in self._codecs:
                self._codecs.append(key)
        if len(self._codecs) > _CODEC_SLOTS:
            raise ValueError(f"policy: expected at most {_CODEC_SLOTS} candidates, got {len(self._codecs)}")

    def begin(self, send: Send, codec: Codec) -> None:
        """Reserves a slot for the outcome of a call whose codec has just been chosen."""
        slot = send.round % _CALL_SLOTS
        with self._lock:
            self._calls[slot] = (send, codec)
            self._outcomes.pop(slot, None)
        self._latest = send

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        """Adds a call's outcome at this rank, unless the call was agreed on or dropped meanwhile."""
        slot = send.round % _CALL_SLOTS
        with self._lock:
            if self._calls[slot] == (send, codec):
                self._path = outcome.path
                self._outcomes[slot] = (send, codec, outcome)
                self._observe_speed(send, codec, outcome)

    def _observe_speed(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        """Updates the family's seconds per element, if ranks exchange them and the call coded both ways."""
        family = family_of(codec)
        call_plan = plan_of(send, codec)
        if call_plan.encoded and call_plan.decoded and (family, send.feedback, send.device) in self._codecs:
            encode_s = outcome.encode_s / call_plan.encoded
            decode_s = outcome.decode_s / call_plan.decoded
            speed = CodecSpeed(encode_s=encode_s, decode_s=decode_s)
            self.speeds.observe(family, speed, feedback=send.feedback, device=send.device)

    def _tabulate_calls(self) -> Figures:
        table = np.full((_ROWS, _CALL_SLOTS), _MISSING)
        durations_s: dict[tuple[Shape, int, Codec], list[float]] = {}
        for slot, (send, codec, outcome) in self._outcomes.items():
            like_s = durations_s.setdefault((shape_of(send), send.numel, codec), [])
            like_s.append(outcome.seconds)
            table[_MINUS_SECONDS, slot] = -median_low(like_s[-_MEDIAN_CALLS:])
            if outcome.wire_s is not None:
                parts_s = CALL_S + outcome.encode_s + outcome.wire_s + outcome.decode_s
                table[_PARTS_S, slot] = min(outcome.seconds, parts_s)
                table[_WIRE_S_PER_BYTE, slot] = outcome.wire_s / max(1, outcome.wire_bytes)
        return table

    def figures(self, reading: Reading | None = None) -> Figures:
        """Returns this rank's vector; measures the speeds of new codecs."""
        vector = np.zeros(_LENGTH)
        speed_rows = vector[_SPEEDS].reshape(_CODEC_SLOTS, 2)  # a view
        with self._lock:
            vector[_CALLS] = self._tabulate_calls().ravel()
            for slot, (codec, feedback, device) in enumerate(self._codecs):
                speed = self.speeds.of(codec, feedback=feedback, device=device)
                speed_rows[slot] = (speed.encode_s, speed.decode_s)
        vector[_PATH] = _encode_path(self._path)
        if reading is not None:  # the maxima describe the worst reading
            vector[_READING] = 1.0 / reading.rate_mbps, reading.latency_s, reading.deviation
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
        with self._lock:
            return sorted(self._pop_agreed_calls(figures), key=lambda call: call.send.round)

    def read_speeds(self, figures: Figures) -> dict[tuple[Codec, bool, str], CodecSpeed]:
        """Returns the speeds at the slowest rank, except of codecs that are newer than the exchange."""
        speed_rows = figures[_SPEEDS].reshape(_CODEC_SLOTS, 2).tolist()
        return {
            key: CodecSpeed(encode_s=encode_s, decode_s=decode_s)
            for key, (encode_s, decode_s) in zip(self._codecs, speed_rows, strict=False)
            if encode_s or decode_s
        }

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
            minus_seconds, parts_s, wire_s_per_byte = table[:, slot].tolist()
            call = AgreedCall(
                send=send,
                codec=codec,
                seconds=max(-minus_seconds, parts_s),
                wire_s_per_byte=wire_s_per_byte if wire_s_per_byte > _MISSING else None,
            )
            calls.append(call)
            self._calls[slot] = None
            self._outcomes.pop(slot, None)
        return calls

    def _digest_number(self) -> int:
        """Returns a digest of all decisions and the latest call that fits into a float64."""
        send = self._latest
        text = "" if send is None else f"{send.kind} {send.round} {send.numel} {send.world} {send.dtype}"
        digest = hashlib.blake2s((self.digest + text).encode()).digest()
        return int.from_bytes(digest[:_DIGEST_NBYTES], "little")

    def state_dict(self) -> dict[str, Any]:
        return {
            "digest": self.digest,
            "coded": [[str(codec), feedback, device] for codec, feedback, device in self._codecs],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.digest = state["digest"]
        self._codecs = [(to_codec(text), feedback, device) for text, feedback, device in state["coded"]]
        self._latest = None
        self._calls = [None] * _CALL_SLOTS
        self._outcomes.clear()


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
        self._model = GroupModel()
        self._history = CallHistory()
        self._history.add_to_digest(arguments)
        self._calls = 0
        self._shared_at = 0  # the call after which measurements were last exchanged
        self._interval = _MIN_INTERVAL
        self._settled: dict[tuple[object, ...], Codec] = {}  # cached choices, until the next exchange

    def _record_choice(self, send: Send, codec: Codec, *, changed: bool = False, trial: bool = False) -> None:
        """Records the codec of a collective, and whether measurements are exchanged after it."""
        self._calls += 1
        record = self._model.get_record(send, codec)
        record.num_calls += 1
        is_new = record.num_factors < _LEARNING_CALLS and record.num_calls <= _PATIENCE_CALLS
        if changed and not trial:
            self._interval = 2  # the choice may rest on a lucky call, so it is checked soon
        if changed:
            self._history.add_to_digest(f"{send.kind} {send.numel} {send.round} {codec}")
        if is_new or changed or self._calls - self._shared_at >= self._interval:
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
        self._model.believe(Reading(rate_mbps=rate_mbps, latency_s=latency_s))
        self._history.add_to_digest(f"{rate_mbps} {latency_s}")
        self._settled.clear()

    def link_estimate(self) -> LinkEstimate | None:
        """Returns the link of collectives that all ranks agreed on, None before the first agreement.

        Its latency is that of a phase, in which every rank waits for the others once. Between machines it is
        a `dance.bandwidth.TcpEstimate`.
        """
        link = self._model.link
        path = self._model.path
        if link is None:
            return None
        estimate = LinkEstimate(rate_mbps=link.rate_mbps, latency_s=link.latency_s, deviation=link.deviation)
        if path is None:
            return estimate
        if path.is_distant:
            rate_mbps = link.rate_mbps
            if path.rate_mbps and self._model.source != "read":  # whole calls show little of the rate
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

        They do after the first calls of every shape and family, and after changes. Otherwise they do after
        every 8th to 32nd call, so that exchanges take about 1 % of the calls' time.
        """
        return self._shared_at == self._calls

    def figures(self) -> Figures:
        """Returns this rank's measurements since the last agreement; the first time measures codec speeds."""
        return self._history.figures(self._reading)

    def agree(self, figures: Figures) -> None:
        """Learns from the reduced measurements. Raises ValueError at all ranks if their decisions differ."""
        calls = self._history.read(figures)
        self._model.speeds.update(self._history.read_speeds(figures))
        self._settled.clear()
        if not calls:
            return
        self._model.path = _decode_path(figures)
        self._model.learn(calls, _decode_reading(figures))
        assert self._model.link is not None
        exchange_s = _EXCHANGE_S + self._model.link.predict_s(figures.nbytes)
        call_s = max(fmean(call.seconds for call in calls), CALL_S)
        num_calls = exchange_s / _EXCHANGE_SHARE / call_s
        self._interval = round(min(max(num_calls, _MIN_INTERVAL), _MAX_INTERVAL, 2 * self._interval))

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a resumed run, without measurements that are not agreed on yet."""
        return {
            **super().state_dict(),
            "model": self._model.state_dict(),
            "ledger": self._history.state_dict(),
            "calls": self._calls,
            "gaps": [self._calls - self._shared_at, self._interval],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._model.load_state_dict(state["model"])
        self._history.load_state_dict(state["ledger"])
        num_unshared, self._interval = state["gaps"]
        self._calls = state["calls"]
        self._shared_at = self._calls - num_unshared
        self._settled.clear()
