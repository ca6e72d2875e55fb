"""`Pace`: tells the user whether the other machines pay, and what helps if they do not."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from dance.base.transcript import announce
from dance.base.write_text import format_seconds
from dance.pace.clock import StepClock, Times

# A lone machine can also take more steps with a smaller batch. For a small Llama from scratch, a step on
# twice the batch was worth 1.54 steps, so it needs 1.3 times the examples.
MIN_PAYING_PROGRESS = 1.3
_SMALL_BATCH_GAIN = 2.0  # of a lone rank in `benchmarks.lowrank.fixed_batch`
# Of the time that counts as computing, what a lone machine would spend on each member's batch. The rest is
# the update, DDP's copies, and the threads that send during the backward pass.
GRADIENT_SHARE = 0.9

_LOG = logging.getLogger("dance.pace")
_SETTLED_STEPS = 12  # DDP has regrouped its buckets, and the setting has followed the link
_REPORTED_STEPS = 32
_COMPUTE_PER_WAIT = 3  # at which the advice aims
_MIN_IMBALANCE = 1.3  # of two members' times; shared processors vary by less
_LOCAL_SGD = (
    'replace DDP and attach by local = dance.local_sgd.LocalSGD(model, every="auto", codec="auto"), and call '
    "local.step() after each optimizer.step(); for a trainer, pass these options to dance.integrations.attach"
)


@dataclass(frozen=True, kw_only=True)
class Team:
    """Those who train together.

    Attributes:
        size: Their number.
        member: What each of them is, such as "machine".
        is_speaker: Whether this rank prints the lines.
        shares: By node, if they may differ; then ``node`` is this one.
    """

    size: float
    member: str
    is_speaker: bool
    shares: Mapping[int, Share] = field(default_factory=dict)
    node: int = 0


@dataclass(frozen=True, kw_only=True)
class Share:
    """What one member does in a step: it trains on ``examples``, or tokens, for ``compute_s``."""

    examples: float
    compute_s: float


class Pace:
    """Times the steps of one model. With ``reports`` it prints a line after some steps, and one at the end.

    Attributes:
        team: None until the first step, and for a single rank.
        is_late: Whether the link is so slow that a part of each gradient arrives late.
        worth: The uncompressed steps that gain as much as the latest one; 1 if that is not known.
    """

    worth = 1.0

    def __init__(self, *, reports: bool) -> None:
        self.reports = reports
        self.clock = StepClock()
        self.team: Team | None = None
        self.is_late = False
        self._settled = Times()
        self._steps_at_end = 0
        self._team_size = 1.0  # in the latest step
        self._before_team = Times()  # the steps before the team had that size

    def observe(self, team: Team | None, *, is_late: bool, worth: float) -> None:
        """Notes who trains now, whether a part of each gradient arrives late, and what a step is worth."""
        self.team = team
        self.is_late = is_late
        self.worth = worth

    def begin_step(self) -> None:
        self._follow_team()
        self.clock.begin_step(self.worth)
        totals = self.clock.totals
        if not self.reports or self.team is None:
            return
        if totals.steps == _SETTLED_STEPS:
            self._settled = totals
        elif totals.steps == _REPORTED_STEPS:
            start = max(self._settled, self._before_team, key=lambda times: times.steps)
            self._say(f"after {totals.steps} steps", totals.since(start))

    def _follow_team(self) -> None:
        """Notes if the step that is about to end has had more or fewer members than the one before."""
        size = 1.0 if self.team is None else self.team.size
        if size != self._team_size:
            self._team_size = size
            self._before_team = self.clock.totals

    def end(self) -> None:
        """Prints the line about the steps of the present team, unless there was none since the last call."""
        totals = self.clock.totals
        if self.reports and totals.steps > self._steps_at_end:
            self._steps_at_end = totals.steps
            times = totals.since(self._before_team)
            self._say("over the whole run" if times == totals else f"in the last {times.steps} steps", times)

    def stats(self) -> dict[str, float]:
        """Returns "compute_s", "wait_s", and the present team's "speedup" and "progress", if it reports."""
        totals = self.clock.totals
        if not self.reports:
            return {}
        times = totals.since(self._before_team)
        speedup = 1.0 if self.team is None else _compute_speedup(times, self.team)
        progress = 1.0 if self.team is None else _estimate_progress(times, self.team)
        return {
            "compute_s": totals.compute_s,
            "wait_s": totals.wait_s,
            "speedup": speedup,
            "progress": progress,
        }

    def _say(self, when: str, times: Times) -> None:
        if self.team is not None and self.team.is_speaker:
            line = format_pace(times, self.team, is_late=self.is_late)
            announce(_LOG, f"{when}, {line}")


def _compute_speedup(times: Times, team: Team) -> float:
    size = team.size
    if team.node in team.shares and team.shares[team.node].examples:
        size = sum(share.examples for share in team.shares.values()) / team.shares[team.node].examples
    return size * times.compute_s / (times.compute_s + times.wait_s) if times.compute_s else 1.0


def _estimate_progress(times: Times, team: Team) -> float:
    """Returns the speed to a loss, relative to one member that accumulates the batches of all."""
    if not times.steps:
        return 1.0
    worth = 1.0 - times.lost_steps / times.steps
    return GRADIENT_SHARE * worth * _compute_speedup(times, team)


def format_pace(times: Times, team: Team, *, is_late: bool = False) -> str:
    """Returns the sentences about some steps, with remedies if the link holds them back."""
    compute_s = times.compute_s / times.steps
    wait_s = times.wait_s / times.steps
    line = (
        f"a step computes for {format_seconds(compute_s)} and waits for {format_seconds(wait_s)}, so "
        f"{team.size:.3g} {team.member}s train on {_compute_speedup(times, team):.2f} times as many examples "
        f"per second as this {team.member} alone"
    )
    line = ". ".join([line, *_judge_progress(times, team)])
    if balance := _format_balance(team):
        line += f". {balance}"
        idle_s = max(share.compute_s for share in team.shares.values()) - team.shares[team.node].compute_s
        compute_s += idle_s  # the remedies below are for the wait that would remain
        wait_s = max(0.0, wait_s - idle_s)
    if compute_s == 0.0 or not (is_late or compute_s < wait_s):
        return line
    if wait_s <= compute_s:
        return f"{line}. On such a slow link local SGD may reach a loss sooner: {_LOCAL_SGD}"
    accumulation = math.ceil(_COMPUTE_PER_WAIT * wait_s / compute_s)
    remedy = f"accumulate {accumulation} times as many batches per step under no_sync()"
    return f"{line}. Waiting dominates: {remedy}, or {_LOCAL_SGD}"


def _judge_progress(times: Times, team: Team) -> Iterator[str]:
    """Yields the sentences on what the examples are worth, and on whether one member would be faster."""
    progress = _estimate_progress(times, team)
    if times.lost_steps:
        yield (
            f"After the price of compression and lateness, they make up to {progress:.2f} times its progress "
            "at the same global batch"
        )
    if progress < 1.0:
        yield f"This {team.member} alone is probably faster"
    elif progress < MIN_PAYING_PROGRESS:
        yield f"This {team.member} alone is probably faster, with a smaller global batch"
    elif times.lost_steps and progress < _SMALL_BATCH_GAIN:
        yield f"With a smaller one, this {team.member} alone may still be faster"


def _format_balance(team: Team) -> str:
    """Returns which member holds up the others, and how they can fill their wait; "" if none does."""
    times_s = {node: share.compute_s for node, share in team.shares.items() if share.compute_s}
    if not times_s:
        return ""
    slowest = max(times_s, key=times_s.__getitem__)
    remedies = [
        f"{times_s[slowest] / compute_s:.1f} times as many examples per step at node {node}"
        for node, compute_s in times_s.items()
        if times_s[slowest] > _MIN_IMBALANCE * compute_s
    ]
    if not remedies:
        return ""
    return (
        f"Node {slowest} holds up the others, since it computes for {format_seconds(times_s[slowest])}: "
        f"accumulate {', and '.join(remedies)}"
    )
