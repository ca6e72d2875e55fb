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
from typing import NamedTuple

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
# Weights in `setback`, from about 60 short runs on digits.
_STALENESS_PENALTY = 5.0  # of staleness as a share of the run
_RESIDUAL_STALENESS = 0.3  # of what a codec leaves unsent, relative to local steps
_FULL_SPREAD = 2.5  # from this divergence on, the next three penalties apply fully
_CODEC_PENALTY = 0.45
_LOCAL_STEP_PENALTY = 0.3
_DELAY_PENALTY = 0.5  # with a delay the ranks never hold equal weights
_EXTRA_RUN_STEPS = 50  # steps added to the assumed length of a run
_NEVER = 10**9  # an interval that no run reaches
_CALL_S = 3e-4  # overhead of a message in the training thread
_ROW_NBYTES = 512  # bound on the measurements sent with a message, framing included
_MIN_GAIN = 0.1  # least predicted gain for which the choice changes
_DELAY_FACTOR = 1.01  # penalty for a delay, which costs memory and leaves ranks unequal between rounds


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

    Attributes:
        sizes: Elements of each parameter.
        steps: Inner steps taken so far.
        link: Cost of one phase of a collective; None before it is measured.
        spread: Divergence between the ranks' updates, 1 if they differ by noise only.
        credit_nbytes: What the budget allows a rank to send now.
        income_nbytes: What each step adds to that.
        spare_s: Time that messages may add to a step if a run of known length is to meet its deadline.
        work_s: Time per element of subtracting, copying and applying.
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


class _Cost(NamedTuple):
    """Orders choices: first by the deadline, then by the time for the progress of one DDP step."""

    misses_deadline: bool
    seconds: float


def candidates(codec: object) -> tuple[Codec, ...]:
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
    codecs: Sequence[Codec], situation: Situation, current: Choice | None = None, delay: int | None = None
) -> Choice:
    """Returns the best choice; keeps the current one unless another is predicted to save over 10 %.

    A given ``delay`` is the only one considered. Until the link is measured, the smallest message is sent as
    often as delay and budget allow.
    """
    if situation.world == 1:
        return Choice(codec=Uncompressed(), every=_INTERVALS[-1], delay=0)
    if situation.link is None:
        smallest = min(codecs, key=lambda codec: message_nbytes(codec, situation))
        every = max(1, delay or 0, least_every(smallest, situation))
        return Choice(codec=smallest, every=every, delay=delay or 0)
    choices = _list_choices(codecs, situation, delay)
    best = min(choices, key=lambda choice: _predict_cost(choice, situation))
    if current is None or current.every < least_every(current.codec, situation):
        return best
    current_cost = _predict_cost(current, situation)
    best_cost = _predict_cost(best, situation)
    saves_deadline = current_cost.misses_deadline and not best_cost.misses_deadline
    saves_time = best_cost.seconds < (1.0 - _MIN_GAIN) * current_cost.seconds
    if not saves_deadline and not saves_time:
        return current
    return best


def message_nbytes(codec: Codec, situation: Situation) -> int:
    """Returns an upper bound on the bytes that a rank sends in a round."""
    traffic = plan("all_reduce", codec, sum(situation.sizes), situation.world, two_hops=True)
    frames = 1 + traffic.phases * (1 + traffic.chunks)  # the note; in each phase a header and the chunks
    framing = HEADER_NBYTES + _ROW_NBYTES + frames * (SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES)
    return traffic.bytes_sent + (situation.world - 1) * framing


def least_every(codec: Codec, situation: Situation) -> int:
    """Returns the shortest interval within the byte budget, which always reserves one final message."""
    missing_nbytes = 2 * message_nbytes(codec, situation) - situation.credit_nbytes
    if missing_nbytes <= 0.0:
        return 1
    if situation.income_nbytes <= 0.0:
        return _NEVER
    steps_to_save = min(missing_nbytes / situation.income_nbytes, _NEVER)
    return max(1, math.ceil(steps_to_save))


def _list_choices(codecs: Sequence[Codec], situation: Situation, fixed_delay: int | None) -> list[Choice]:
    """Returns the choices that the budget allows."""
    choices = []
    max_every = max(12, situation.steps // 2)  # a choice is made again before the run is much longer
    for codec in codecs:
        min_every = max(least_every(codec, situation), fixed_delay or 1)
        longer_intervals = [every for every in _INTERVALS if min_every < every <= max_every]
        for every in [min_every, *longer_intervals]:
            delays = sorted({0, every // 4}) if fixed_delay is None else [fixed_delay]
            choices += [Choice(codec=codec, every=every, delay=delay) for delay in delays]
    return choices


def _predict_cost(choice: Choice, situation: Situation) -> _Cost:
    waiting_s = waiting(choice, situation)
    if waiting_s > situation.spare_s:
        return _Cost(misses_deadline=True, seconds=waiting_s)
    seconds = situation.step_s
    # If a run of known length meets its deadline, only quality counts, not the time spent waiting.
    if math.isinf(situation.spare_s):
        seconds += waiting_s
    seconds *= math.exp(setback(choice, situation))
    if choice.delay:
        seconds *= _DELAY_FACTOR
    return _Cost(misses_deadline=False, seconds=seconds)


def waiting(choice: Choice, situation: Situation) -> float:
    """Returns the seconds that messages add to a step."""
    num_parts = max(1, choice.every // choice.delay) if choice.delay else 1
    part_numel = math.ceil(sum(situation.sizes) / num_parts)
    # The training thread does the arithmetic or, with a delay, about as much work in copying and applying.
    compute_s = _CALL_S + part_numel * situation.work_s
    message_s = seconds_of(choice.codec, part_numel, situation)
    wait_s = max(0.0, message_s - choice.delay * situation.step_s)
    return num_parts * (compute_s + wait_s) / choice.every


def setback(choice: Choice, situation: Situation) -> float:
    """Returns the staleness penalty: the log of the ratio of steps needed, relative to syncing every step.

    It is bounded by the cost of training without communication, where a rank sees only its own data.
    """
    residual_rounds = (
        1.0 / share_kept(choice.codec, situation.world) - 1.0
    )  # an update's mean stay in the residual
    local_steps = choice.every - 1.0
    if choice.delay > choice.every // 4:
        local_steps += choice.delay
    stale_steps = local_steps + choice.every * _RESIDUAL_STALENESS * residual_rounds
    run_steps = 2 * situation.steps + _EXTRA_RUN_STEPS
    penalty = _STALENESS_PENALTY * stale_steps / run_steps

    divergence = min(1.0, max(0.0, (situation.spread - 1.0) / (_FULL_SPREAD - 1.0)))
    divergence_penalty = _CODEC_PENALTY * residual_rounds**0.125 + _LOCAL_STEP_PENALTY * math.sqrt(
        local_steps
    )
    if choice.delay:
        divergence_penalty += _DELAY_PENALTY
    penalty += divergence * divergence_penalty

    max_penalty = math.log(situation.world) * max(1.0, situation.spread)
    return max_penalty * (1.0 - math.exp(-penalty / max_penalty))


def seconds_of(codec: Codec, numel: int, situation: Situation) -> float:
    """Returns the predicted time to average ``numel`` elements."""
    assert situation.link is not None
    traffic = plan("all_reduce", codec, numel, situation.world, two_hops=True)
    wire_s = situation.link.predict_s(max(1, traffic.bytes_sent // traffic.phases)) or 0.0
    speed = situation.speeds.get(codec)
    coding_s = 0.0 if speed is None else traffic.encoded * speed.encode_s + traffic.decoded * speed.decode_s
    return traffic.phases * wire_s + coding_s


@lru_cache(maxsize=256)
def share_kept(codec: Codec, world: int) -> float:
    """Returns the share of an update that is delivered in the same round, not left in the residual."""
    if adds_again(codec, world):
        kept = 1.0 - relative_error(for_two_hops(codec, world)) ** 2
        return kept / (2.0 - kept)  # the second hop leaves a residual, too
    return max(1e-3, 1.0 - relative_error(codec) ** 2)
