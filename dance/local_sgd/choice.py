"""Chooses the codec, interval and delay of local SGD, as a pure function of measurements.

A step costs its compute time plus the time that ranks wait for messages. With longer intervals and coarser
codecs, updates reach other ranks later and training needs more steps, far more if the ranks diverge. The
choice minimizes the product of the time per step and the number of steps.

The *staleness* of an update is the number of steps until the other ranks have it.

Traffic is predicted for the busiest rank. With ``two_hops``, each rank adds up one shard of the updates, and
encodes that sum again for its way back.

Intervals are short at first, because long ones slow the convergence where the ranks have different data.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from dance.bandwidth import LinkInfo
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.base import HEADER_NBYTES
from dance.codecs.speed import CodecSpeed
from dance.distributed.transports.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES
from dance.local_sgd.arguments import MAX_INTERVAL
from dance.plan import adds_again, for_two_hops, plan
from dance.policy.normal import relative_error

CANDIDATES = (
    "none",
    "int8",
    "eden:bits=1",
    "topk:ratio=0.0625,values=sign",
    "topk:ratio=0.015625,values=sign",
)
_INTERVALS = (1, 2, 4, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, MAX_INTERVAL)
# Weights in `_predict_staleness_penalty`, from about 60 short runs on digits.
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
_HARMLESS_DELAY_DIVISOR = 4  # a delay of up to a quarter of the interval costs little quality
_INITIAL_MAX_EVERY = 12  # the longest interval at the beginning of a run
_CODEC_PENALTY_EXPONENT = 0.125
_MIN_DELIVERED_SHARE = 1e-3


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
    speeds: Mapping[Codec, CodecSpeed] = field(default_factory=dict)
    spread: float = 1.0
    credit_nbytes: float = math.inf
    income_nbytes: float = math.inf
    spare_s: float = math.inf
    work_s: float = 0.0


class _Cost(NamedTuple):
    """Orders choices: first by the deadline, then by the time for the progress of one DDP step."""

    misses_deadline: bool
    seconds: float


def list_candidates(codec: object) -> tuple[Codec, ...]:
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
        smallest_codec = min(codecs, key=lambda codec: message_nbytes(codec, situation))
        first_delay = 0 if delay is None else delay
        every = max(1, first_delay, _find_min_interval(smallest_codec, situation))
        return Choice(codec=smallest_codec, every=every, delay=first_delay)
    choices = _list_choices(codecs, situation, delay)
    best_choice = min(choices, key=lambda choice: _predict_cost(choice, situation))
    if current is None or current.every < _find_min_interval(current.codec, situation):
        return best_choice
    current_cost = _predict_cost(current, situation)
    best_cost = _predict_cost(best_choice, situation)
    saves_deadline = current_cost.misses_deadline and not best_cost.misses_deadline
    saves_time = best_cost.seconds < (1.0 - _MIN_GAIN) * current_cost.seconds
    if not saves_deadline and not saves_time:
        return current
    return best_choice


def message_nbytes(codec: Codec, situation: Situation) -> int:
    """Returns an upper bound on the bytes that a rank sends in a round."""
    traffic = plan("all_reduce", codec, sum(situation.sizes), situation.world, two_hops=True)
    # One frame announces the message; each phase of the all-reduce then sends a header and the chunks.
    frames = 1 + traffic.phases * (1 + traffic.chunks)
    framing = HEADER_NBYTES + _ROW_NBYTES + frames * (SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES)
    return traffic.bytes_sent + (situation.world - 1) * framing


def _find_min_interval(codec: Codec, situation: Situation) -> int:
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
    # The next choice must come before the run is much longer.
    max_every = max(_INITIAL_MAX_EVERY, situation.steps // 2)
    for codec in codecs:
        min_every = _find_min_interval(codec, situation)
        if fixed_delay is not None:
            min_every = max(min_every, fixed_delay)
        longer_intervals = [every for every in _INTERVALS if min_every < every <= max_every]
        for every in [min_every, *longer_intervals]:
            delays = sorted({0, every // _HARMLESS_DELAY_DIVISOR}) if fixed_delay is None else [fixed_delay]
            choices += [Choice(codec=codec, every=every, delay=delay) for delay in delays]
    return choices


def _predict_cost(choice: Choice, situation: Situation) -> _Cost:
    """Returns the cost of ``choice``; of choices that miss the deadline, the shortest wait costs least."""
    waiting_s = predict_wait_s(choice, situation)
    if waiting_s > situation.spare_s:
        return _Cost(misses_deadline=True, seconds=waiting_s)
    seconds = situation.step_s
    # If a run of known length meets its deadline, only quality counts, not the time spent waiting.
    if math.isinf(situation.spare_s):
        seconds += waiting_s
    seconds *= math.exp(_predict_staleness_penalty(choice, situation))
    if choice.delay:
        seconds *= _DELAY_FACTOR
    return _Cost(misses_deadline=False, seconds=seconds)


def predict_wait_s(choice: Choice, situation: Situation) -> float:
    """Returns the seconds that messages add to a step.

    With a delay, a round sends the model in several parts, one after another.
    """
    num_parts = max(1, choice.every // choice.delay) if choice.delay else 1
    part_numel = math.ceil(sum(situation.sizes) / num_parts)
    # The training thread does the arithmetic or, with a delay, about as much work in copying and applying.
    compute_s = _CALL_S + part_numel * situation.work_s
    message_s = predict_message_s(choice.codec, part_numel, situation)
    wait_s = max(0.0, message_s - choice.delay * situation.step_s)
    return num_parts * (compute_s + wait_s) / choice.every


def _predict_staleness_penalty(choice: Choice, situation: Situation) -> float:
    """Returns the staleness penalty: the log of the ratio of steps needed, relative to syncing every step.

    It is bounded by the cost of training without communication, where a rank sees only its own data.
    """
    # The mean number of rounds for which an update stays in the residual.
    residual_rounds = 1.0 / _estimate_delivered_share(choice.codec, situation.world) - 1.0
    local_steps = choice.every - 1.0
    if choice.delay > choice.every // _HARMLESS_DELAY_DIVISOR:
        local_steps += choice.delay
    stale_steps = local_steps + choice.every * _RESIDUAL_STALENESS * residual_rounds
    run_steps = 2 * situation.steps + _EXTRA_RUN_STEPS  # the run is assumed to be half over
    penalty = _STALENESS_PENALTY * stale_steps / run_steps

    divergence = min(1.0, max(0.0, (situation.spread - 1.0) / (_FULL_SPREAD - 1.0)))
    divergence_penalty = _CODEC_PENALTY * residual_rounds**_CODEC_PENALTY_EXPONENT
    divergence_penalty += _LOCAL_STEP_PENALTY * math.sqrt(local_steps)
    if choice.delay:
        divergence_penalty += _DELAY_PENALTY
    penalty += divergence * divergence_penalty

    max_penalty = math.log(situation.world) * max(1.0, situation.spread)
    return max_penalty * (1.0 - math.exp(-penalty / max_penalty))


def predict_message_s(codec: Codec, numel: int, situation: Situation) -> float:
    """Returns the predicted time to average ``numel`` elements."""
    assert situation.link is not None
    traffic = plan("all_reduce", codec, numel, situation.world, two_hops=True)
    phase_nbytes = max(1, traffic.bytes_sent // traffic.phases)
    wire_s = situation.link.predict_s(phase_nbytes)
    if wire_s is None:
        wire_s = 0.0
    speed = situation.speeds.get(codec)
    coding_s = 0.0 if speed is None else traffic.encoded * speed.encode_s + traffic.decoded * speed.decode_s
    return traffic.phases * wire_s + coding_s


@lru_cache(maxsize=256)
def _estimate_delivered_share(codec: Codec, world: int) -> float:
    """Returns the share of an update that is delivered in the same round, not left in the residual."""
    if adds_again(codec, world):  # the sum is encoded again for its way back, the second hop
        hop_share = 1.0 - relative_error(for_two_hops(codec, world)) ** 2
        return hop_share / (2.0 - hop_share)  # the second hop leaves a residual, too
    return max(_MIN_DELIVERED_SHARE, 1.0 - relative_error(codec) ** 2)
