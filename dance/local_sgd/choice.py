"""Chooses the codec, interval and delay of local SGD, as a pure function of measurements.

A step costs its compute time plus the time that ranks wait for messages. With longer intervals and coarser
codecs, updates reach other ranks later and training needs more steps, far more if the ranks diverge. The
choice minimizes the product of the time per step and the number of steps.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from dance.bandwidth import LinkInfo
from dance.codecs import HEADER_NBYTES, Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.speed import Speed
from dance.distributed.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES
from dance.local_sgd.arguments import LONGEST
from dance.plan import adds_again, for_two_hops, plan
from dance.policy.candidates import relative_error

CANDIDATES = (
    "none",
    "int8",
    "eden:bits=1",
    "topk:ratio=0.0625,values=sign",
    "topk:ratio=0.015625,values=sign",
)
_INTERVALS = (1, 2, 4, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, LONGEST)
# Weights in `setback`, from about 60 short runs on digits. _LATE: staleness as a share of the run. Local
# steps count fully as staleness, and the part that a codec leaves unsent counts with the factor _REST.
_LATE, _REST = 5.0, 0.3
# Penalties for divergent ranks, which apply fully from a spread of _APART: for coarse codecs, for local
# steps, and for a delay, with which the ranks never hold equal weights.
_APART, _COARSE, _ALONE, _UNEVEN = 2.5, 0.45, 0.3, 0.5
_BEGINNING = 50  # steps added to the assumed length of a run
_CALL_S = 3e-4  # overhead of a message in the training thread
_ROW_NBYTES = 512  # bound on the measurements sent with a message, framing included
_GAIN = 0.1  # least predicted gain for which the choice changes
_EVEN = 1.01  # penalty for a delay, which costs memory and leaves ranks unequal between rounds


@dataclass(frozen=True, kw_only=True)
class Choice:
    """The settings that `LocalSGD` uses until the next choice."""

    codec: Codec
    every: int
    delay: int

    def __str__(self) -> str:
        return f"{self.codec} every {self.every} steps, {self.delay} late"


@dataclass(frozen=True, kw_only=True)
class Situation:
    """The measurements and limits on which all ranks have agreed.

    sizes: elements of each parameter. link: cost of one phase of a collective; None before it is measured.
    spread: divergence between the ranks' updates, 1 if they differ by noise only. A rank may send
    ``credit_nbytes`` now, and ``income_nbytes`` more with each step. spare_s: time that messages may add to a
    step if a run of known length is to meet its deadline. work_s: time per element of subtracting, copying
    and applying.
    """

    sizes: tuple[int, ...]
    world: int
    step_s: float
    steps: int
    link: LinkInfo | None = None
    speeds: Mapping[Codec, Speed] = field(default_factory=dict)
    spread: float = 1.0
    credit_nbytes: float = math.inf
    income_nbytes: float = math.inf
    spare_s: float = math.inf
    work_s: float = 0.0


def candidates(codec: Any) -> tuple[Codec, ...]:
    """Returns the codecs to choose from, given the user's ``codec`` argument."""
    if codec == "auto":
        return tuple(map(to_codec, CANDIDATES))
    if not isinstance(codec, (str, Codec)):
        raise ValueError(
            f"local_sgd: expected a codec or 'auto' with every='auto', got {type(codec).__name__}; a policy "
            "chooses codecs for a given number of steps"
        )
    return (to_codec(codec),)


def choose(
    codecs: Sequence[Codec], now: Situation, current: Choice | None = None, delay: int | None = None
) -> Choice:
    """Returns the best choice; keeps the current one unless another is predicted to save over 10 %.

    A given ``delay`` is the only one considered. Until the link is measured, the smallest message is sent as
    often as delay and budget allow.
    """
    if now.world == 1:
        return Choice(codec=Uncompressed(), every=_INTERVALS[-1], delay=0)
    if now.link is None:
        smallest = min(codecs, key=lambda each: message_nbytes(each, now))
        every = max(1, delay or 0, least_every(smallest, now))
        return Choice(codec=smallest, every=every, delay=delay or 0)
    costs = {each: _cost(each, now) for each in _possible(codecs, now, delay)}
    best = min(costs, key=costs.__getitem__)
    if current is not None and current.every >= least_every(current.codec, now):
        late, seconds = _cost(current, now)
        if late <= costs[best][0] and (1.0 - _GAIN) * seconds <= costs[best][1]:
            return current
    return best


def message_nbytes(codec: Codec, now: Situation) -> int:
    """Returns an upper bound on the bytes that a rank sends in a round."""
    parts = plan("all_reduce", codec, sum(now.sizes), now.world, two_hops=True)
    frames = 1 + parts.phases * (1 + parts.chunks)  # the note; in each phase a header and the chunks
    framing = HEADER_NBYTES + _ROW_NBYTES + frames * (SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES)
    return parts.bytes_sent + (now.world - 1) * framing


def least_every(codec: Codec, now: Situation) -> int:
    """Returns the shortest interval within the byte budget, which always reserves one final message."""
    missing = 2 * message_nbytes(codec, now) - now.credit_nbytes
    if missing <= 0.0:
        return 1
    return max(1, math.ceil(min(missing / now.income_nbytes, 1e9))) if now.income_nbytes > 0.0 else 10**9


def _possible(codecs: Sequence[Codec], now: Situation, delay: int | None) -> list[Choice]:
    found = []
    most = max(_INTERVALS[4], now.steps // 2)  # a choice is made again before the run is much longer
    for codec in codecs:
        least = max(least_every(codec, now), delay or 1)
        for every in dict.fromkeys([least, *(each for each in _INTERVALS if least < each <= most)]):
            delays = {0, every // 4} if delay is None else {delay}
            found += [Choice(codec=codec, every=every, delay=each) for each in sorted(delays)]
    return found


def _cost(choice: Choice, now: Situation) -> tuple[bool, float]:
    """Returns whether the deadline is missed, and the seconds needed for the progress of one DDP step."""
    waiting_s = waiting(choice, now)
    lag = setback(choice, now)
    if waiting_s > now.spare_s:
        return True, waiting_s
    # If a run of known length meets its deadline, only quality counts, not the time spent waiting.
    seconds = now.step_s + waiting_s if math.isinf(now.spare_s) else now.step_s
    return False, seconds * math.exp(lag) * (_EVEN if choice.delay else 1.0)


def waiting(choice: Choice, now: Situation) -> float:
    """Returns the seconds that messages add to a step."""
    parts = max(1, choice.every // choice.delay) if choice.delay else 1
    numel = -(-sum(now.sizes) // parts)
    # The training thread does the arithmetic or, with a delay, about as much work in copying and applying.
    own_s = _CALL_S + numel * now.work_s
    waits_s = max(0.0, seconds_of(choice.codec, numel, now) - choice.delay * now.step_s)
    return parts * (own_s + waits_s) / choice.every


def setback(choice: Choice, now: Situation) -> float:
    """Returns the staleness penalty: the log of the ratio of steps needed, relative to syncing every step.

    It is bounded by the cost of training without communication, where a rank sees only its own data.
    """
    left = 1.0 / share_kept(choice.codec, now.world) - 1.0
    alone = choice.every - 1.0 + (choice.delay if choice.delay > choice.every // 4 else 0.0)
    run = 2 * now.steps + _BEGINNING
    apart = min(1.0, max(0.0, (now.spread - 1.0) / (_APART - 1.0)))
    lost = _LATE * (alone + choice.every * _REST * left) / run
    lost += apart * (_COARSE * left**0.125 + _ALONE * math.sqrt(alone) + _UNEVEN * (choice.delay > 0))
    most = math.log(now.world) * max(1.0, now.spread)
    return most * (1.0 - math.exp(-lost / most))


def seconds_of(codec: Codec, numel: int, now: Situation) -> float:
    """Returns the predicted time to average ``numel`` elements."""
    assert now.link is not None
    parts = plan("all_reduce", codec, numel, now.world, two_hops=True)
    wire_s = now.link.predict_s(max(1, parts.bytes_sent // parts.phases)) or 0.0
    speed = now.speeds.get(codec)
    coding_s = 0.0 if speed is None else parts.encoded * speed.encode_s + parts.decoded * speed.decode_s
    return parts.phases * wire_s + coding_s


@lru_cache(maxsize=256)
def share_kept(codec: Codec, world: int) -> float:
    """Returns the share of an update that is delivered in the same round, not left in the residual."""
    if adds_again(codec, world):
        kept = 1.0 - relative_error(for_two_hops(codec, world)) ** 2
        return kept / (2.0 - kept)  # the second hop leaves a residual, too
    return max(1e-3, 1.0 - relative_error(codec) ** 2)
