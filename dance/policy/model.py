"""Model of the time that a collective takes with each codec; all ranks of a group have the same one.

A call's time is coding plus transfer, corrected by measured calls. The transfer of compressed calls is timed
separately. Torch's uncompressed (direct) collectives are timed as a whole, so they have their own meter. Both
use one link: a meter without recent measurements is scaled by the change that the other saw meanwhile.

Between distant ranks the kernel knows the round trip. A call's round trips are taken off all measurements,
and added to all predictions, so that they do not count as a low rate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from statistics import median
from typing import Any

from dance.bandwidth import LinkMeter
from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.speed import Speed
from dance.plan import Plan
from dance.policy.base import Cost, Send, Shape, plan_of, shape_of
from dance.policy.candidates import call_cost

# Part of a phase's time that may be latency, while only one size has been measured.
_LATENCY_S = 5e-4
_STALLS = 1.5  # waiting for the next chunk may take this many times this rank's coding
_CALM = 1.25  # times within this factor count as equal
_ALIKE = 1.5  # sizes within this factor are too close to separate latency from rate
_DRIFT = 3.0  # a prediction that moves by more than this factor shows a link change, not a poor fit
_UNCERTAIN = 2  # measurements, the cold one included, up to which a prediction may be too high
_LATEST = 5  # measurements whose median is the correction
_COLD = 2.0  # a first call, slowed by page faults, counts for up to this factor of its prediction ...
_COLDEST = 4.0  # ... and later ones may be faster by this factor
_BELIEVED_NBYTES = (1 << 10, 1 << 14, 1 << 18, 1 << 22)  # sizes of the synthetic measurements in `believe`
_UNRESOLVED = 0.05  # share of the latency below which a transfer cannot be timed
_REDUCTIONS = ("all_reduce", "reduce_scatter")  # other collectives time a payload from the request for it
_LEAST = 0.3  # lower bound on a corrected prediction, as a share of the uncorrected one


@dataclass(frozen=True, kw_only=True)
class AgreedCall:
    """Measurements of one call that all ranks agreed on.

    seconds: at the rank that started last. cost_s: mean of similar calls. wire_s_per_byte: at the slowest
    rank; None if the call was direct or no rank timed its wire.
    """

    send: Send
    codec: Codec
    seconds: float
    cost_s: float
    wire_s_per_byte: float | None


class _Transport:
    """Compressed messages or torch's own collectives: a meter of the link, and its latest measurement."""

    def __init__(self) -> None:
        self.meter = LinkMeter()
        self.cold = False  # whether the meter has only the first call
        self.at = 0  # the model's time of the latest measurement
        self.num_bytes = 0  # of the latest measurement
        self.coding_s = 0.0  # per phase, in the latest measurement
        # The other transport's prediction for these bytes at that time, and the changes it had seen.
        self.other: tuple[float, int] | None = None

    @property
    def known(self) -> bool:
        return self.meter.num_observations > 0

    def state_dict(self) -> dict[str, Any]:
        return {**vars(self), "meter": self.meter.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.meter.load_state_dict(state["meter"])
        other = state["other"]
        vars(self).update(state, meter=self.meter, other=None if other is None else tuple(other))


@dataclass(kw_only=True)
class Correction:
    """Time that calls of one shape and codec took beyond the sum of their parts."""

    extras_s: list[float]  # in the latest measurements
    base_s: float  # the sum of the parts then
    count: int  # measurements since the link changed
    regime: int

    @property
    def extra_s(self) -> float:
        """The median, so that a stalled call has no effect."""
        return median(self.extras_s)


class GroupModel:
    """The link, the coding speeds and the corrections that all ranks agree on."""

    def __init__(self) -> None:
        self.speeds: dict[tuple[Codec, bool, str], Speed] = {}
        self._transports = {True: _Transport(), False: _Transport()}  # direct, compressed
        self._corrections: dict[tuple[Shape, Codec], Correction] = {}
        self._time = 0
        self.regime = 0
        """Number of link changes detected."""
        self.path: PathEstimate | None = None

    @property
    def knows_link(self) -> bool:
        return any(each.known for each in self._transports.values())

    @property
    def link(self) -> LinkMeter:
        """The meter with the latest measurement."""
        return max(self._transports.values(), key=lambda each: each.at).meter

    def latency_s(self, send: Send) -> float:
        """Returns the time of a call between distant ranks that no codec saves; 0 between near ones."""
        if self.path is None or not self.path.is_distant:
            return 0.0
        has_two_hops = send.kind == "all_reduce" and send.world > 2
        return self.path.round_trip_s * (1.5 if has_two_hops else 1.0)

    def measured(self, send: Send, codec: Codec) -> int:
        """Returns the number of measurements of this shape and codec since the link changed."""
        found = self._corrections.get((shape_of(send), codec))
        return found.count if found is not None and found.regime == self.regime else 0

    def cost(self, send: Send, codec: Codec, speed: Speed | None = None) -> Cost | None:
        """Returns the predicted cost of a call, None while the link is not measured.

        ``speed`` is used for a codec whose speed is not agreed on; None: coding takes no time.
        """
        if not self.knows_link:
            return None
        cost = self._corrected(send, codec, speed)
        latency_s = self.latency_s(send)
        return replace(cost, wire_s=(cost.wire_s or 0.0) + latency_s, total_s=cost.total_s + latency_s)

    def _corrected(self, send: Send, codec: Codec, speed: Speed | None = None) -> Cost:
        cost = self._parts(send, codec, speed)
        base_s = cost.total_s
        correction = self._nearest_correction(send, codec)
        extra_s = 0.0 if correction is None else correction.extra_s * min(1.0, base_s / correction.base_s)
        return replace(cost, total_s=max(base_s + extra_s, _LEAST * base_s))

    def least_s(self, send: Send, codec: Codec, cost: Cost) -> float:
        """Returns the least time that a call of predicted ``cost`` may take.

        A cold first call may take far longer than later ones. For a compressed call, time beyond its parts
        may be noise until it was measured warm twice. Before the first direct call, half a millisecond of the
        compressed calls' time may be latency, and their coding time may have been spent waiting for each
        other's next chunk. After a few direct calls, the uncertainty follows from their spread.
        """
        latency_s = self.latency_s(send)
        return latency_s + self._least_s(send, codec, replace(cost, total_s=cost.total_s - latency_s))

    def _least_s(self, send: Send, codec: Codec, cost: Cost) -> float:
        measured = self.measured(send, codec)
        if plan_of(send, codec).algorithm != "direct":
            if measured > _UNCERTAIN:
                return cost.total_s
            base_s = self._parts(send, codec).total_s
            return min(cost.total_s, base_s / _CALM if measured == 1 else base_s)
        compressed = self._transports[False]
        if measured > 1:
            return cost.total_s - self._uncertainty_s(send, codec)
        least_s = cost.total_s / (_COLDEST if measured else _COLD)
        if not compressed.known or compressed.cold:
            return least_s
        parts = plan_of(send, codec)
        seen_s = self._phase_s(False, compressed.num_bytes)
        wire_s = parts.phases * self._phase_s(False, max(1, parts.bytes_sent // parts.phases))
        wire_s *= max(0.0, 1.0 - _LATENCY_S / seen_s)
        wire_s *= max(1.0 / _COLDEST, 1.0 - _STALLS * compressed.coding_s / seen_s)
        return min(least_s, wire_s) if measured else wire_s

    def _uncertainty_s(self, send: Send, codec: Codec) -> float:
        found = self._corrections[shape_of(send), codec]
        if len(found.extras_s) == 1:
            return (found.base_s + found.extra_s) * (1.0 - 1.0 / _CALM)
        return (max(found.extras_s) - min(found.extras_s)) / 2.0 / math.sqrt(len(found.extras_s))

    def believe(self, rate_mbps: float, latency_s: float) -> None:
        """Assumes this link until a call has measured it."""
        transport = self._transports[False] = _Transport()
        for num_bytes in _BELIEVED_NBYTES:
            transport.meter.observe(num_bytes, latency_s + num_bytes * 8e-6 / rate_mbps)
        self._time += 1
        transport.cold, transport.at = True, self._time  # any call replaces it

    def learn(self, calls: Sequence[AgreedCall]) -> float:
        """Learns from calls, in the order in which they took place.

        Returns their largest difference from the prediction, in units of what noise explains.
        """
        groups: dict[tuple[Shape, Codec], list[AgreedCall]] = {}
        for call in calls:
            groups.setdefault((shape_of(call.send), call.codec), []).append(self._without_latency(call))
        return max(map(self._learn, groups.values()), default=0.0)

    def _without_latency(self, call: AgreedCall) -> AgreedCall:
        latency_s = self.latency_s(call.send)
        if not latency_s:
            return call
        least_s = _UNRESOLVED * latency_s
        byte_s = call.wire_s_per_byte
        if byte_s is not None and call.send.kind not in _REDUCTIONS:
            num_bytes = max(1, plan_of(call.send, call.codec).bytes_sent)
            byte_s = max(byte_s * num_bytes - latency_s, least_s) / num_bytes
        return replace(
            call,
            seconds=max(call.seconds - latency_s, least_s),
            cost_s=max(call.cost_s - latency_s, least_s),
            wire_s_per_byte=byte_s,
        )

    def _learn(self, calls: list[AgreedCall]) -> float:
        """Learns from calls of one shape and codec: their median if it is as predicted, else each of them."""
        latest = calls[-1]
        parts = plan_of(latest.send, latest.codec)
        direct, num_bytes = parts.algorithm == "direct", max(1, parts.bytes_sent // max(1, parts.phases))
        phases_s = [self._measured_phase_s(call, parts) for call in calls]
        surprise = 0.0
        if self.knows_link:
            factor = _factor(median(phases_s[-3:]), self._phase_s(direct, num_bytes))
            surprise = math.log(factor) / math.log(_CALM)
            if surprise >= 1.0 and (estimate := self.link.estimate()) is not None:
                surprise = min(surprise, math.log(factor) / max(3.0 * estimate.deviation, 1e-9))
        for seconds in phases_s if surprise >= 1.0 else [median(phases_s)]:
            self._observe_phase(direct, num_bytes, seconds)
        speed = self._speed(latest.send, latest.codec)
        coding_s = parts.encoded * speed.encode_s + parts.decoded * speed.decode_s
        self._transports[direct].coding_s = coding_s / max(1, parts.phases)
        self._correct(latest)
        return surprise

    def _measured_phase_s(self, call: AgreedCall, parts: Plan) -> float:
        """Returns the wire time of one phase of the call."""
        if parts.algorithm == "direct":
            seconds = call.seconds
        elif call.wire_s_per_byte is not None:
            seconds = call.wire_s_per_byte * parts.bytes_sent
        else:  # the wire was not timed: take what remains without coding
            cost = call_cost(parts, self._speed(call.send, call.codec), 0.0)
            seconds = max(call.seconds - cost.total_s, 0.1 * call.seconds)
        return seconds / max(1, parts.phases)

    def _observe_phase(self, direct: bool, num_bytes: int, seconds: float) -> None:
        own, other = self._transports[direct], self._transports[not direct]
        # Drop a cold first call, and measurements from before a change of the link.
        alike = not own.num_bytes or _factor(num_bytes, own.num_bytes) < _ALIKE
        if (own.cold and alike) or self._scale(direct) != 1.0:
            own.meter, other.other = LinkMeter(), None
        own.cold = own.at == 0
        self._time += 1
        own.at, own.num_bytes = self._time, num_bytes
        changes = own.meter.num_changes
        own.meter.observe(num_bytes, seconds)
        self.regime += own.meter.num_changes - changes
        if other.known:
            own.other = (self._phase_s(not direct, num_bytes), other.meter.num_changes)
            if other.other is None:
                other.other = (self._phase_s(direct, other.num_bytes), own.meter.num_changes)

    def _correct(self, call: AgreedCall) -> None:
        base_s = self._parts(call.send, call.codec).total_s
        key = (shape_of(call.send), call.codec)
        before = self._corrections.get(key)
        seconds, count, earlier_s = call.cost_s, 1, []
        if before is None:
            expected = self._corrected(call.send, call.codec)  # includes corrections of similar calls
            seconds = min(max(seconds, expected.total_s / _COLD), expected.total_s * _COLD)
        elif before.regime == self.regime:
            count = before.count + 1
            earlier_s = before.extras_s[1 - _LATEST :] if before.count > 1 else []  # the first was cold
        self._corrections[key] = Correction(
            extras_s=[*earlier_s, seconds - base_s], base_s=base_s, count=count, regime=self.regime
        )

    def _parts(self, send: Send, codec: Codec, speed: Speed | None = None) -> Cost:
        """Returns the cost of coding and wire, without correction."""
        parts = plan_of(send, codec)
        phases = max(1, parts.phases)
        wire_s = phases * self._phase_s(parts.algorithm == "direct", max(1, parts.bytes_sent // phases))
        return call_cost(parts, self._speed(send, codec, speed), wire_s)

    def _speed(self, send: Send, codec: Codec, speed: Speed | None = None) -> Speed:
        agreed = self.speeds.get((codec, send.feedback, send.device), speed)
        return Speed(encode_s=0.0, decode_s=0.0) if agreed is None else agreed

    def _phase_s(self, direct: bool, num_bytes: int) -> float:
        own, other = self._transports[direct], self._transports[not direct]
        if not own.known:
            return _predicted_s(other.meter, num_bytes)
        return _predicted_s(own.meter, num_bytes) * self._scale(direct)

    def _scale(self, direct: bool) -> float:
        """Returns how much slower the link became since this transport's latest measurement."""
        own, other = self._transports[direct], self._transports[not direct]
        if other.at < own.at or own.other is None:
            return 1.0
        then_s, changes = own.other
        now_s = _predicted_s(other.meter, own.num_bytes)
        least = _CALM if other.meter.num_changes > changes else _DRIFT
        return now_s / then_s if _factor(now_s, then_s) > least else 1.0

    def _nearest_correction(self, send: Send, codec: Codec) -> Correction | None:
        """Returns the correction of this shape and codec, or that of the most similar calls.

        Direct calls are similar to each other, and so are compressed ones of any codec; the nearest size is
        the most similar.
        """
        shape = shape_of(send)
        if (found := self._corrections.get((shape, codec))) is not None:
            return found
        direct = plan_of(send, codec).algorithm == "direct"
        similar = [
            (abs(other.octave - shape.octave), measured != codec, -correction.count, correction)
            for (other, measured), correction in self._corrections.items()
            if other._replace(octave=shape.octave) == shape and (measured.name == "none") == direct
        ]
        return min(similar, key=lambda each: each[:-1])[-1] if similar else None

    def state_dict(self) -> dict[str, Any]:
        return {
            "speeds": [
                [str(codec), feedback, device, speed.encode_s, speed.decode_s]
                for (codec, feedback, device), speed in self.speeds.items()
            ],
            "time": self._time,
            "regime": self.regime,
            "path": None if self.path is None else asdict(self.path),
            "direct": self._transports[True].state_dict(),
            "compressed": self._transports[False].state_dict(),
            "cells": [
                [list(shape), str(codec), *asdict(correction).values()]
                for (shape, codec), correction in self._corrections.items()
            ],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.speeds = {
            (to_codec(text), feedback, device): Speed(encode_s=encode_s, decode_s=decode_s)
            for text, feedback, device, encode_s, decode_s in state["speeds"]
        }
        self._time, self.regime = state["time"], state["regime"]
        self.path = PathEstimate(**state["path"]) if state.get("path") else None
        self._transports[True].load_state_dict(state["direct"])
        self._transports[False].load_state_dict(state["compressed"])
        names = [entry.name for entry in fields(Correction)]
        self._corrections = {
            (Shape(*shape), to_codec(text)): Correction(**dict(zip(names, values, strict=True)))
            for shape, text, *values in state["cells"]
        }


def _predicted_s(meter: LinkMeter, num_bytes: int) -> float:
    seconds = meter.predict_s(num_bytes)
    assert seconds is not None
    return max(seconds, 1e-9)


def _factor(a: float, b: float) -> float:
    return max(a, b) / max(min(a, b), 1e-9)
