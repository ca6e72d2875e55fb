"""Model of the time that a collective takes with each codec; all ranks of a group have the same one.

A call's time is coding plus transfer, corrected by measured calls. The transfer of compressed calls follows
from the slowest rank's reading of its link; where there is none, as with NCCL, it is fitted to their timings.
Torch's uncompressed (direct) collectives show no deliveries, and are timed as a whole. Both use one link: the
transport without recent measurements is scaled by the change that the other saw meanwhile.

A transport predicts phases, not whole calls.

Between distant ranks the kernel knows the round trip. A call's round trips are taken off all measurements,
and added to all predictions, so that they do not count as a low rate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from statistics import median
from typing import Any, TypeAlias, TypedDict

from dance.bandwidth import LinkMeter
from dance.bandwidth.reading import Reading
from dance.base.moved import offer_moved_classes
from dance.base.tcp.meter import PathEstimate
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeed
from dance.plan import Plan
from dance.policy.base import Cost, Send, Shape, plan_of, shape_of
from dance.policy.candidates import call_cost
from dance.policy.migration import convert_model
from dance.policy.transport_model import TransportModel, TransportSnapshot

# Keys of the two transports, and values of the arguments named ``direct``.
_DIRECT = True
_COMPRESSED = False

# Part of a phase's time that may be latency, while only one size has been measured.
_LATENCY_S = 5e-4
_STALL_FACTOR = 1.5  # waiting for the next chunk may take this many times this rank's coding
_EQUAL_FACTOR = 1.25  # times within this factor count as equal
_SIMILAR_SIZE_FACTOR = 1.5  # sizes within this factor are too close to separate latency from rate
_CHANGE_FACTOR = 2.0  # a reading that jumps by more than this factor shows a link change
_DRIFT_FACTOR = 3.0  # a prediction that moves by more than this factor shows a link change, not a poor fit
_UNCERTAIN_COUNT = 2  # measurements, the cold one included, up to which a prediction may be too high
_MEDIAN_COUNT = 5  # measurements whose median is the correction
_COLD_FACTOR = 2.0  # a first call, slowed by page faults, counts for up to this factor of its prediction ...
_MAX_COLD_FACTOR = 4.0  # ... and later ones may be faster by this factor
_UNRESOLVED_SHARE = 0.05  # share of the latency below which a transfer cannot be timed
# Between distant ranks, only these send a payload without waiting for the receiver to request it. The wire
# time of all other collectives includes that round trip.
_REDUCTIONS = ("all_reduce", "reduce_scatter")
_MIN_CORRECTED_SHARE = 0.3  # lower bound on a corrected prediction, as a share of the uncorrected one
_TWO_HOP_ROUND_TRIPS = 1.5  # of an all-reduce among more than two ranks
_RECENT_CALLS = 3  # the median of this many calls is compared with the prediction
_NOISE_DEVIATIONS = 3.0  # standard deviations that noise explains
_MIN_WIRE_SHARE = 0.1  # least share of a call that is attributed to a wire that was not timed
_EPSILON = 1e-9  # keeps divisors above 0


Record: TypeAlias = list[Any]  # a row in a snapshot: a list, so that it is the same after JSON


class ModelSnapshot(TypedDict):
    """The entries of `GroupModel.state_dict`."""

    speeds: list[Record]  # [codec, feedback, device, encode_s, decode_s]
    time: int
    regime: int
    path: dict[str, Any] | None  # the fields of a `PathEstimate`
    direct: TransportSnapshot
    compressed: TransportSnapshot
    cells: list[Record]  # [shape, codec, and the fields of its `Correction`]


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

    path: PathEstimate | None = None  # the kernel's figures of the TCP connections; a pickle may lack them

    def __init__(self) -> None:
        self.speeds: dict[tuple[Codec, bool, str], CodecSpeed] = {}
        self._transports = {_DIRECT: TransportModel(), _COMPRESSED: TransportModel()}
        self._corrections: dict[tuple[Shape, Codec], Correction] = {}
        self._time = 0  # counts measurements
        self.regime = 0
        """Number of link changes detected."""

    @property
    def knows_link(self) -> bool:
        return any(transport.is_measured for transport in self._transports.values())

    @property
    def link(self) -> TransportModel:
        """The transport with the latest measurement."""
        return max(self._transports.values(), key=lambda transport: transport.at)

    @property
    def is_direct_warm(self) -> bool:
        """Whether direct calls were measured before a change of the link; the next is then not cold."""
        direct = self._transports[_DIRECT]
        return self.regime > 0 and direct.is_measured and not direct.cold

    def latency_s(self, send: Send) -> float:
        """Returns the time of a call between distant ranks that no codec saves; 0 between near ones."""
        if self.path is None or not self.path.is_distant:
            return 0.0
        has_two_hops = send.kind == "all_reduce" and send.world > 2
        num_round_trips = _TWO_HOP_ROUND_TRIPS if has_two_hops else 1.0
        return self.path.round_trip_s * num_round_trips

    def count_measurements(self, send: Send, codec: Codec) -> int:
        """Returns the number of measurements of this shape and codec since the link changed."""
        correction = self._corrections.get((shape_of(send), codec))
        return correction.count if correction is not None and correction.regime == self.regime else 0

    def distrust(self, send: Send, codec: Codec) -> None:
        """Lets the next measurement of this shape and codec replace the earlier ones, like a cold one."""
        correction = self._corrections.get((shape_of(send), codec))
        if correction is not None:
            correction.count = 1

    def cost(self, send: Send, codec: Codec, speed: CodecSpeed | None = None) -> Cost | None:
        """Returns the predicted cost of a call, None while the link is not measured.

        ``speed`` is used for a codec whose speed is not agreed on; None: coding takes no time.
        """
        if not self.knows_link:
            return None
        cost = self._predict_corrected(send, codec, speed)
        latency_s = self.latency_s(send)
        assert cost.wire_s is not None
        return replace(cost, wire_s=cost.wire_s + latency_s, total_s=cost.total_s + latency_s)

    def _predict_corrected(self, send: Send, codec: Codec, speed: CodecSpeed | None = None) -> Cost:
        """Returns the cost of coding and wire, plus what similar calls took beyond that."""
        cost = self._predict_uncorrected(send, codec, speed)
        correction = self._find_correction(send, codec)
        if correction is None:
            return cost
        base_s = cost.total_s
        # A correction shrinks for calls that are shorter than the measured ones, but never grows.
        extra_s = correction.extra_s * min(1.0, base_s / correction.base_s)
        return replace(cost, total_s=max(base_s + extra_s, _MIN_CORRECTED_SHARE * base_s))

    def least_s(self, send: Send, codec: Codec, cost: Cost) -> float:
        """Returns the least time that a call of predicted ``cost`` may take.

        A cold first call may take far longer than later ones. For a compressed call, time beyond its parts
        may be noise until it was measured warm twice. Before the first direct call, half a millisecond of the
        compressed calls' time may be latency, and their coding time may have been spent waiting for each
        other's next chunk. After a few direct calls, the uncertainty follows from their spread.
        """
        latency_s = self.latency_s(send)
        predicted_s = cost.total_s - latency_s
        if plan_of(send, codec).algorithm == "direct":
            return latency_s + self._least_direct_s(send, codec, predicted_s)
        return latency_s + self._least_compressed_s(send, codec, predicted_s)

    def _least_compressed_s(self, send: Send, codec: Codec, predicted_s: float) -> float:
        """Returns the best case of a compressed call: while it is uncertain, that without correction."""
        num_measured = self.count_measurements(send, codec)
        if num_measured > _UNCERTAIN_COUNT:
            return predicted_s
        base_s = self._predict_uncorrected(send, codec).total_s
        if num_measured == 1:
            base_s /= _EQUAL_FACTOR
        return min(predicted_s, base_s)

    def _least_direct_s(self, send: Send, codec: Codec, predicted_s: float) -> float:
        """Returns the best case of a direct call, without round trips; `least_s` gives the reasons."""
        num_measured = self.count_measurements(send, codec)
        if num_measured > 1:
            return predicted_s - self._uncertainty_s(send, codec)
        cold_factor = _MAX_COLD_FACTOR if num_measured else _COLD_FACTOR
        warm_s = predicted_s / cold_factor
        transport = self._transports[_COMPRESSED]
        if not transport.is_measured or transport.cold:
            return warm_s

        # Extrapolate from compressed calls, without what may have been latency or waiting for the codec.
        call_plan = plan_of(send, codec)
        measured_phase_s = self._predict_phase_s(_COMPRESSED, transport.num_bytes)
        wire_s = call_plan.phases * self._predict_phase_s(_COMPRESSED, _phase_nbytes(call_plan))
        latency_share = _LATENCY_S / measured_phase_s
        stall_share = _STALL_FACTOR * transport.coding_s / measured_phase_s
        wire_s *= max(0.0, 1.0 - latency_share)
        wire_s *= max(1.0 / _MAX_COLD_FACTOR, 1.0 - stall_share)
        return min(warm_s, wire_s) if num_measured else wire_s

    def _uncertainty_s(self, send: Send, codec: Codec) -> float:
        """Returns a rough standard error of the correction, from the range of its measurements."""
        correction = self._corrections[shape_of(send), codec]
        if len(correction.extras_s) == 1:
            return (correction.base_s + correction.extra_s) * (1.0 - 1.0 / _EQUAL_FACTOR)
        range_s = max(correction.extras_s) - min(correction.extras_s)
        return range_s / 2.0 / math.sqrt(len(correction.extras_s))

    def believe(self, rate_mbps: float, latency_s: float) -> None:
        """Assumes this link until a call has measured it."""
        transport = TransportModel()
        self._transports[_COMPRESSED] = transport
        transport.assume(Reading(rate_mbps=rate_mbps, latency_s=latency_s))
        self._time += 1
        transport.at = self._time
        transport.cold = True  # any call replaces it

    def learn(self, calls: Sequence[AgreedCall], reading: Reading | None = None) -> float:
        """Learns from calls, in the order in which they took place, and from the ``reading`` after them.

        Returns their largest difference from the prediction, in units of what noise explains.
        """
        similar_calls: dict[tuple[Shape, Codec], list[AgreedCall]] = {}
        for call in calls:
            key = (shape_of(call.send), call.codec)
            similar_calls.setdefault(key, []).append(self._subtract_latency(call))
        if reading is not None and self.path is not None and self.path.is_distant:
            reading = replace(reading, latency_s=max(0.0, reading.latency_s - self.path.round_trip_s))
        surprises = [self._learn_from_similar(call_group, reading) for call_group in similar_calls.values()]
        return max(surprises, default=0.0)

    def _subtract_latency(self, call: AgreedCall) -> AgreedCall:
        """Returns ``call`` without the round trips between distant ranks; its times stay above 0."""
        latency_s = self.latency_s(call.send)
        if not latency_s:
            return call
        least_s = _UNRESOLVED_SHARE * latency_s
        s_per_byte = call.wire_s_per_byte
        if s_per_byte is not None and call.send.kind not in _REDUCTIONS:
            num_bytes = max(1, plan_of(call.send, call.codec).bytes_sent)
            s_per_byte = max(s_per_byte * num_bytes - latency_s, least_s) / num_bytes
        return replace(
            call,
            seconds=max(call.seconds - latency_s, least_s),
            cost_s=max(call.cost_s - latency_s, least_s),
            wire_s_per_byte=s_per_byte,
        )

    def _learn_from_similar(self, calls: list[AgreedCall], reading: Reading | None) -> float:
        """Learns from calls of one shape and codec: their median if it is as predicted, else each of them.

        Returns their surprise; see `_compute_surprise`.
        """
        latest = calls[-1]
        call_plan = plan_of(latest.send, latest.codec)
        direct = call_plan.algorithm == "direct"
        num_bytes = _phase_nbytes(call_plan)
        phases_s = [self._measured_phase_s(call, call_plan) for call in calls]
        surprise = self._compute_surprise(direct, num_bytes, median(phases_s[-_RECENT_CALLS:]))
        if reading is not None and not direct:
            self._follow_reading(reading, num_bytes, phases_s[-1])
        elif surprise < 1.0:
            self._observe_phase(direct, num_bytes, median(phases_s))
        else:
            for seconds in phases_s:
                self._observe_phase(direct, num_bytes, seconds)

        speed = self._get_speed(latest.send, latest.codec)
        coding_s = call_plan.encoded * speed.encode_s + call_plan.decoded * speed.decode_s
        self._transports[direct].coding_s = coding_s / max(1, call_plan.phases)
        cost_s = median(call.cost_s for call in calls[-_MEDIAN_COUNT:])
        self._update_correction(replace(latest, cost_s=cost_s))
        return surprise

    def _compute_surprise(self, direct: bool, num_bytes: int, seconds: float) -> float:
        """Returns how far a phase's ``seconds`` are from the prediction; noise explains up to 1."""
        if not self.knows_link:
            return 0.0
        log_error = math.log(_factor_between(seconds, self._predict_phase_s(direct, num_bytes)))
        surprise = log_error / math.log(_EQUAL_FACTOR)
        if surprise < 1.0:
            return surprise
        estimate = self.link.estimate()
        if estimate is None:
            return surprise
        # A noisy link explains larger errors.
        noise = max(_NOISE_DEVIATIONS * estimate.deviation, _EPSILON)
        return min(surprise, log_error / noise)

    def _measured_phase_s(self, call: AgreedCall, call_plan: Plan) -> float:
        """Returns the wire time of one phase of the call."""
        if call_plan.algorithm == "direct":
            seconds = call.seconds
        elif call.wire_s_per_byte is not None:
            seconds = call.wire_s_per_byte * call_plan.bytes_sent
        else:  # the wire was not timed: take what remains without coding
            cost = call_cost(call_plan, self._get_speed(call.send, call.codec), 0.0)
            seconds = max(call.seconds - cost.total_s, _MIN_WIRE_SHARE * call.seconds)
        return seconds / max(1, call_plan.phases)

    def _follow_reading(self, reading: Reading, num_bytes: int, measured_s: float) -> None:
        """Takes ``reading`` for compressed calls, whose latest phase of ``num_bytes`` took ``measured_s``."""
        transport = self._transports[_COMPRESSED]
        read_s = reading.predict_s(num_bytes)
        if transport.is_measured:
            scaled_s = self._predict_phase_s(_COMPRESSED, num_bytes)
            is_scaled = self._estimate_slowdown(_COMPRESSED) != 1.0
            if is_scaled and _factor_between(scaled_s, measured_s) < _factor_between(read_s, measured_s):
                return  # the link has changed during direct calls, and the meters have not seen that yet
            # The meters detect a change one by one, but a rise moves the slowest reading only once.
            if _factor_between(read_s, scaled_s) > _CHANGE_FACTOR:
                transport.read_changes += 1
                self.regime += 1
        transport.assume(reading)
        self._mark_measured(_COMPRESSED, num_bytes)

    def _observe_phase(self, direct: bool, num_bytes: int, seconds: float) -> None:
        """Passes the measurement of a phase to the meter of its transport."""
        transport = self._transports[direct]
        counterpart = self._transports[not direct]
        # Drop a cold first call, and measurements from before a change of the link.
        size_factor = _factor_between(num_bytes, transport.num_bytes) if transport.num_bytes else 1.0
        replaces_cold_call = transport.cold and size_factor < _SIMILAR_SIZE_FACTOR
        if replaces_cold_call or self._estimate_slowdown(direct) != 1.0:
            transport.meter = LinkMeter()
            counterpart.other = None

        transport.is_read = False
        previous_changes = transport.num_changes
        transport.meter.observe(num_bytes, seconds)
        self.regime += transport.num_changes - previous_changes
        self._mark_measured(direct, num_bytes)

    def _mark_measured(self, direct: bool, num_bytes: int) -> None:
        """Notes that a transport has just been measured, with a phase of ``num_bytes``."""
        transport = self._transports[direct]
        counterpart = self._transports[not direct]
        self._time += 1
        transport.cold = transport.at == 0
        transport.at = self._time
        transport.num_bytes = num_bytes

        # Each notes what the other predicts now, as the baseline of `_estimate_slowdown`.
        if counterpart.is_measured:
            baseline_s = self._predict_phase_s(not direct, num_bytes)
            transport.other = (baseline_s, counterpart.num_changes)
            if counterpart.other is None:
                baseline_s = self._predict_phase_s(direct, counterpart.num_bytes)
                counterpart.other = (baseline_s, transport.num_changes)

    def _update_correction(self, call: AgreedCall) -> None:
        """Records by how much ``call`` took longer than its coding and wire."""
        base_s = self._predict_uncorrected(call.send, call.codec).total_s
        key = (shape_of(call.send), call.codec)
        old_correction = self._corrections.get(key)
        seconds = call.cost_s
        count = 1
        extras_s = []
        if old_correction is None:
            expected_s = self._predict_corrected(call.send, call.codec).total_s  # from similar calls
            seconds = min(max(seconds, expected_s / _COLD_FACTOR), expected_s * _COLD_FACTOR)
        elif old_correction.regime == self.regime:
            count = old_correction.count + 1
            if old_correction.count > 1:  # the first was cold
                extras_s.extend(old_correction.extras_s)
        else:  # the mean still includes calls from before the change
            seconds = min(seconds, call.seconds)
        extras_s.append(seconds - base_s)
        self._corrections[key] = Correction(
            extras_s=extras_s[-_MEDIAN_COUNT:], base_s=base_s, count=count, regime=self.regime
        )

    def _predict_uncorrected(self, send: Send, codec: Codec, speed: CodecSpeed | None = None) -> Cost:
        """Returns the cost of coding and wire, without correction."""
        call_plan = plan_of(send, codec)
        phases = max(1, call_plan.phases)
        wire_s = phases * self._predict_phase_s(call_plan.algorithm == "direct", _phase_nbytes(call_plan))
        return call_cost(call_plan, self._get_speed(send, codec, speed), wire_s)

    def _get_speed(self, send: Send, codec: Codec, speed: CodecSpeed | None = None) -> CodecSpeed:
        """Returns the codec's agreed speed, else ``speed``, else one that takes no time."""
        agreed_speed = self.speeds.get((codec, send.feedback, send.device), speed)
        return CodecSpeed(encode_s=0.0, decode_s=0.0) if agreed_speed is None else agreed_speed

    def _predict_phase_s(self, direct: bool, num_bytes: int) -> float:
        """Returns the seconds of a phase on a transport; by the other's meter until it is measured."""
        transport = self._transports[direct]
        counterpart = self._transports[not direct]
        if not transport.is_measured:
            return _predict_s(counterpart.meter, num_bytes)
        return _predict_s(transport.meter, num_bytes) * self._estimate_slowdown(direct)

    def _estimate_slowdown(self, direct: bool) -> float:
        """Returns how much slower the link became since this transport's latest measurement.

        That is the factor by which the other transport's prediction has moved since; 1 if it moved little.
        """
        transport = self._transports[direct]
        counterpart = self._transports[not direct]
        if counterpart.at < transport.at or transport.other is None:
            return 1.0
        baseline_s, baseline_changes = transport.other
        now_s = _predict_s(counterpart.meter, transport.num_bytes)
        has_link_changed = counterpart.num_changes > baseline_changes
        threshold = _EQUAL_FACTOR if has_link_changed else _DRIFT_FACTOR
        return now_s / baseline_s if _factor_between(now_s, baseline_s) > threshold else 1.0

    def _find_correction(self, send: Send, codec: Codec) -> Correction | None:
        """Returns the correction of this shape and codec, or that of the most similar calls.

        Direct calls are similar to each other, and so are compressed ones of any codec; the nearest size is
        the most similar.
        """
        shape = shape_of(send)
        if (shape, codec) in self._corrections:
            return self._corrections[shape, codec]
        direct = plan_of(send, codec).algorithm == "direct"
        nearest_correction = None
        min_distance = None
        for (other_shape, other_codec), correction in self._corrections.items():
            differs_only_in_size = other_shape._replace(octave=shape.octave) == shape
            is_other_direct = other_codec.name == "none"
            if not differs_only_in_size or is_other_direct != direct:
                continue
            # Prefer the nearest size (an octave is a factor of two), then this codec, then more measurements.
            distance = (abs(other_shape.octave - shape.octave), other_codec != codec, -correction.count)
            if min_distance is None or distance < min_distance:
                nearest_correction = correction
                min_distance = distance
        return nearest_correction

    def state_dict(self) -> ModelSnapshot:
        speeds = []
        for (codec, feedback, device), speed in self.speeds.items():
            speeds.append([str(codec), feedback, device, speed.encode_s, speed.decode_s])
        corrections = []
        for (shape, codec), correction in self._corrections.items():
            corrections.append([list(shape), str(codec), *asdict(correction).values()])
        return ModelSnapshot(
            speeds=speeds,
            time=self._time,
            regime=self.regime,
            path=None if self.path is None else asdict(self.path),
            direct=self._transports[_DIRECT].state_dict(),
            compressed=self._transports[_COMPRESSED].state_dict(),
            cells=corrections,
        )

    def load_state_dict(self, state: ModelSnapshot) -> None:
        state = convert_model(state)
        self.speeds = {
            (to_codec(text), feedback, device): CodecSpeed(encode_s=encode_s, decode_s=decode_s)
            for text, feedback, device, encode_s, decode_s in state["speeds"]
        }
        self._time = state["time"]
        self.regime = state["regime"]
        path_fields = state["path"]
        self.path = PathEstimate(**path_fields) if path_fields else None
        self._transports[_DIRECT].load_state_dict(state["direct"])
        self._transports[_COMPRESSED].load_state_dict(state["compressed"])
        self._corrections = {}
        for shape, text, extras_s, base_s, count, regime in state["cells"]:
            correction = Correction(extras_s=extras_s, base_s=base_s, count=count, regime=regime)
            self._corrections[Shape(*shape), to_codec(text)] = correction


def _phase_nbytes(call_plan: Plan) -> int:
    """Returns the bytes that a rank sends per phase, at least 1."""
    return max(1, call_plan.bytes_sent // max(1, call_plan.phases))


def _predict_s(meter: LinkMeter, num_bytes: int) -> float:
    """Returns the prediction, above 0, of a meter that has measurements."""
    seconds = meter.predict_s(num_bytes)
    assert seconds is not None
    return max(seconds, _EPSILON)


def _factor_between(a: float, b: float) -> float:
    """Returns the larger number divided by the smaller one."""
    return max(a, b) / max(min(a, b), _EPSILON)


offer_moved_classes(__name__)
