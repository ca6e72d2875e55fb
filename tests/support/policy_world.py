"""Simulated collectives for policies: `World` has links and coding speeds, `drive` calls as collectives do.

The time of a call follows from the plan, the link at that time, coding speeds, a fixed time per call, noise,
and how much later than the others each rank begins. Policies only see the measurements of each rank.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from dance.bandwidth import LinkMeter, Trace
from dance.bandwidth.reading import read_slowest
from dance.codecs import Codec
from dance.codecs.speed import CodecSpeed
from dance.policy import Outcome, Policy, Send
from dance.policy.base import Figures, ask, plan_of
from dance.policy.estimator import make_estimator
from dance.policy.per_layer import for_tensor

# Seconds per element to encode and decode, similar to one core of 2026.
SPEEDS = {
    "none": (0.0, 0.0),
    "fp16": (0.40e-9, 0.40e-9),
    "bf16": (0.30e-9, 0.30e-9),
    "int16": (0.25e-9, 0.25e-9),
    "rice": (0.9e-9, 0.6e-9),
    "int8": (0.25e-9, 0.20e-9),
    "int4": (0.25e-9, 0.25e-9),
    "eden": (3.0e-9, 2.0e-9),
    "sign": (0.25e-9, 0.20e-9),
    "topk": (0.50e-9, 0.10e-9),
}


def steady(mbps: float) -> Trace:
    return Trace(times_s=np.array([0.0]), mbps=np.array([mbps]))


def steps(*pairs: tuple[float, float]) -> Trace:
    """A trace of (Mbit/s, seconds)."""
    starts = np.concatenate(([0.0], np.cumsum([seconds for _, seconds in pairs])))
    rates = [mbps for mbps, _ in pairs]
    return Trace(times_s=starts, mbps=np.array([*rates, rates[-1]]))


@dataclass(kw_only=True)
class World:
    """A group of ``world`` ranks whose links all have the same trace."""

    trace: Trace
    world: int = 2
    latency_s: float = 1e-4  # of a phase
    call_s: float = 3e-4  # of a compressed call, besides coding and wire
    direct_call_s: float = 5e-5
    direct_share: float = 0.93  # of the link's rate that torch's own collectives reach
    direct_mbps: float = 1.6e4  # and their limit
    wire_mbps: float = 2.4e4  # the limit of compressed messages
    speeds: Mapping[str, tuple[float, float]] = field(default_factory=lambda: SPEEDS)
    noise: float = 0.03
    stall: float = 0.0  # the share of calls that take three times as long
    cold: float = 2.0  # factor of the first call of each codec, up to 20 ms more
    late_s: float = 0.0  # how much later than the first a rank may begin
    compute_s: float = 0.0  # between calls
    seed: int = 0
    now_s: float = 0.0
    is_gloo: bool = True  # NCCL shows no deliveries, times no wire, and needs packets of a known size
    size_share: float = 1.0  # of packets whose size varies, relative to those of normal values

    def __post_init__(self) -> None:
        self.rng = np.random.default_rng(self.seed)
        self.seen: set[str] = set()
        self.meter = LinkMeter()  # of the link from each peer

    def speed(self, codec: Codec) -> CodecSpeed:
        encode_s, decode_s = self.speeds[codec.name]
        return CodecSpeed(encode_s=encode_s, decode_s=decode_s)

    def _noisy(self, seconds: float) -> float:
        seconds *= math.exp(self.noise * self.rng.standard_normal())
        return 3.0 * seconds if self.rng.random() < self.stall else seconds

    def call(self, send: Send, codec: Codec) -> list[Outcome]:
        """Advances the time by a call and returns the measurements of each rank."""
        parts = plan_of(send, codec)
        if not codec.fixed_size:
            parts = replace(parts, bytes_sent=round(self.size_share * parts.bytes_sent))
        lates = self.rng.random(self.world) * self.late_s
        begin_s = self.now_s + float(lates.max())
        direct = parts.algorithm == "direct"
        share, limit = (self.direct_share, self.direct_mbps) if direct else (1.0, self.wire_mbps)
        wire_s = self.trace.finish_s(begin_s, parts.bytes_sent / share) - begin_s
        wire_s = self._noisy(max(wire_s, parts.bytes_sent * 8e-6 / limit) + parts.phases * self.latency_s)
        if self.is_gloo and not direct:
            self.meter.observe(parts.bytes_sent // parts.phases // (self.world - 1), wire_s / parts.phases)
        speed = self.speed(codec)
        encode_s = parts.encoded * speed.encode_s * math.exp(self.noise * self.rng.standard_normal())
        decode_s = parts.decoded * speed.decode_s * math.exp(self.noise * self.rng.standard_normal())
        longer, shorter = max(wire_s, encode_s + decode_s), min(wire_s, encode_s + decode_s)
        seconds = longer + shorter / parts.chunks + self._noisy(self.direct_call_s if direct else self.call_s)
        if codec.name not in self.seen:
            self.seen.add(codec.name)
            seconds += min((self.cold - 1.0) * seconds, 0.02)
        self.now_s = begin_s + seconds + self.compute_s
        return [
            Outcome(
                seconds=seconds + float(lates.max() - late),
                encode_s=encode_s,
                decode_s=decode_s,
                wire_bytes=0 if direct else parts.bytes_sent,
                wire_s=wire_s * (1.0 + 0.01 * self.rng.random()) if self.is_gloo and not direct else None,
            )
            for late in lates
        ]

    def share(self, *, hidden: bool) -> None:
        """Advances the time by an exchange of figures; ``hidden``: a call overlaps its wire."""
        self.now_s += 1e-4 if hidden else 2e-4 + 2.0 * self.latency_s


@dataclass(kw_only=True)
class Drive:
    """Codec and end of each call, and the calls after which figures were exchanged."""

    codecs: list[Codec] = field(default_factory=list)
    ends_s: list[float] = field(default_factory=list)
    shared_after: list[int] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        return [codec.name for codec in self.codecs]

    @property
    def total_s(self) -> float:
        return self.ends_s[-1]


def drive(
    world: World,
    make: Callable[[], Policy],
    sends: Sequence[tuple[int, str]] | int,
    *,
    calls: int,
    feedback: bool = False,
) -> Drive:
    """Makes ``calls`` collectives with a policy per rank; ``sends`` is a numel, or (numel, key) in turn."""
    turns = [(sends, "")] if isinstance(sends, int) else list(sends)
    policies = [make() for _ in range(world.world)]
    done = Drive()
    pending: dict[int, tuple[list[Any], Figures]] = {}  # by the call before which estimators get them
    for number in range(1, calls + 1):
        numel, key = turns[(number - 1) % len(turns)]
        send = Send(
            kind="all_reduce",
            target=key,
            round=number,
            numel=numel,
            world=world.world,
            feedback=feedback,
            needs_size=not world.is_gloo,
        )
        if number in pending:
            receivers, figures = pending[number]
            for estimator in receivers:
                estimator.agree(figures)
        chosen = {ask(policy, send) for policy in policies}
        assert len(chosen) == 1, f"ranks chose differently in call {number}: {chosen}"
        codec = chosen.pop()
        for policy, outcome in zip(policies, world.call(send, codec), strict=True):
            asked, _ = for_tensor(policy, key)
            (asked if isinstance(asked, Policy) else policy).observe(send, codec, outcome)
        estimators = [make_estimator(policy, send) for policy in policies]
        shares = {estimator is not None and estimator.shares(number) for estimator in estimators}
        assert len(shares) == 1
        if shares.pop():
            for estimator in estimators:
                estimator.observe_link(read_slowest([world.meter], world.world - 1))
            due = number + (1 if number <= 3 else 2)
            pending[due] = estimators, np.max([estimator.figures() for estimator in estimators], axis=0)
            world.share(hidden=number > 3)
            done.shared_after.append(number)
        done.codecs.append(codec)
        done.ends_s.append(world.now_s)
    return done
