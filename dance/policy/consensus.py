"""Adaptive policies for collectives: the measurements that ranks exchange to make the same decisions.

The exchange reduces one float64 vector to its elementwise maximum. For each recent call it holds: the
duration and the mean of similar calls (both negated, to get the minimum), the sum of the call's parts, and
the transfer time per byte. Then follow the speed of each codec, the kernel's figures of the link, the number
of the latest call, and a digest of all decisions with its negation, which shows whether the ranks made the
same ones.

Waiting for stragglers must not count against the codec. The shortest duration is that of the last rank to
start, which waits for no one. It shows the speed of the link, but understates the cost of a compressed call:
the others' messages have already arrived at that rank, while the others still wait for its message. So the
cost is the mean over many calls, at the rank where that mean is lowest.
"""

from __future__ import annotations

import hashlib
import math
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from dance.bandwidth import LinkEstimate
from dance.bandwidth.meter import add_path
from dance.base.snapshot import Copyable
from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeeds, Speed
from dance.policy.base import Figures, Outcome, Policy, Send, Shape, plan_of, shape_of
from dance.policy.candidates import CALL_S
from dance.policy.model import AgreedCall, GroupModel

# Calls that are remembered: more than occur from one exchange until the result of the next one is delivered.
# Outcomes of older calls are ignored.
_CALLS = 64
_MEAN_CALLS = 8  # calls averaged to estimate a call's cost
_STALL = 4.0  # a call counts for at most this many times the fastest one in the mean
_MISSING = -1e30  # less than any measurement, and finite, so that sums do not overflow
_CODECS = 24  # slots for codec speeds: candidates with and without feedback
_ROWS = 4
_PATH = slice(-7, -3)
_LENGTH = _ROWS * _CALLS + 2 * _CODECS + 7  # fixed (2,488 bytes): the all-reduce works even if ranks disagree
_DIGEST_NBYTES = 6  # exact in a float64
_LEARNING_CALLS = 3  # measurements are exchanged after each of the first calls of a shape ...
_PATIENCE_CALLS = 16  # ... and up to this one if their outcomes arrive late
_EXCHANGE_S = 3e-4  # estimated time of an exchange and a new decision, without the wire
_EXCHANGE_SHARE = 0.01  # share of the calls' time that exchanges may take
_GAPS = (8, 32)  # least and most calls between exchanges while nothing is unexpected


class CallHistory(Copyable):
    """This rank's measurements of recent calls and codec speeds, as a vector to reduce over all ranks.

    All ranks call `begin` and `read` in the same order; `observe` may be called on any thread.
    """

    _recreated: ClassVar = {"_lock": threading.Lock}

    def __init__(self, speeds: CodecSpeeds | None = None) -> None:
        self.speeds = CodecSpeeds() if speeds is None else speeds
        self.agreed_speeds: dict[tuple[Codec, bool, str], Speed] = {}
        self._codecs: list[tuple[Codec, bool, str]] = []  # whose speeds are exchanged, in this order
        self._calls: list[tuple[Send, Codec] | None] = [None] * _CALLS
        self._figures = np.full((_ROWS, _CALLS), _MISSING)  # rows as in the module docstring
        self._seconds: dict[tuple[Shape, Codec], deque[float]] = {}  # of the latest calls
        self.digest = ""
        """Digest of all decisions so far."""
        self._latest: Send | None = None
        self._path: PathEstimate | None = None
        self._lock = threading.Lock()

    def add_to_digest(self, text: str) -> None:
        """Adds a decision to the digest that ranks compare."""
        self.digest = hashlib.blake2s((self.digest + text).encode()).hexdigest()

    def add_codecs(self, codecs: Sequence[Codec], send: Send) -> None:
        """Includes the speeds of ``codecs`` in all later exchanges."""
        for codec in codecs:
            key = (codec, send.feedback, send.device)
            if key not in self._codecs:
                if len(self._codecs) == _CODECS:
                    raise ValueError(
                        f"policy: expected at most {_CODECS} candidates, with and without feedback "
                        f"together; {codec} is one more"
                    )
                self._codecs.append(key)

    def begin(self, send: Send, codec: Codec) -> None:
        """Reserves a slot for the outcome of a call whose codec has just been chosen."""
        slot = send.round % _CALLS
        with self._lock:
            self._calls[slot] = (send, codec)
            self._figures[:, slot] = _MISSING
        self._latest = send

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        """Adds a call's outcome at this rank, unless the call was agreed on or dropped meanwhile."""
        slot = send.round % _CALLS
        with self._lock:
            if self._calls[slot] != (send, codec):
                return
            self._path = outcome.path
            parts = plan_of(send, codec)
            self._figures[0, slot] = -outcome.seconds
            self._figures[1, slot] = -self._mean_s(send, codec, outcome.seconds)
            if parts.algorithm == "direct":
                return
            if outcome.wire_s is not None:
                parts_s = CALL_S + outcome.encode_s + outcome.wire_s + outcome.decode_s
                self._figures[2, slot] = min(outcome.seconds, parts_s)
                self._figures[3, slot] = outcome.wire_s / max(1, outcome.wire_bytes)
            if (codec, send.feedback, send.device) in self._codecs and parts.encoded and parts.decoded:
                encode_s, decode_s = outcome.encode_s / parts.encoded, outcome.decode_s / parts.decoded
                speed = Speed(encode_s=encode_s, decode_s=decode_s)
                self.speeds.observe(codec, speed, feedback=send.feedback, device=send.device)

    def _mean_s(self, send: Send, codec: Codec, seconds: float) -> float:
        """Returns the mean of the latest calls of this shape and codec, without the first, which was cold."""
        key = (shape_of(send), codec)
        if key not in self._seconds:
            self._seconds[key] = deque(maxlen=_MEAN_CALLS)
            return seconds
        latest = self._seconds[key]
        latest.append(seconds)
        most_s = _STALL * min(latest)
        return sum(min(each, most_s) for each in latest) / len(latest)

    def forget_costs(self) -> None:
        """Drops the seconds of earlier calls, because the link has changed."""
        with self._lock:
            for latest in self._seconds.values():
                latest.clear()

    def figures(self) -> Figures:
        """Returns this rank's vector; measures the speeds of new codecs."""
        vector = np.zeros(_LENGTH)
        with self._lock:
            vector[: _ROWS * _CALLS] = self._figures.ravel()
            for k, (codec, feedback, device) in enumerate(self._codecs):
                speed = self.speeds.of(codec, feedback=feedback, device=device)
                vector[_ROWS * _CALLS + 2 * k :][:2] = speed.encode_s, speed.decode_s
        vector[_PATH] = _path_figures(self._path)
        vector[-3] = 0 if self._latest is None else self._latest.round
        vector[-2] = number = self._digest_number()
        vector[-1] = -number
        return vector

    def read(self, figures: Figures) -> list[AgreedCall]:
        """Returns the calls that are new in an agreed vector, in order.

        Raises ValueError if ranks have decided differently.
        """
        if figures.shape != (_LENGTH,) or figures[-2] != -figures[-1]:  # largest and smallest digest
            raise ValueError(
                "policy: the ranks of this group have decided differently; give all of them a policy with "
                "the same arguments and state, one policy a group, and the same calls in the same order"
            )
        speeds = figures[_ROWS * _CALLS : _PATH.start].reshape(-1, 2).tolist()
        for key, (encode_s, decode_s) in zip(self._codecs, speeds, strict=False):
            if encode_s == decode_s == 0.0 and not isinstance(key[0], Uncompressed):
                continue  # the codec was added after this exchange began
            self.agreed_speeds[key] = Speed(encode_s=encode_s, decode_s=decode_s)
        calls: list[AgreedCall] = []
        with self._lock:
            agreed = figures[: _ROWS * _CALLS].reshape(_ROWS, _CALLS)
            for slot in np.flatnonzero(agreed[0] > _MISSING).tolist():
                call = self._calls[slot]
                # Already read (this exchange began before the last one had ended), or a later call's slot.
                if call is None or call[0].round > figures[-3]:
                    continue
                seconds, mean_s, parts_s, wire_s = agreed[:, slot].tolist()
                calls.append(
                    AgreedCall(
                        send=call[0],
                        codec=call[1],
                        seconds=-seconds,
                        cost_s=max(-mean_s, parts_s),
                        wire_s_per_byte=wire_s if wire_s > _MISSING else None,
                    )
                )
                self._calls[slot] = None
                self._figures[:, slot] = _MISSING
        return sorted(calls, key=lambda call: call.send.round)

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
        self._calls = [None] * _CALLS
        self._figures[:] = _MISSING


def _path_figures(path: PathEstimate | None) -> tuple[float, float, float, float]:
    """Returns numbers whose maximum over the ranks describes the worst link."""
    if path is None:
        return 0.0, 0.0, 0.0, 0.0
    megabit_s = 1.0 / path.rate_mbps if path.rate_mbps else 0.0
    return path.round_trip_s, path.packet_loss, megabit_s, 0.0 if path.is_lower_bound else megabit_s


def _agreed_path(figures: Figures) -> PathEstimate | None:
    round_trip_s, packet_loss, megabit_s, full_megabit_s = figures[_PATH].tolist()
    if not round_trip_s:
        return None
    return PathEstimate(
        round_trip_s=round_trip_s,
        packet_loss=packet_loss,
        rate_mbps=1.0 / megabit_s if megabit_s else None,
        is_lower_bound=full_megabit_s <= 0.9 * megabit_s,
    )


class ConsensusPolicy(Policy):
    """A policy that chooses codecs for collectives from measurements shared by all ranks.

    ``arguments`` is a string that differs between ranks if their constructor arguments do.
    """

    def __init__(self, arguments: str) -> None:
        super().__init__()
        self._speeds = CodecSpeeds()
        self._model = GroupModel()
        self._history = CallHistory(self._speeds)
        self._history.add_to_digest(arguments)
        self._seen: dict[Shape, int] = {}  # calls
        self._agreed: dict[Shape, int] = {}  # calls whose outcome all ranks know
        self._calls = self._shared_at = 0
        self._shares = self._learning = False
        self._gap = self._interval = 1  # calls between exchanges: now, and if nothing is unexpected
        self._surprised = False  # whether the last exchange was unexpected although the link has not changed
        self._settled: dict[Any, Codec] = {}  # cached choices, valid until the next exchange

    def _count_call(self, send: Send) -> tuple[int, int]:
        """Returns the number of calls of this shape, this one included, and of those agreed on."""
        shape = shape_of(send)
        self._calls += 1
        seen = self._seen[shape] = self._seen.get(shape, 0) + 1
        agreed = self._agreed.get(shape, 0)
        self._learning = seen <= _LEARNING_CALLS or (agreed < _LEARNING_CALLS and seen <= _PATIENCE_CALLS)
        return seen, agreed

    def _record_choice(self, send: Send, codec: Codec, *, changed: bool) -> None:
        """Records the codec of the call, and whether measurements are exchanged after it."""
        if changed:
            self._gap = max(1, self._interval // _GAPS[0])  # measure the new codec soon
            self._history.add_to_digest(f"{send.kind} {send.numel} {send.round} {codec}")
        self._shares = self._learning or changed or self._calls - self._shared_at >= self._gap
        if self._shares:
            self._shared_at = self._calls
        self._history.begin(send, codec)

    def believe(self, *, rate_mbps: float, latency_s: float = 0.0) -> None:
        """Assumes this link for collectives until the first call measures it; pass the same at all ranks.

        `explain` and the first call then use it, with codec speeds measured here.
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
            estimate = LinkEstimate(
                rate_mbps=path.rate_mbps or estimate.rate_mbps, latency_s=path.round_trip_s
            )
        return add_path(estimate, path)

    def observe(self, send: Send, codec: Codec, outcome: Outcome) -> None:
        if send.is_collective:
            self._history.observe(send, codec, outcome)

    def shares(self, call: int) -> bool:
        """Returns whether ranks exchange measurements after ``call``, the latest one passed to `choose`.

        They do after the first calls of every shape and after changes, then less and less often, down to
        every 8th to 32nd call, so that exchanges take about 1 % of the calls' time; more often again after
        unexpected measurements.
        """
        return self._shares

    def figures(self) -> Figures:
        """Returns this rank's measurements since the last agreement; the first time measures codec speeds."""
        return self._history.figures()

    def agree(self, figures: Figures) -> None:
        """Learns from the reduced measurements. Raises ValueError at all ranks if their decisions differ."""
        calls = self._history.read(figures)
        self._model.speeds = dict(self._history.agreed_speeds)
        self._settled.clear()
        if not calls:
            return
        self._model.path = _agreed_path(figures)
        for call in calls:
            shape = shape_of(call.send)
            self._agreed[shape] = self._agreed.get(shape, 0) + 1
        regime = self._model.regime
        unexpected = self._model.learn(calls) >= 1.0
        link_changed = self._model.regime != regime
        if link_changed:
            self._history.forget_costs()
        mean_s = sum(call.seconds for call in calls) / len(calls)
        exchange_s = _EXCHANGE_S + (self._model.link.predict_s(figures.nbytes) or 0.0)
        self._interval = _GAPS[0]
        while self._interval < _GAPS[1] and self._interval * mean_s * _EXCHANGE_SHARE < exchange_s:
            self._interval *= 2
        if link_changed or self._learning or (unexpected and not self._surprised):
            self._gap = self._interval // _GAPS[0]
        else:  # a second surprise without a change of the link is noise
            self._gap = min(2 * self._gap, self._interval)
        self._surprised = unexpected and not link_changed

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a resumed run, without measurements that are not agreed on yet."""
        return {
            **super().state_dict(),
            "model": self._model.state_dict(),
            "ledger": self._history.state_dict(),
            "seen": [[list(shape), seen, self._agreed.get(shape, 0)] for shape, seen in self._seen.items()],
            "calls": self._calls,
            "gaps": [self._gap, self._interval],
            "alarmed": self._surprised,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._model.load_state_dict(state["model"])
        self._history.load_state_dict(state["ledger"])
        self._seen = {Shape(*shape): seen for shape, seen, _ in state["seen"]}
        self._agreed = {Shape(*shape): agreed for shape, _, agreed in state["seen"]}
        self._calls = self._shared_at = state["calls"]
        self._gap, self._interval = state["gaps"]
        self._surprised = state["alarmed"]
        self._settled.clear()
