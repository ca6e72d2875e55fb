"""`Tuner`: the measurements for ``every="auto"``: link, step time and divergence between ranks.

From time to time each rank sends a row of its measurements with a message. Every rank then holds all rows and
derives the same choice from them.
"""

from __future__ import annotations

import math
import zlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from statistics import fmean, median
from typing import Any

import torch

from dance.bandwidth import LinkEstimate
from dance.bandwidth.units import mbps_of
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.codecs.speed import CodecSpeeds, Speed
from dance.local_sgd.choice import Choice, Situation, choose, message_nbytes, seconds_of
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Message
from dance.plan import plan

_SKETCH = 16  # size of a sketch: sums of updates with random signs, whose squares estimate the norm
SKETCH_NUMEL = 1 << 16  # about this many elements are sampled for a sketch
_OWN = ("choice", "step_s", "mean_s", "pace_s", "passed_s", "left_s", "sent", "call_s", "byte_s", "work_s")
_SHARE = 0.01  # share of the run time that sending rows may take
_CALL_S = 3e-4  # overhead of a row in the training thread
_MOST_ROUNDS = 32  # longest gap between two rows
_KEPT = 0.85  # weight of the old spread in its geometric moving average
_CAUTION = 4.0  # initial spread: ranks sync often until their updates are known to agree
_LEAST_SPREAD = 0.05  # floor for ranks with identical updates
_FIRST_ROWS = 8  # this many messages at the start all carry a row
_MESSAGES = 3  # the latency is the median of this many messages
_GRAIN_S = 1e-3
_LATEST = 16  # the step time is the median of this many steps

_SAVED: tuple[str, ...] = ("steps", "sent", "_computed_s", "_rounds", "_gap", "_rows", "_spread")
_SAVED += ("_byte_s", "_step_s", "_pace_s", "_mean_s")

SpeedOf = Callable[[Codec], Speed]


class Tuner:
    """Collects this rank's measurements, merges those of all ranks, and derives `choice` from them.

    ``clock`` returns seconds since 1970. ``copied_s`` is the duration of the initial broadcast of the
    parameters (None: the first message measures the link), and ``sent`` the bytes sent at startup.
    ``speed_of`` returns a codec's time per element at this rank. Call `entered` and `left` when a training
    step enters and leaves `LocalSGD`.
    """

    # Defaults, also for pickles of earlier versions.
    limits_are_new = False
    """Whether `agree_on_limits` is due, because a snapshot was loaded."""
    _other_limits = False
    _own_work_s = _work_s = 0.0  # seconds per element: at this rank, and agreed by all

    def __init__(
        self,
        sizes: Sequence[int],
        world: int,
        codecs: Sequence[Codec],
        delay: int | None,
        limits: Limits,
        clock: Callable[[], float],
        copied_s: float | None,
        speed_of: SpeedOf | None = None,
        sent: int = 0,
    ) -> None:
        self._sizes, self._world, self._codecs, self._delay = tuple(sizes), world, tuple(codecs), delay
        self._limits, self._clock = limits, clock
        self._speed_of = speed_of or partial(CodecSpeeds().of, feedback=True)
        self._speeds: dict[Codec, Speed] = {}
        self.steps = 0
        self.sent = sent  # bytes
        self._started_s = self._left_s = clock()
        self._steps_s: deque[float] = deque(maxlen=_LATEST)
        self._computed_s = 0.0  # sum over all steps
        self._row_at = (0, self._started_s)  # step and time of the latest row
        copied = plan("broadcast", "none", sum(sizes), world).bytes_sent
        # Of the latest message: bytes per phase, latency per phase, and seconds per byte (-1: unknown).
        self._latest = copied, 0.0, -1.0 if copied_s is None else copied_s / max(1, copied)
        self._calls_s: deque[float] = deque(maxlen=_MESSAGES)  # agreed by all ranks, like the rest below
        self._byte_s = 0.0
        self._rounds = 0  # since the latest row
        self._gap = 1  # rounds between rows
        self._rows = 0
        self._step_s = self._pace_s = self._mean_s = 0.0  # agreed
        self._spread = _CAUTION
        self._passed = (0, 0.0)  # agreed: a step count and the time elapsed until then
        self.last: int | None = limits.steps
        """The last step of the run, as currently agreed by all ranks."""
        self._check_budget()
        self.choice = self._choose()

    def _check_budget(self) -> None:
        """Raises ValueError if the budget of the whole run does not cover one message and a final one."""
        limits = self._limits
        if limits.nbytes is None or limits.period_s is not None or self._world == 1:
            return
        least = self.sent + 2 * min(message_nbytes(each, self._now()) for each in self._codecs)
        if least > limits.nbytes:
            raise ValueError(
                f"local_sgd: a budget of {limits.nbytes:,.0f} bytes is less than the start, a message and "
                f"the last one take; give at least {least:,}, or a sparser codec"
            )

    def entered(self) -> None:
        """Counts an inner step, and records the time since `left` as its duration."""
        self.steps += 1
        took_s = self._clock() - self._left_s
        self._steps_s.append(took_s)
        self._computed_s += took_s

    def left(self) -> None:
        self._left_s = self._clock()

    @property
    def is_over(self) -> bool:
        """Whether the run has reached its deadline or its number of steps; equal at all ranks."""
        return self.last is not None and self.steps >= self.last

    def wants_row(self) -> bool:
        """Returns whether the next message carries measurements; equal at all ranks."""
        self._rounds += 1
        near = self.last is not None and 4 * (self.steps - self._passed[0]) >= self.last - self.steps
        return self._rows < _FIRST_ROWS or self._rounds >= self._gap or near

    def row(self, changes: Sequence[torch.Tensor]) -> torch.Tensor:
        """Returns this rank's measurements, followed by a sketch of the ``changes`` that it sends."""
        now_s = self._clock()
        steps, at_s = self._row_at
        self._row_at = self.steps, now_s
        self._rounds = 0
        own = {
            "choice": zlib.crc32(str(self.choice).encode()) % (1 << 24),
            "step_s": median(self._steps_s) if self._steps_s else 0.0,
            "mean_s": self._computed_s / max(1, self.steps),
            "pace_s": (now_s - at_s) / max(1, self.steps - steps),
            "passed_s": now_s - self._started_s,
            "left_s": math.inf if self._limits.end_s is None else self._limits.end_s - now_s,
            "sent": self.sent,
            "call_s": self._latest[1],
            "byte_s": self._latest[2],
            "work_s": self._own_work_s,
        }
        speeds = [self._speed_of(each) for each in self._codecs]
        coding = [seconds for each in speeds for seconds in (each.encode_s, each.decode_s)]
        figures = torch.tensor([*map(own.__getitem__, _OWN), *coding], dtype=torch.float32, device="cpu")
        return torch.cat([figures, sketch(changes)])

    def arrived(self, codec: Codec, numel: int, message: Message) -> None:
        """Measures a message with ``numel`` elements; call it after `learn`, if it had rows."""
        self.sent += message.bytes_sent
        parts = plan("all_reduce", codec, numel, self._world, two_hops=True)
        if not parts.bytes_sent:
            return
        speed = self._speeds.get(codec, Speed(encode_s=0.0, decode_s=0.0))
        coding_s = parts.encoded * speed.encode_s + parts.decoded * speed.decode_s
        self._own_work_s = message.work_s / numel
        seconds = max(message.seconds - coding_s - message.work_s, 0.1 * message.seconds)
        wire_s = message.wire_s
        if wire_s is None:  # torch's own collective is timed as a whole
            wire_s = max(seconds - parts.phases * median(self._calls_s or [0.0]), 0.5 * seconds)
        wire_s = min(wire_s, seconds)
        num_bytes = max(1, parts.bytes_sent // parts.phases)
        self._latest = num_bytes, (seconds - wire_s) / parts.phases, wire_s / parts.bytes_sent

    def learn(self, rows: torch.Tensor, at: int) -> None:
        """Merges the rows of all ranks, which were sent after step ``at``, and makes the next choice.

        Raises ValueError, at all ranks, if they have chosen differently.
        """
        self._rows += 1
        values = rows.double().tolist()
        of = {name: [row[k] for row in values] for k, name in enumerate(_OWN)}
        if len({*of["choice"]}) > 1:
            raise ValueError(
                "local_sgd: the ranks have chosen differently; give all of them the same arguments and state"
            )
        coding = [[row[len(_OWN) + k] for row in values] for k in range(2 * len(self._codecs))]
        for k, codec in enumerate(self._codecs):
            self._speeds[codec] = Speed(encode_s=max(coding[2 * k]), decode_s=max(coding[2 * k + 1]))
        if min(of["byte_s"]) >= 0.0:
            self._learn_link(min(of["call_s"]), min(of["byte_s"]))  # the last rank to arrive waits least
        self._work_s = max(of["work_s"])
        self._step_s, self._pace_s = max(of["step_s"]), max(of["pace_s"])
        self._mean_s, self._passed = max(of["mean_s"]), (at, min(of["passed_s"]))
        self.sent = int(max(of["sent"]))  # rounded, but equal at all ranks
        self._learn_spread([row[len(_OWN) + 2 * len(self._codecs) :] for row in values])
        left_s = min(of["left_s"])
        self._end(at, left_s)
        self.choice = self._choose(left_s)
        self._gap = self._rounds_between_rows(rows.shape[1] * 4 * (self._world - 1))

    def _learn_link(self, call_s: float, most_s: float) -> None:
        first = not self._calls_s
        self._calls_s.append(call_s)
        # Timer resolution dominates a small message, so it only bounds the time per byte.
        least_s = most_s - max(_GRAIN_S, median(self._calls_s) / 4) / max(1, self._latest[0])
        self._byte_s = most_s if first else min(max(self._byte_s, least_s), most_s)

    def resized(self, sizes: Sequence[int], sent: int) -> None:
        """Records new parameter ``sizes``, and the bytes ``sent`` to agree on them."""
        self._sizes = tuple(sizes)
        self.sent += sent

    def regrouped(self, world: int) -> None:
        """Records a new number of ranks."""
        self._world = world

    def agree_on_limits(self, most: Callable[[float], float]) -> None:
        """Finds the last step and the choice of a resumed run; ``most`` gives the maximum over all ranks."""
        self.limits_are_new, end_s = False, self._limits.end_s
        left_s = math.inf if end_s is None else -most(self._clock() - end_s)
        if self._rows:
            self._end(self.steps, left_s)
        if self._other_limits:
            self.sent = int(most(self.sent))
            self.choice = choose(self._codecs, self._now(left_s), None, self._delay)

    def _learn_spread(self, sketches: list[list[float]]) -> None:
        mean = sum(fmean(each) ** 2 for each in zip(*sketches, strict=True))
        own = fmean(sum(each * each for each in sketch) for sketch in sketches)
        if self._world > 1 and 0.0 < own < math.inf:
            seen = (own / max(mean, 1e-3 * own) - 1.0) / (self._world - 1)
            seen *= self.choice.every ** (1 / 3)  # empirical: the shared part of updates grows within a round
            self._spread = self._spread**_KEPT * max(seen, _LEAST_SPREAD) ** (1.0 - _KEPT)

    def _rounds_between_rows(self, num_bytes: int) -> int:
        row_s = _CALL_S
        if not self.choice.delay:  # with a delay no rank waits for the row
            row_s += median(self._calls_s or [0.0]) + num_bytes * self._byte_s
        round_s = self.choice.every * self._pace_s
        return max(1, min(_MOST_ROUNDS, math.ceil(row_s / max(1e-9, _SHARE * round_s))))

    def _end(self, at: int, left_s: float) -> None:
        """Sets `last` to the last step that leaves time for a final message before the deadline."""
        if math.isinf(left_s):
            return
        last_s = seconds_of(self.choice.codec, sum(self._sizes), self._now(left_s)) if self._calls_s else 0.0
        fits = at + math.floor(max(0.0, left_s - last_s) / max(1e-9, self._pace_s))
        self.last = max(self.steps, fits if self._limits.steps is None else min(fits, self._limits.steps))

    @property
    def link(self) -> LinkEstimate | None:
        """The link as seen by one phase of a collective; None before it is measured."""
        if not self._calls_s:
            return None
        return LinkEstimate(rate_mbps=mbps_of(max(self._byte_s, 1e-13)), latency_s=median(self._calls_s))

    def _now(self, left_s: float = math.inf) -> Situation:
        limits, (at, passed_s) = self._limits, self._passed
        credit = income = math.inf
        if limits.nbytes is not None and self._rows:  # the first message measures how long steps take
            passed_s += (self.steps - at) * self._pace_s
            if limits.period_s is not None:
                share, each = passed_s / limits.period_s, self._pace_s / limits.period_s
            elif limits.steps is not None:
                share, each = self.steps / limits.steps, 1.0 / limits.steps
            else:
                whole_s = max(1e-9, passed_s + left_s)
                share, each = passed_s / whole_s, self._pace_s / whole_s
            credit, income = limits.nbytes * share - self.sent, limits.nbytes * each
        spare_s = math.inf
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

    def _choose(self, left_s: float = math.inf) -> Choice:
        return choose(self._codecs, self._now(left_s), getattr(self, "choice", None), self._delay)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state as numbers, strings, lists and dicts, without this rank's recent step times."""
        state = {name: getattr(self, name) for name in _SAVED}
        return {
            **state,
            "last": self.last,
            "limits": self._given(),
            "work_s": [self._own_work_s, self._work_s],
            "passed": list(self._passed),
            "latest": list(self._latest),
            "passed_s": self._clock() - self._started_s,
            "calls_s": list(self._calls_s),
            "speeds": [[str(c), each.encode_s, each.decode_s] for c, each in self._speeds.items()],
            "choice": as_list(self.choice),
        }

    def _given(self) -> list[Any]:
        """Returns the arguments that a choice depends on, the budget first."""
        limits = self._limits
        return [limits.nbytes, limits.period_s, limits.steps, self._delay, *map(str, self._codecs)]

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resumes from a snapshot, but keeps the limits given to the constructor."""
        for name in _SAVED:
            setattr(self, name, state[name])
        self.last, given = self._limits.steps, self._given()
        saved = list(state.get("limits", given))
        self._other_limits = saved != given
        self.limits_are_new = self._other_limits or self._limits.end_s is not None
        self._own_work_s, self._work_s = state.get("work_s", (0.0, 0.0))
        self._passed, self._latest = tuple(state["passed"]), tuple(state["latest"])
        self._left_s = self._clock()
        self._started_s = self._left_s - state["passed_s"]
        self._row_at = self.steps, self._left_s
        self._calls_s = deque(state["calls_s"], maxlen=_MESSAGES)
        self._speeds = {to_codec(text): Speed(encode_s=a, decode_s=b) for text, a, b in state["speeds"]}
        self.choice = from_list(state["choice"])
        if saved[:2] != given[:2] and self._limits.period_s is not None:  # a new budget period starts now
            self.sent, self._passed, self._started_s = 0, (self.steps, 0.0), self._left_s


Learning = Tuner  # the name in pickles of earlier versions


def as_list(choice: Choice) -> list[Any]:
    return [str(choice.codec), choice.every, choice.delay]


def from_list(values: Sequence[Any]) -> Choice:
    text, every, delay = values
    return Choice(codec=to_codec(text), every=every, delay=delay)


def by_site(rows: torch.Tensor, sites: Sequence[Sequence[int]]) -> torch.Tensor:
    """Returns the rows of all ranks, with each sketch replaced by the mean over the rank's site."""
    rows = rows.to("cpu", copy=True)
    for ranks in sites:
        rows[ranks, -_SKETCH:] = sum(rows[rank, -_SKETCH:] for rank in ranks) / len(ranks)
    return rows


def sketch(changes: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns sums of the elements of ``changes`` with random signs, which are the same at all ranks."""
    stride = max(1, sum(each.numel() for each in changes) // SKETCH_NUMEL)
    none = torch.zeros(0, dtype=torch.float32, device="cpu")
    some = torch.cat([none, *(each.detach().flatten()[::stride].float().cpu() for each in changes)])
    chance = torch.Generator().manual_seed(0)
    some *= torch.randint(0, 2, some.shape, generator=chance, dtype=torch.int64, device="cpu") * 2 - 1
    return torch.stack([each.sum() for each in some.tensor_split(_SKETCH)])
