"""The time that a collective takes with each codec; all ranks of a group have the same model.

A call takes its coding and its transfer, times a factor: the median of what recent calls of that shape and
family took, relative to that. The factor also shows by how much ``rice`` makes the values smaller than normal
ones.

The link is the slowest rank's reading of its meters. Where there is none, as with NCCL, a meter is fitted to
the calls. Torch's uncompressed (direct) collectives show no deliveries, so their factor is in seconds per
byte, and they replace the link only if their time jumps.

Between distant ranks the kernel knows the round trip. A call's round trips are taken off all measurements,
and added to all predictions, so that they do not count as a low rate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import median_low
from typing import Any, Literal

from dance.bandwidth import LinkMeter
from dance.bandwidth.reading import Reading, read_slowest
from dance.base.moved import offer_moved_classes
from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeed
from dance.plan import Plan
from dance.policy.base import NO_TIME, Cost, Send, Shape, plan_of, shape_of
from dance.policy.candidates import call_cost, family_of
from dance.policy.migration import convert_model, convert_pickled_model

_RECENT_ROUNDS = 16  # a factor that is no older counts ...
_EARLIER_CALLS = 3  # ... for so many calls in the next one
_CHANGE_RATIO = 2.0  # a reading that moves by more than this ratio shows a change of the link ...
_JUMP_RATIO = 3.0  # ... and so do direct calls, whose times are noisier
_HIDDEN_LATENCY_S = 5e-4  # of the time that seems to be transfer, so much may be latency ...
_STALL_FACTOR = 1.5  # ... and this multiple of the coding may be a wait for the sender's next chunk, ...
_MAX_STALL_SHARE = 0.75  # ... up to this share
_MIN_SHARE = 0.05  # of a time that remains when other parts are taken off it
_MIN_S = 1e-9  # keeps divisors above 0
_TWO_HOP_ROUND_TRIPS = 1.5  # of an all-reduce among more than two ranks
# Between distant ranks, only these send a payload without waiting for the receiver to request it. The wire
# time of all other collectives includes that round trip.
_REDUCTIONS = ("all_reduce", "reduce_scatter")


@dataclass(frozen=True, kw_only=True)
class AgreedCall:
    """Measurements of one call; ``wire_s_per_byte`` is of the slowest rank, and None if no rank timed it."""

    send: Send
    codec: Codec
    seconds: float
    wire_s_per_byte: float | None = None

    @property
    def is_direct(self) -> bool:
        return isinstance(self.codec, Uncompressed)


@dataclass(kw_only=True)
class Record:
    """The calls of one shape and family since the link changed."""

    num_calls: int = 0
    num_factors: int = 0
    factor: float = 0.0
    first_factor: float = 0.0  # after the cold one
    last_round: int = 0

    def add(self, factor: float, calls: Sequence[AgreedCall]) -> None:
        """Takes the median ``factor`` of ``calls``. If they are few, those just before count too."""
        if self.first_factor and calls[0].send.round - self.last_round <= _RECENT_ROUNDS:
            factor *= (self.factor / factor) ** (_EARLIER_CALLS / (_EARLIER_CALLS + len(calls)))
        self.factor = factor
        self.last_round = calls[-1].send.round
        self.num_factors += 1
        if self.num_factors == 2:
            self.first_factor = factor


class GroupModel:
    """The link, the coding speeds and the factors that all ranks agree on."""

    def __init__(self) -> None:
        self.link: Reading | None = None
        """Without the round trips between distant ranks."""
        self.source: Literal["belief", "direct", "timed", "read"] = "belief"
        """Of the link: the user, whole direct or compressed calls, or the meters of deliveries."""
        self.path: PathEstimate | None = None
        self.speeds: dict[tuple[Codec, bool, str], CodecSpeed] = {}
        self._first_link: Reading | None = None  # since it last changed, unless direct calls have given it
        self._meter = LinkMeter()
        self._records: dict[Shape, dict[Codec, Record]] = {}

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        if "_transports" in attributes:
            self.load_state_dict(convert_pickled_model(attributes))
        else:
            vars(self).update(attributes)

    def latency_s(self, send: Send) -> float:
        """Returns the time of a call between distant ranks that no codec saves; 0 between near ones."""
        if self.path is None or not self.path.is_distant:
            return 0.0
        has_two_hops = send.kind == "all_reduce" and send.world > 2
        return self.path.round_trip_s * (_TWO_HOP_ROUND_TRIPS if has_two_hops else 1.0)

    def get_record(self, send: Send, codec: Codec) -> Record:
        """Returns the record of such calls, and adds it if it is new."""
        records = self._records.setdefault(shape_of(send), {})
        family = family_of(codec)
        return records.get(family) or records.setdefault(family, Record())

    def find_records(self, send: Send) -> Mapping[Codec, Record]:
        return self._records.get(shape_of(send), {})

    def cost(self, send: Send, codec: Codec, speed: CodecSpeed = NO_TIME) -> Cost | None:
        """Returns the cost of a call, None without a link; ``speed`` serves until one is agreed on."""
        if self.link is None:
            return None
        call_plan = plan_of(send, codec)
        cost = self._predict(call_plan, self._get_speed(send, codec, speed))
        factors = {family: each.factor for family, each in self.find_records(send).items() if each.factor}
        if family_of(codec) in factors:
            total_s = factors[family_of(codec)] * _find_unit(call_plan, cost)
        else:  # it is as delayed as the compressed calls, so only a trial can make that count against them
            factors.pop(Uncompressed(), None)
            total_s = cost.total_s * max(1.0, min(factors.values(), default=1.0))
        wire_s = total_s if call_plan.algorithm == "direct" else cost.wire_s or 0.0
        latency_s = self.latency_s(send)
        return replace(cost, wire_s=wire_s + latency_s, total_s=total_s + latency_s)

    def least_s_per_byte(self, send: Send, codec: Codec, cost: Cost) -> float:
        """Returns the time per byte that calls of this ``cost`` have surely spent on the link."""
        coding_s = (cost.encode_s or 0.0) + (cost.decode_s or 0.0)
        wire_s = min(cost.wire_s or 0.0, cost.total_s) - self.latency_s(send) - _HIDDEN_LATENCY_S
        wire_s = max(0.0, wire_s - _STALL_FACTOR * coding_s, (1.0 - _MAX_STALL_SHARE) * wire_s)
        return wire_s / max(1, plan_of(send, codec).bytes_sent)

    def least_s(self, send: Send, codec: Codec, s_per_byte: float) -> float:
        """Returns the best case of a call, from the `least_s_per_byte` of the codec in use."""
        call_plan = plan_of(send, codec)
        wire_s = call_plan.bytes_sent * s_per_byte
        return self.latency_s(send) + call_cost(call_plan, self._get_speed(send, codec), wire_s).total_s

    def believe(self, link: Reading) -> None:
        """Assumes this link until a call has measured it."""
        self.link = link
        self.source = "belief"
        self._first_link = None
        self._records.clear()

    def learn(self, calls: Sequence[AgreedCall], reading: Reading | None = None) -> None:
        """Learns from calls, in the order in which they took place, and from the ``reading`` after them."""
        similar_calls: dict[tuple[Shape, Codec], list[AgreedCall]] = {}
        for call in calls:
            similar_calls.setdefault((shape_of(call.send), call.codec), []).append(call)
        changes = [self._follow_direct_calls(each) for each in similar_calls.values() if each[0].is_direct]
        if compressed_calls := [call for call in calls if not call.is_direct]:
            changes.append(self._follow_compressed_calls(compressed_calls, reading))
        if any(changes):
            self._records.clear()
        # After a change, only the latest call is surely of the new link.
        for each in [calls[-1:]] if any(changes) else similar_calls.values():
            self.get_record(each[0].send, each[0].codec).add(median_low(map(self._measure, each)), each)

    def _follow_direct_calls(self, calls: Sequence[AgreedCall]) -> bool:
        """Fits the link to ``calls`` unless compressed ones know it; returns whether it has changed."""
        first_factor = self.get_record(calls[-1].send, calls[-1].codec).first_factor
        may_jump = first_factor > 0.0 and len(calls) > 1  # a single call may have stalled
        has_changed = may_jump and _ratio(self._measure(calls[-1]), first_factor) > _JUMP_RATIO
        if has_changed:
            self.source = "belief"  # so that the meter begins anew
        if self.source in ("belief", "direct"):
            self._fit_link(calls[-1:] if has_changed else calls, "direct")
            self._first_link = None
        return has_changed

    def _follow_compressed_calls(self, calls: Sequence[AgreedCall], reading: Reading | None) -> bool:
        """Takes ``reading`` for the link, or else fits it to ``calls``; returns whether it has changed."""
        num_bytes, measured_s = self._time_phase(calls[-1])
        if reading is not None and self.path is not None and self.path.is_distant:
            reading = replace(reading, latency_s=max(0.0, reading.latency_s - self.path.round_trip_s))
        if reading is None:
            self._fit_link(calls, "timed")
        elif self.source == "direct" and self._lags(reading, num_bytes, measured_s):
            return False
        else:
            self.link = reading
            self.source = "read"
        assert self.link is not None
        first_link = self._first_link or self.link
        has_changed = _ratio(self.link.predict_s(num_bytes), first_link.predict_s(num_bytes)) > _CHANGE_RATIO
        self._first_link = self.link if has_changed else first_link
        return has_changed

    def _lags(self, reading: Reading, num_bytes: int, measured_s: float) -> bool:
        """Returns whether the meters have yet to see a change that has happened during direct calls."""
        assert self.link is not None
        error = _ratio(reading.predict_s(num_bytes), measured_s)
        return error > _CHANGE_RATIO * _ratio(self.link.predict_s(num_bytes), measured_s)

    def _fit_link(self, calls: Sequence[AgreedCall], source: Literal["direct", "timed"]) -> None:
        """Fits the link to the calls of one ``source``. A cold call is only believed, for want of others."""
        warm_calls = [call for call in calls if self.get_record(call.send, call.codec).num_factors]
        if not warm_calls and self.source != "belief":
            return
        if source != self.source:
            self._meter = LinkMeter()
            self._first_link = None
        if warm_calls:
            self.source = source
        for call in warm_calls or calls:
            self._meter.observe(*self._time_phase(call))
        self.link = read_slowest([self._meter], num_senders=1)

    def _time_phase(self, call: AgreedCall) -> tuple[int, float]:
        """Returns the bytes of a phase of ``call``, and their time on the wire."""
        call_plan = plan_of(call.send, call.codec)
        latency_s = self.latency_s(call.send)
        if call.wire_s_per_byte is None:  # at most this, as coding overlaps the wire
            coding_s = call_cost(call_plan, self._get_speed(call.send, call.codec), 0.0).total_s
            wire_s = _take_off(call.seconds, latency_s + coding_s / call_plan.chunks)
        else:
            wire_s = call.wire_s_per_byte * call_plan.bytes_sent
            wire_s = _take_off(wire_s, 0.0 if call.send.kind in _REDUCTIONS else latency_s)
        return max(1, call_plan.bytes_sent // call_plan.phases), wire_s / call_plan.phases

    def _measure(self, call: AgreedCall) -> float:
        """Returns the factor of one call."""
        call_plan = plan_of(call.send, call.codec)
        cost = self._predict(call_plan, self._get_speed(call.send, call.codec))
        return _take_off(call.seconds, self.latency_s(call.send)) / _find_unit(call_plan, cost)

    def _predict(self, call_plan: Plan, speed: CodecSpeed) -> Cost:
        assert self.link is not None
        wire_s = call_plan.phases * self.link.latency_s + self.link.predict_transfer_s(call_plan.bytes_sent)
        return call_cost(call_plan, speed, wire_s)

    def _get_speed(self, send: Send, codec: Codec, default: CodecSpeed = NO_TIME) -> CodecSpeed:
        return self.speeds.get((family_of(codec), send.feedback, send.device), default)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state with lists in place of tuples, so that it is the same after JSON."""
        records = []
        for shape, by_family in self._records.items():
            records += [[list(shape), str(family), asdict(record)] for family, record in by_family.items()]
        return {
            "link": self.link and asdict(self.link),
            "first_link": self._first_link and asdict(self._first_link),
            "source": self.source,
            "path": self.path and asdict(self.path),
            "speeds": [[str(codec), *key, asdict(speed)] for (codec, *key), speed in self.speeds.items()],
            "meter": self._meter.state_dict(),
            "records": records,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        state = convert_model(state)
        self.link = state["link"] and Reading(**state["link"])
        self._first_link = state["first_link"] and Reading(**state["first_link"])
        self.source = state["source"]
        self.path = state["path"] and PathEstimate(**state["path"])
        self.speeds = {
            (to_codec(text), feedback, device): CodecSpeed(**speed)
            for text, feedback, device, speed in state["speeds"]
        }
        self._meter = LinkMeter()
        self._meter.load_state_dict(state["meter"])
        self._records = {}
        for shape, text, fields in state["records"]:
            self._records.setdefault(Shape(*shape), {})[to_codec(text)] = Record(**fields)


def _find_unit(call_plan: Plan, cost: Cost) -> float:
    """Returns what a factor multiplies: the bytes of a direct call, or else the predicted seconds."""
    return max(1, call_plan.bytes_sent) if call_plan.algorithm == "direct" else cost.total_s


def _take_off(seconds: float, other_s: float) -> float:
    return max(seconds - other_s, _MIN_SHARE * seconds, _MIN_S)


def _ratio(a: float, b: float) -> float:
    """Returns the larger number divided by the smaller one."""
    return max(a, b) / min(a, b)


offer_moved_classes(__name__)
