"""Parses the text that iperf3 prints, at its client or its server."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from dance.bandwidth.iperf import TWO_DIRECTIONS, Interval, Log

_HEADER = re.compile(r"\[ ID\](?:\[Role\])? Interval")
_CONNECTION = re.compile(r"\[ *\d+\] local \S+ port \d+ connected")
_ERROR = re.compile(r"iperf3: error - (.*)")
_NUMBER = r"\d+(?:\.\d+)?"
# [  5]   1.00-2.00   sec  2.38 MBytes  19.9 Mbits/sec
_INTERVAL = re.compile(
    rf"\[ *(?P<stream>\d+|SUM)\](?P<role>\[[\w-]+\])? +(?P<start>{_NUMBER})- *(?P<end>{_NUMBER}) +sec"
    rf" +\S+ +\w+ +(?P<rate>{_NUMBER}) +(?P<prefix>[KMGT]?)(?P<unit>bits|Bytes)/sec(?P<rest>.*)"
)
_SENDER_COLUMN = re.compile(r" +\d+(?: |$)")  # retransmissions or datagrams; a receiver's jitter has a point
_EXPONENTS = {"": 0, "K": 1, "M": 2, "G": 3, "T": 4}


def is_iperf(line: str) -> bool:
    """Returns whether only iperf prints such a line."""
    return any(pattern.search(line) for pattern in (_HEADER, _CONNECTION, _INTERVAL, _ERROR))


def parse_text(lines: Iterable[tuple[int, str]]) -> list[Log]:
    """Returns the log in numbered lines, and the server's if the client has appended it.

    Raises ValueError unless the lines are those of one test in one direction.
    """
    sections: list[list[tuple[int, str]]] = [[]]
    for number, line in lines:
        if "Server output:" in line:
            sections.append([])
        sections[-1].append((number, line))
    return [_parse_section(section) for section in sections]


def _parse_section(lines: Sequence[tuple[int, str]]) -> Log:
    """Returns the log of one end; of parallel streams, their sums."""
    log = Log()
    stream_intervals: list[Interval] = []
    last_start_s = 0.0
    sent = None
    for number, line in lines:
        match = _INTERVAL.search(line)
        if match is None:
            _read_remark(line, log)
            continue
        if match["role"]:
            raise ValueError(TWO_DIRECTIONS)
        interval = _read_interval(match)
        rest = match["rest"].rstrip()
        if rest.endswith("receiver"):  # the total of the sum follows those of the streams
            log.received = interval
        elif rest.endswith("sender"):
            sent = interval
        elif interval.duration_s > 0.0 and not rest.endswith("(omitted)"):
            if interval.start_s < last_start_s:
                raise ValueError(
                    f"iperf3's times start again in line {number}; delete the lines from there on"
                )
            last_start_s = interval.start_s
            log.is_sender |= _SENDER_COLUMN.match(rest) is not None
            (log.intervals if match["stream"] == "SUM" else stream_intervals).append(interval)
    if sent is not None and log.received is None:  # a server prints only its own total
        log.is_sender = True
    log.intervals = log.intervals or stream_intervals
    return log


def _read_remark(line: str, log: Log) -> None:
    """Notes in ``log`` what a line without rates tells. On Windows a sender has no columns of its own."""
    if "Connecting to host" in line:
        log.is_sender = True
    elif "Reverse mode" in line:
        log.is_sender = False
    elif "Datagrams" in line:
        log.is_udp = True
    elif error := _ERROR.search(line):
        log.error = error[1].strip()


def _read_interval(match: re.Match[str]) -> Interval:
    exponent = _EXPONENTS[match["prefix"]]
    # iperf's prefixes are decimal for bits, and binary for bytes.
    unit_bits = 1000**exponent if match["unit"] == "bits" else 8 * 1024**exponent
    start_s = float(match["start"])
    return Interval(
        start_s=start_s, duration_s=float(match["end"]) - start_s, mbps=float(match["rate"]) * unit_bits / 1e6
    )
