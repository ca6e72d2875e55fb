"""`Tuner`: the measurements for ``every="auto"``: link, step time and divergence between ranks.

From time to time each rank sends a row of its measurements with a message. Every rank then holds all rows and
derives the same choice from them. The *spread* says how much the ranks' updates differ: 1 by noise only.

Each phase of an all-reduce pays the link's latency. A *choice* is a codec, an interval and a delay.
"""

from __future__ import annotations

import math
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean, median
from typing import NamedTuple

import torch

from dance.bandwidth import LinkEstimate
from dance.bandwidth.reading import Reading
from dance.bandwidth.units import mbps_of
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeed
from dance.local_sgd.choice import Situation, choose, message_nbytes, predict_message_s
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Cost
from dance.local_sgd.migration import convert_tuner_state
from dance.local_sgd.tuner_state import TunerState, load_choice, save_choice
from dance.plan import plan

_SKETCH_SIZE = 16  # size of a sketch: sums of updates with random signs, whose squares estimate the norm
SKETCH_NUMEL = 1 << 16  # about this many elements are sampled for a sketch
_ROW_TIME_SHARE = 0.01  # share of the run time that sending rows may take
_CALL_S = 3e-4  # overhead of a row in the training thread
_MAX_GAP = 32  # longest gap between two rows
_SPREAD_DECAY = 0.85  # weight of the old spread in its geometric moving average
_INITIAL_SPREAD = 4.0  # initial spread: ranks sync often until their updates are known to agree
_MIN_SPREAD = 0.05  # floor for ranks with identical updates
_FIRST_ROWS = 8  # this many messages at the start all carry a row
_LATENCY_WINDOW = 3  # the latency is the median of this many messages
_TIMER_RESOLUTION_S = 1e-3
_STEP_WINDOW = 16  # the step time is the median of this many steps
_END_GAPS = 4  # a row is due if at most this many times the steps since the last one remain
_LATENCY_JITTER = 0.25  # relative to the latency
_MIN_COMMON_SHARE = 1e-3  # of the updates' squared norm; bounds the spread of updates that cancel out
_MIN_BYTE_S = 1e-13  # keeps the rate of a link finite
_UNKNOWN_BYTE_S = -1.0


class _Measurements(NamedTuple):
    """The beginning of a row. The speeds of the codecs and the sketch follow."""

    choice: float  # a checksum of the present choice
    step_s: float  # median of the latest steps, without messages
    mean_s: float  # mean of all steps, without messages
    pace_s: float  # mean of the steps since the last row, with messages
    passed_s: float  # since the beginning of the run
    left_s: float  # until the deadline
    sent: float  # bytes so far
    call_s: float  # latency of one phase of the latest message
    byte_s: float  # seconds per byte, by the link's meter; negative if unknown
    work_s: float  # seconds per element of the arithmetic around the codec


class Tuner:
    """Collects this rank's measurements, merges those of all ranks, and derives `choice` from them.

    ``clock`` returns seconds since 1970, and ``speed_of`` a codec's time per element at this rank. ``sent``
    are the bytes sent at startup. Call `count_step` and `start_step_timer` when a training step enters and
    leaves `LocalSGD`.
    """

    # Defaults, also for pickles of earlier versions.
    limits_are_new = False
    """Whether `agree_on_limits` is due, because a snapshot was loaded."""
    _other_limits = False  # whether the snapshot was saved with other arguments
    _own_work_s = 0.0  # this rank's `_Measurements.work_s`
    _work_s = 0.0  # the largest of all ranks

    def __init__(
        self,
        sizes: Sequence[int],
        world: int,
        codecs: Sequence[Codec],
        delay: int | None,
        limits: Limits,
        clock: Callable[[], float],
        speed_of: Callable[[Codec], CodecSpeed],
        sent: int = 0,
    ) -> None:
        self._sizes = tuple(sizes)
        self._world = world
        self._codecs = tuple(codecs)
        self._delay = delay
        self._limits = limits
        self._clock = clock
        self._speed_of = speed_of
        self.steps = 0
        self.sent = sent  # bytes

        # Measured at this rank.
        self._started_s = clock()
        self._left_s = self._started_s  # when the training last left `LocalSGD`
        self._steps_s: deque[float] = deque(maxlen=_STEP_WINDOW)
        self._computed_s = 0.0  # sum over all steps
        self._row_at = (0, self._started_s)  # step and time of the latest row
        self._latest = (0, 0.0, _UNKNOWN_BYTE_S)  # of the latest message: bytes per phase, call_s, byte_s

        # Equal at all ranks; `_Measurements` explains the times.
        self._speeds: dict[Codec, CodecSpeed] = {}
        self._calls_s: deque[float] = deque(maxlen=_LATENCY_WINDOW)
        self._byte_s = 0.0
        self._step_s = 0.0
        self._pace_s = 0.0
        self._mean_s = 0.0
        self._rounds = 0  # since the latest row
        self._gap = 1  # rounds between rows
        self._rows = 0  # how often rows were merged
        self._spread = _INITIAL_SPREAD
        self._passed = (0, 0.0)  # the step of the latest merged rows, and the time elapsed until then
        self.last: int | None = limits.steps
        """The last step of the run, as currently agreed by all ranks."""
        self._check_budget()
        self.choice = choose(self._codecs, self._describe_situation(), current=None, delay=delay)

    def _check_budget(self) -> None:
        """Raises ValueError if the budget of the whole run does not cover one message and a final one."""
        limits = self._limits
        if limits.nbytes is None or limits.period_s is not None or self._world == 1:
            return
        situation = self._describe_situation()
        min_nbytes = self.sent + 2 * min(message_nbytes(codec, situation) for codec in self._codecs)
        if min_nbytes > limits.nbytes:
            raise ValueError(
                f"local_sgd: a budget of {limits.nbytes:,.0f} bytes is less than the start, a message and "
                f"the last one take; give at least {min_nbytes:,}, or a sparser codec"
            )

    def count_step(self) -> None:
        """Counts an inner step, and records the time since `start_step_timer` as its duration."""
        self.steps += 1
        step_s = self._clock() - self._left_s
        self._steps_s.append(step_s)
        self._computed_s += step_s

    def start_step_timer(self) -> None:
        """Starts to time the next inner step."""
        self._left_s = self._clock()

    @property
    def is_over(self) -> bool:
        """Whether the run has reached its deadline or its number of steps; equal at all ranks."""
        return self.last is not None and self.steps >= self.last

    def wants_row(self) -> bool:
        """Counts a message, and returns whether it carries measurements; equal at all ranks."""
        self._rounds += 1
        row_step, _ = self._passed
        is_near_end = self.last is not None and _END_GAPS * (self.steps - row_step) >= self.last - self.steps
        return self._rows < _FIRST_ROWS or self._rounds >= self._gap or is_near_end

    def fits(self, rows: torch.Tensor) -> bool:
        """Returns whether ``rows`` are as long as those of `make_row`."""
        return rows.shape[1] == len(_Measurements._fields) + 2 * len(self._codecs) + _SKETCH_SIZE

    def make_row(self, changes: torch.Tensor) -> torch.Tensor:
        """Returns this rank's measurements, followed by a sketch of ``changes``, a sample of its update."""
        now_s = self._clock()
        previous_step, previous_s = self._row_at
        self._row_at = (self.steps, now_s)
        self._rounds = 0
        _, call_s, byte_s = self._latest
        measurements = _Measurements(
            choice=zlib.crc32(str(self.choice).encode()) % (1 << 24),  # exact in float32
            step_s=median(self._steps_s) if self._steps_s else 0.0,
            mean_s=self._computed_s / max(1, self.steps),
            pace_s=(now_s - previous_s) / max(1, self.steps - previous_step),
            passed_s=now_s - self._started_s,
            left_s=math.inf if self._limits.end_s is None else self._limits.end_s - now_s,
            sent=self.sent,
            call_s=call_s,
            byte_s=byte_s,
            work_s=self._own_work_s,
        )
        numbers = list(measurements)
        for codec in self._codecs:
            speed = self._speed_of(codec)
            numbers += [speed.encode_s, speed.decode_s]
        return torch.cat([torch.tensor(numbers, dtype=torch.float32, device="cpu"), _make_sketch(changes)])

    def measure_message(self, codec: Codec, numel: int, cost: Cost, link: Reading | None) -> None:
        """Notes the ``link`` after a message of ``numel`` elements, for the next row to report.

        What the message took beyond its coding and its bytes counts as latency, if that exceeds the link's.
        If the message had rows, call `merge_rows` first.
        """
        self.sent += cost.bytes_sent
        traffic = plan("all_reduce", codec, numel, self._world, two_hops=True)
        if not traffic.bytes_sent or link is None:
            return
        speed = self._speeds.get(codec, CodecSpeed(encode_s=0.0, decode_s=0.0))
        coding_s = traffic.encoded * speed.encode_s + traffic.decoded * speed.decode_s
        self._own_work_s = cost.work_s / numel
        transfer_s = link.predict_transfer_s(traffic.bytes_sent)
        wire_s = transfer_s if cost.wire_s is None else cost.wire_s
        remaining_s = cost.seconds - coding_s - cost.work_s - wire_s
        call_s = max(remaining_s, link.latency_s) / traffic.phases
        phase_nbytes = max(1, traffic.bytes_sent // traffic.phases)
        self._latest = (phase_nbytes, call_s, transfer_s / traffic.bytes_sent)

    @property
    def _latency_s(self) -> float:
        """The median latency of one phase in the latest messages; 0 before the first."""
        return median(self._calls_s) if self._calls_s else 0.0

    def merge_rows(self, rows: torch.Tensor, at: int, *, is_sharded: bool = False) -> None:
        """Merges the rows of all ranks, which were sent after step ``at``, and makes the next choice.

        With ``is_sharded`` each rank sends a shard of the model, and the shards may differ in size.
        Raises ValueError, at all ranks, if they have chosen differently.
        """
        self._rows += 1
        widths = [len(_Measurements._fields), 2 * len(self._codecs), _SKETCH_SIZE]
        measurements, speeds, sketches = torch.split(rows.cpu().double(), widths, dim=1)
        minima = _Measurements(*measurements.amin(0).tolist())
        maxima = _Measurements(*measurements.amax(0).tolist())
        if minima.choice != maxima.choice:
            raise ValueError(
                "local_sgd: the ranks have chosen differently; give all of them the same arguments and state"
            )
        slowest_speeds = speeds.amax(0).view(-1, 2).tolist()
        for codec, (encode_s, decode_s) in zip(self._codecs, slowest_speeds, strict=True):
            self._speeds[codec] = CodecSpeed(encode_s=encode_s, decode_s=decode_s)
        if minima.byte_s >= 0.0:
            phase_nbytes, _, _ = self._latest
            if is_sharded:
                phase_nbytes = self._estimate_phase_nbytes()
            # The last rank to arrive waits least.
            self._learn_link(minima.call_s, minima.byte_s, phase_nbytes)
        self._work_s = maxima.work_s
        self._step_s = maxima.step_s
        self._pace_s = maxima.pace_s
        self._mean_s = maxima.mean_s
        self._passed = (at, minima.passed_s)
        self.sent = int(maxima.sent)  # rounded, but equal at all ranks
        self._learn_spread(sketches.tolist())
        self._fit_last_step(at, minima.left_s)
        self.choice = choose(self._codecs, self._describe_situation(minima.left_s), self.choice, self._delay)
        row_nbytes = torch.float32.itemsize * rows.shape[1]
        self._gap = self._rounds_between_rows(row_nbytes * (self._world - 1))

    def _estimate_phase_nbytes(self) -> int:
        """Returns the bytes in one phase of an average message of the current choice; equal at all ranks."""
        choice = self.choice
        num_messages = 1
        if choice.delay:  # the model then travels in parts, one after another
            num_messages = max(1, choice.every // choice.delay)
        numel = math.ceil(sum(self._sizes) / num_messages)
        traffic = plan("all_reduce", choice.codec, numel, self._world, two_hops=True)
        return traffic.bytes_sent // traffic.phases

    def _learn_link(self, call_s: float, byte_s: float, phase_nbytes: int) -> None:
        """Updates the link from the latency and the seconds per byte of one message."""
        is_first = not self._calls_s
        self._calls_s.append(call_s)
        if is_first:
            self._byte_s = byte_s
            return
        # Timer resolution dominates a small message, so it only bounds the time per byte.
        uncertainty_s = max(_TIMER_RESOLUTION_S, _LATENCY_JITTER * self._latency_s)
        min_byte_s = byte_s - uncertainty_s / max(1, phase_nbytes)
        self._byte_s = min(max(self._byte_s, min_byte_s), byte_s)

    def on_resize(self, sizes: Sequence[int], sent: int) -> None:
        """Records new parameter ``sizes``, and the bytes ``sent`` to agree on them."""
        self._sizes = tuple(sizes)
        self.sent += sent

    def on_regroup(self, world: int) -> None:
        """Records a new number of ranks."""
        self._world = world

    def agree_on_limits(self, max_over_ranks: Callable[[float], float]) -> None:
        """Finds the last step and the choice of a resumed run; all ranks call it."""
        self.limits_are_new = False
        left_s = math.inf
        if self._limits.end_s is not None:
            left_s = -max_over_ranks(self._clock() - self._limits.end_s)  # the least time that any has left
        if self._rows:
            self._fit_last_step(self.steps, left_s)
        if self._other_limits:
            self.sent = int(max_over_ranks(self.sent))
            situation = self._describe_situation(left_s)
            self.choice = choose(self._codecs, situation, current=None, delay=self._delay)

    def _learn_spread(self, sketches: list[list[float]]) -> None:
        """Updates the spread. The mean of N unrelated updates has 1/N of their squared norm."""
        mean_sketch = [fmean(column) for column in zip(*sketches, strict=True)]
        square_of_mean = _sum_squares(mean_sketch)
        mean_square = fmean(_sum_squares(rank_sketch) for rank_sketch in sketches)
        if self._world == 1 or not 0.0 < mean_square < math.inf:
            return
        ratio = mean_square / max(square_of_mean, _MIN_COMMON_SHARE * mean_square)
        spread = (ratio - 1.0) / (self._world - 1)
        spread *= self.choice.every ** (1 / 3)  # empirical: the shared part of updates grows within a round
        self._spread = self._spread**_SPREAD_DECAY * max(spread, _MIN_SPREAD) ** (1.0 - _SPREAD_DECAY)

    def _rounds_between_rows(self, num_bytes: int) -> int:
        """Returns the gap at which rows of ``num_bytes`` take their share of the run time."""
        row_s = _CALL_S
        if not self.choice.delay:  # with a delay no rank waits for the row
            row_s += self._latency_s + num_bytes * self._byte_s
        round_s = self.choice.every * self._pace_s
        gap = math.ceil(row_s / max(1e-9, _ROW_TIME_SHARE * round_s))
        return max(1, min(_MAX_GAP, gap))

    def _fit_last_step(self, step: int, left_s: float) -> None:
        """Sets `last` so that a final message ends by the deadline, which is ``left_s`` after ``step``."""
        if math.isinf(left_s):
            return
        message_s = 0.0
        if self.link is not None:
            message_s = predict_message_s(
                self.choice.codec, sum(self._sizes), self._describe_situation(left_s)
            )
        training_s = max(0.0, left_s - message_s)
        last_step = step + math.floor(training_s / max(1e-9, self._pace_s))
        if self._limits.steps is not None:
            last_step = min(last_step, self._limits.steps)
        self.last = max(self.steps, last_step)

    @property
    def link(self) -> LinkEstimate | None:
        """The link as seen by one phase of a collective; None before it is measured."""
        if not self._calls_s:
            return None
        return LinkEstimate(rate_mbps=mbps_of(max(self._byte_s, _MIN_BYTE_S)), latency_s=self._latency_s)

    def _describe_situation(self, left_s: float = math.inf) -> Situation:
        """Returns the input of `choose`, with ``left_s`` seconds until the deadline."""
        limits = self._limits
        credit, income = self._compute_allowance(left_s)
        spare_s = math.inf  # the time that messages may add to each step without missing the deadline
        if limits.steps is not None and not math.isinf(left_s):
            spare_s = left_s / max(1, limits.steps - self.steps) - self._mean_s
        return Situation(
            sizes=self._sizes,
            world=self._world,
            step_s=self._step_s,
            steps=self.steps,
            link=self.link,
            speeds=self._speeds,
            spread=self._spread,
            credit_nbytes=credit,
            income_nbytes=income,
            spare_s=spare_s,
            work_s=self._work_s,
        )

    def _compute_allowance(self, left_s: float) -> tuple[float, float]:
        """Returns the bytes that the budget allows now, and those that each step adds."""
        limits = self._limits
        if limits.nbytes is None or not self._rows:  # the first message measures how long steps take
            return math.inf, math.inf
        if limits.period_s is None and limits.steps is not None:
            share_so_far = self.steps / limits.steps
            share_per_step = 1.0 / limits.steps
        else:
            row_step, passed_s = self._passed
            passed_s += (self.steps - row_step) * self._pace_s
            period_s = limits.period_s
            if period_s is None:  # the budget lasts until the deadline
                period_s = max(1e-9, passed_s + left_s)
            share_so_far = passed_s / period_s
            share_per_step = self._pace_s / period_s
        return limits.nbytes * share_so_far - self.sent, limits.nbytes * share_per_step

    def state_dict(self) -> TunerState:
        """Returns the state as numbers, strings, lists and dicts, without this rank's recent step times."""
        return {
            "steps": self.steps,
            "sent": self.sent,
            "_computed_s": self._computed_s,
            "_rounds": self._rounds,
            "_gap": self._gap,
            "_rows": self._rows,
            "_spread": self._spread,
            "_byte_s": self._byte_s,
            "_step_s": self._step_s,
            "_pace_s": self._pace_s,
            "_mean_s": self._mean_s,
            "last": self.last,
            "limits": self._list_arguments(),
            "work_s": [self._own_work_s, self._work_s],
            "passed": list(self._passed),
            "latest": list(self._latest),
            "passed_s": self._clock() - self._started_s,
            "calls_s": list(self._calls_s),
            "speeds": [[str(codec), speed.encode_s, speed.decode_s] for codec, speed in self._speeds.items()],
            "choice": save_choice(self.choice),
        }

    def _list_arguments(self) -> list[object]:
        """Returns the arguments that a choice depends on, the budget first."""
        limits = self._limits
        return [limits.nbytes, limits.period_s, limits.steps, self._delay, *map(str, self._codecs)]

    def load_state_dict(self, state: TunerState) -> None:
        """Resumes from a snapshot, but keeps the limits given to the constructor."""
        state = convert_tuner_state(state, self._list_arguments())
        self.steps = state["steps"]
        self.sent = state["sent"]
        self._rounds = state["_rounds"]
        self._gap = state["_gap"]
        self._rows = state["_rows"]
        self._spread = state["_spread"]
        self.choice = load_choice(state["choice"])
        self._load_step_times(state)
        self._load_message_times(state)
        self._compare_limits(state)

    def _load_step_times(self, state: TunerState) -> None:
        """Loads the timings of the training. The time between saving and loading does not count."""
        self._computed_s = state["_computed_s"]
        self._step_s = state["_step_s"]
        self._pace_s = state["_pace_s"]
        self._mean_s = state["_mean_s"]
        row_step, row_passed_s = state["passed"]
        self._passed = (int(row_step), row_passed_s)
        now_s = self._clock()
        self._left_s = now_s
        self._started_s = now_s - state["passed_s"]
        self._row_at = (self.steps, now_s)

    def _load_message_times(self, state: TunerState) -> None:
        """Loads the timings of the link and of the codecs."""
        self._byte_s = state["_byte_s"]
        self._calls_s = deque(state["calls_s"], maxlen=_LATENCY_WINDOW)
        self._own_work_s, self._work_s = state["work_s"]
        phase_nbytes, call_s, byte_s = state["latest"]
        self._latest = (int(phase_nbytes), call_s, byte_s)
        self._speeds = {}
        for codec_name, encode_s, decode_s in state["speeds"]:
            codec = to_codec(str(codec_name))
            self._speeds[codec] = CodecSpeed(encode_s=float(encode_s), decode_s=float(decode_s))

    def _compare_limits(self, state: TunerState) -> None:
        """Notes whether `agree_on_limits` is due after loading ``state``, and restarts a changed budget."""
        limits = self._limits
        self.last = limits.steps
        arguments = self._list_arguments()
        saved_arguments = list(state["limits"])
        self._other_limits = saved_arguments != arguments
        self.limits_are_new = self._other_limits or limits.end_s is not None
        saved_nbytes, saved_period_s, *_ = saved_arguments
        has_new_budget = saved_nbytes != limits.nbytes or saved_period_s != limits.period_s
        if has_new_budget and limits.period_s is not None:  # its first period starts now
            self.sent = 0
            self._passed = (self.steps, 0.0)
            self._started_s = self._left_s  # which `_load_step_times` has just set to the present time


def average_sketches_by_site(rows: torch.Tensor, sites: Sequence[Sequence[int]]) -> torch.Tensor:
    """Returns the rows of all ranks, with each sketch replaced by the mean over the rank's site."""
    rows = rows.to("cpu", copy=True)
    for ranks in sites:
        rows[ranks, -_SKETCH_SIZE:] = sum(rows[rank, -_SKETCH_SIZE:] for rank in ranks) / len(ranks)
    return rows


def _make_sketch(changes: torch.Tensor) -> torch.Tensor:
    """Returns sums of the vector ``changes`` with random signs, which are the same at all ranks."""
    generator = torch.Generator().manual_seed(0)
    bits = torch.randint(0, 2, changes.shape, generator=generator, dtype=torch.int64, device="cpu")
    signs = 2 * bits - 1
    values = changes * signs
    return torch.stack([bucket.sum() for bucket in values.tensor_split(_SKETCH_SIZE)])


def _sum_squares(values: Sequence[float]) -> float:
    return sum(value * value for value in values)
