"""The rates in the text that iperf3 prints, at its client or its server."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

_HEADER = re.compile(r"\[ ID\](?:\[Role\])? Interval")
_CONNECTION = re.compile(r"\[ *\d+\] local \S+ port \d+ connected")
_NUMBER = r"\d+(?:\.\d+)?"
# [  5]   1.00-2.00   sec  2.38 MBytes  19.9 Mbits/sec
_INTERVAL = re.compile(
    rf"\[ *(?P<stream>\d+|SUM)\](?P<role>\[[\w-]+\])? +(?P<start>{_NUMBER})- *(?P<end>{_NUMBER}) +sec"
    rf" +\S+ +\w+ +(?P<rate>{_NUMBER}) +(?P<prefix>[KMGT]?)(?P<unit>bits|Bytes)/sec"
)
_TOTAL_OR_WARM_UP = re.compile(r"(?:sender|receiver|\(omitted\))\s*$")
_EXPONENTS = {"": 0, "K": 1, "M": 2, "G": 3, "T": 4}


@dataclass(frozen=True, kw_only=True)
class Interval:
    """One line of measurements, of one stream or of the sum of all."""

    line_number: int
    is_sum: bool
    start_s: float
    duration_s: float
    mbps: float


def is_iperf(line: str) -> bool:
    """Returns whether only iperf prints such a line."""
    return any(pattern.search(line) for pattern in (_HEADER, _CONNECTION, _INTERVAL))


def read_intervals(lines: Iterable[tuple[int, str]]) -> list[Interval]:
    """Returns the intervals in numbered lines; of parallel streams, their sums.

    Raises ValueError unless the lines are those of one test in one direction.
    """
    intervals = []
    for number, line in lines:
        interval = _parse_interval(number, line)
        if interval is not None and interval.duration_s > 0.0:
            intervals.append(interval)
    if not intervals:
        raise ValueError("iperf3's output has no intervals; measure again with -i 1")

    _check_single_test(intervals)
    if any(interval.is_sum for interval in intervals):
        intervals = [interval for interval in intervals if interval.is_sum]
    # A server ends with a stub of some milliseconds, which a trace would stretch to a whole interval.
    if len(intervals) > 1 and intervals[-1].duration_s < 0.5 * intervals[-2].duration_s:
        intervals.pop()
    return intervals


def _parse_interval(number: int, line: str) -> Interval | None:
    """Returns the measurement in a line; None for other lines, totals and the omitted warm-up."""
    match = _INTERVAL.search(line)
    if match is None or _TOTAL_OR_WARM_UP.search(line):
        return None
    if match["role"]:
        raise ValueError("a trace has one direction, but iperf3 measured two; measure again without --bidir")
    exponent = _EXPONENTS[match["prefix"]]
    # iperf's prefixes are decimal for bits, and binary for bytes.
    unit_bits = 1000**exponent if match["unit"] == "bits" else 8 * 1024**exponent
    start_s = float(match["start"])
    return Interval(
        line_number=number,
        is_sum=match["stream"] == "SUM",
        start_s=start_s,
        duration_s=float(match["end"]) - start_s,
        mbps=float(match["rate"]) * unit_bits / 1e6,
    )


def _check_single_test(intervals: list[Interval]) -> None:
    for previous, interval in pairwise(intervals):
        if interval.start_s < previous.start_s:
            raise ValueError(
                f"iperf3's times start again in line {interval.line_number}; delete the lines from there on"
            )
