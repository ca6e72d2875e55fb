"""The speeds we aim at on one CPU thread, and what became of them in a run of performance.py."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from dance.cli.bench import Measurement

DRAM, CACHE = 1 << 24, (1 << 20, 1 << 16)  # numel: beyond every cache; within it
TWO_THREADS = 1.6  # times the speed of one, in cache
BARE_LOOP = 0.75  # of the speed of a loop without arithmetic, in cache and with feedback
SMALL_NUMEL, SMALL_S = 1 << 12, 5e-6  # encoding so many elements from Python, with feedback or without
NOTHING_SENT = "torch e.add_(g), nothing sent"
COMPILED = "torch.compile"
BEST = "best peer"


@dataclass(frozen=True, kw_only=True)
class Target:
    """At least so many times as fast as something else, or with ``most`` at most so many times its time.

    other: None is memcpy of the input; the name of a peer; or BEST, the fastest library. torch.compile of our
    own formulas is no library: it has rows of its own. None for dram or cache: no target there, only a
    figure. With AVX2 the target is the same, times ``avx2``.
    """

    codec: str
    operation: str
    other: str | None = None
    dram: float | None = None
    cache: float | None = None
    most: bool = False
    avx2: float = 1.0

    def at(self, numel: int) -> float | None:
        return self.dram if numel == DRAM else self.cache if numel in CACHE else None


MEMCPY = (
    Target(codec="int8", operation="encode_feedback", dram=0.85),
    Target(codec="int8", operation="encode", dram=1.4),
    Target(codec="int4", operation="encode", dram=1.3),
    Target(codec="sign", operation="encode_feedback", dram=0.9),
    Target(codec="qsgd", operation="encode", dram=1.0),
    Target(codec="qsgd", operation="encode_feedback", dram=0.65),
    Target(codec="topk", operation="encode", dram=1.0),
    Target(codec="topk", operation="encode_feedback", dram=0.65),
    Target(codec="int8", operation="decode_add", dram=1.3),
    Target(codec="eden", operation="encode", dram=1.0, avx2=0.8),
    Target(codec="eden", operation="encode_feedback", dram=0.6, avx2=0.8),
)
# No multiples of efsignsgd, nor of torch.topk from memory: these are 10 and 30 times slower than memcpy, so
# that 50 and 70 times their speed would be more than memory has. The targets beside memcpy take their place.
PEERS = (
    Target(codec="int8", operation="encode_feedback", other=NOTHING_SENT, dram=1.15, most=True),
    Target(codec="int8", operation="encode_feedback", other=BEST, dram=5.0, cache=3.5),
    Target(codec="int8", operation="encode_feedback", other=COMPILED),
    Target(codec="int8", operation="encode", other=BEST, dram=1.25, cache=2.2),
    Target(codec="int4", operation="encode", other=BEST, dram=1.4, cache=3.0),
    Target(codec="sign", operation="encode_feedback", other="efsignsgd in torch, as GRACE"),
    Target(codec="qsgd", operation="encode", other="piquant uint8 stochastic", dram=15.0, cache=10.0),
    Target(codec="topk", operation="encode", other="torch.topk", cache=12.0),
    Target(codec="topk", operation="encode", other="numpy argpartition", dram=10.0, cache=10.0),
)


@dataclass(frozen=True, kw_only=True)
class Row:
    """One line of the table: the ratio of every round, in order of size; empty where there is none.

    roof: the speed relative to a bare pass over the same arrays. At 1 nothing is left to gain.
    """

    what: str
    size: int
    wanted: float | None
    unit: str
    values: tuple[float, ...] = ()
    most: bool = False
    missing: str = ""
    roof: float | None = None

    @property
    def verdict(self) -> str:
        """met, how much is missing, what forbids it, why there is no figure, or nothing without a target."""
        if not self.values:
            return self.missing
        if self.wanted is None:
            return ""
        value = statistics.median(self.values)
        short = value / self.wanted - 1.0 if self.most else 1.0 - value / self.wanted
        if short <= 0.0:
            return "met"
        if self.roof is not None and not self.most and value < self.wanted * self.roof:
            return f"beyond the roof, at which it would be {value / self.roof:.2g}"
        return f"falls short by {100 * short:.2g} %"


def rows(results: Sequence[Measurement], numels: Sequence[int], cpu_target: str) -> list[Row]:
    """Every target at every size that was measured, for the instructions of ``cpu_target``."""
    return [_row(target, results, numel, cpu_target) for target in (*MEMCPY, *PEERS) for numel in numels]


def _row(target: Target, results: Sequence[Measurement], numel: int, cpu_target: str) -> Row:
    name = operation_name(target.codec, target.operation)
    here = [r for r in results if is_case(r, target.codec, target.operation, numel)]
    own = next((r for r in here if r.peer is None), None)
    others = [r for r in here if r.peer not in (None, NOTHING_SENT, COMPILED)]
    other = None
    if target.other == BEST:
        other = min(others, key=lambda r: r.median_s, default=None)
    elif target.other is not None:
        other = next((r for r in here if r.peer == target.other), None)
    label = "memcpy" if target.other is None else target.other if other is None else str(other.peer)
    if target.other == BEST and other is not None:
        label = f"the best peer ({label})"
    unit = f"x the time of {label}" if target.most else f"x {label}"
    values: list[float] = []
    if own is not None and target.other is None:
        values = own.memcpy_ratios
    elif own is not None and other is not None:
        pairs = zip(other.rounds_s, own.rounds_s, strict=True)
        values = [mine / theirs if target.most else theirs / mine for theirs, mine in pairs]
    return Row(
        what=name,
        size=numel,
        wanted=wanted_of(target, numel, cpu_target),
        unit=unit,
        values=tuple(sorted(values)),
        most=target.most,
        missing="not measured" if own is None else "peer not installed",
        roof=None if own is None else own.roof_share,
    )


def wanted_of(target: Target, numel: int, cpu_target: str) -> float | None:
    """The ratio that a target asks for, with the instructions of ``cpu_target``."""
    wanted = target.at(numel)
    return None if wanted is None else wanted * (target.avx2 if cpu_target == "avx2" else 1.0)


def is_case(result: Measurement, codec: str, operation: str, numel: int) -> bool:
    """Whether a measurement is of that codec (by name), operation and size."""
    case = result.case
    return (case.codec.partition(":")[0], case.operation, case.numel) == (codec, operation, numel)


def operation_name(codec: str, operation: str) -> str:
    """The codec and the operation in words, "int8 + feedback"."""
    words = {
        "encode": "",
        "encode_feedback": " + feedback",
        "encode_difference": " of a difference",
        "decode": " decode",
        "decode_add": " decode + add",
        "reduce": " reduce",
        "reduce_scatter": " reduce-scatter",
    }
    return f"{codec}{words[operation]}"
