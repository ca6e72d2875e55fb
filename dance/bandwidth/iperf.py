"""The rates that arrived in a test of iperf3, from the text or JSON of its client or its server.

Only the receiver's intervals are measurements of the link. Those of a sender count what its socket has
accepted: UDP may lose most of that, and TCP's buffer takes it in bursts.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import groupby, pairwise
from typing import Any, NamedTuple

import numpy as np

from dance.bandwidth.trace import Trace

# A sender's log passes for the receiver's if all that did not arrive is less than this part of any interval.
_MAX_ERROR = 0.2
_ASK_FOR_RECEIVER = "take the receiver's output, or measure again with --get-server-output"
_TWO_DIRECTIONS = "a trace has one direction, but iperf3 measured two; measure again without --bidir"
_OBJECT_START = re.compile(r'^[ \t]*\{\s*(?:"|$)', re.MULTILINE)
_CONNECTION = re.compile(r"\[ *(\d+)\] local \S+ port \d+ connected")
_MESSAGE = re.compile(r"iperf3: (?:error - |interrupt - |(?=the (?:client|server) has))(.*)\n?")
_NUMBER = r"\d+(?:\.\d+)?"
# [  5]   1.00-2.00   sec  2.38 MBytes  19.9 Mbits/sec
_INTERVAL = re.compile(
    rf"\[ *(?P<stream>\d+|SUM)\](?P<role>\[[\w-]+\])? +(?P<start>{_NUMBER})- *(?P<end>{_NUMBER}) +sec"
    rf" +\S+ +\w+ +(?P<rate>{_NUMBER}) +(?P<prefix>[KMGT]?)(?P<unit>bits|Bytes)/sec(?P<rest>.*)"
)
_SENDER_COLUMN = re.compile(r" +\d+(?: |$)")  # retransmissions or datagrams; a receiver's jitter has a point
_EXPONENTS = {"": 0, "K": 1, "M": 2, "G": 3, "T": 4}


class _Interval(NamedTuple):
    """The mean rate of all streams over some time."""

    start_s: float
    duration_s: float
    mbps: float


class _Log(NamedTuple):
    """What one end has reported of a test."""

    intervals: list[_Interval]
    is_sender: bool = False
    received: _Interval | None = None  # the receiver's total
    error: str = ""


def is_iperf(text: str) -> bool:
    """Returns whether the text has a JSON object, or a line that only iperf prints."""
    return any(pattern.search(text) for pattern in (_OBJECT_START, _CONNECTION, _INTERVAL, _MESSAGE))


def parse_iperf(text: str) -> Trace:
    """Raises ValueError unless the text tells the rates that arrived in one test in one direction."""
    logs = (
        _parse_json(text)
        if _OBJECT_START.search(text)
        else list(map(_parse_text, text.split("Server output:")))
    )
    log = min(logs, key=lambda log: (not log.intervals, log.is_sender))
    # When its peer goes away, iperf3 repeats the last interval.
    intervals = [interval for interval, _ in groupby(log.intervals) if interval.duration_s > 0.0]
    if not intervals:
        raise ValueError(
            f"iperf3 has measured nothing: {log.error or 'no intervals'}; measure again with -i 1"
        )
    if any(after.start_s <= before.start_s for before, after in pairwise(intervals)):
        raise ValueError("iperf3's output has several tests; keep one of them")
    sent_mbit = sum(interval.mbps * interval.duration_s for interval in intervals)
    # A server ends with a stub of some milliseconds, which a trace would stretch to a whole interval.
    if len(intervals) > 1 and intervals[-1].duration_s < 0.5 * intervals[-2].duration_s:
        del intervals[-1]
    times_s, durations_s, mbps = np.array(intervals, np.float64).T
    if log.is_sender:
        if log.received is None or not log.received.mbps:  # a server, or an interrupted client, prints 0
            cause = f"the test broke off ({log.error}), and " if log.error else ""
            problem = "this is the output of iperf3's sender, which does not say what arrived"
            raise ValueError(f"{cause}{problem}; {_ASK_FOR_RECEIVER}")
        received_mbit = log.received.mbps * log.received.duration_s
        if abs(sent_mbit - received_mbit) >= _MAX_ERROR * (mbps * durations_s).min():
            raise ValueError(
                f"this is the output of iperf3's sender, whose rates are not the link's: it sent "
                f"{sent_mbit:.3g} Mbit, and {received_mbit:.3g} arrived; {_ASK_FOR_RECEIVER}"
            )
    return Trace(times_s=times_s, mbps=mbps)


def _parse_text(text: str) -> _Log:
    """Returns the log of one end; of parallel streams, their sums."""
    errors = _MESSAGE.findall(text)
    text = _MESSAGE.sub("", text)  # A message may land within a line.
    lines = list(_INTERVAL.finditer(text))
    if any(line["role"] for line in lines):
        raise ValueError(_TWO_DIRECTIONS)
    if len({*_CONNECTION.findall(text), *(line["stream"] for line in lines)}) > 1:
        lines = [line for line in lines if line["stream"] == "SUM"]
    totals = {role: line for line in lines for role in ("sender", "receiver") if role in line["rest"]}
    lines = [line for line in lines if not re.search(r"sender|receiver|\(o", line["rest"])]  # or "(omitted)"
    if len(lines) > 1 and float(lines[-1]["start"]) < float(lines[-2]["start"]):
        del lines[-1]  # a total that is cut off before its role
    if "Connecting to host" in text:
        is_sender = "Reverse mode" not in text
    else:  # On Windows a sender has no columns of its own, but a server prints only its own total.
        has_columns = any(
            _SENDER_COLUMN.match(x["rest"]) and "Jitter" not in text[: x.start()] for x in lines[:1]
        )
        is_sender = list(totals) == ["sender"] or has_columns
    received = _read_line(totals["receiver"]) if "receiver" in totals else None
    return _Log(list(map(_read_line, lines)), is_sender, received, errors[0] if errors else "")


def _read_line(line: re.Match[str]) -> _Interval:
    exponent = _EXPONENTS[line["prefix"]]
    # iperf's prefixes are decimal for bits, and binary for bytes.
    unit_bits = 1000**exponent if line["unit"] == "bits" else 8 * 1024**exponent
    start_s = float(line["start"])
    return _Interval(start_s, float(line["end"]) - start_s, float(line["rate"]) * unit_bits / 1e6)


def _parse_json(text: str) -> list[_Log]:
    """Returns the log in what --json or --json-stream prints, and the server's if the client includes it."""
    try:
        reports = list(_find_objects(text))
        if "event" in reports[0]:
            intervals = [event["data"] for event in reports if event["event"] == "interval"]
            reports = [{event["event"]: event["data"] for event in reports} | {"intervals": intervals}]
        # A server that is stopped adds a report without intervals.
        tests = [report for report in reports if report["intervals"]]
        if len(tests) > 1:
            raise ValueError("iperf3's output has several tests; keep one of them")
        report = (tests or reports)[0]
        ends = [report, report["server_output_json"]] if "server_output_json" in report else [report]
        return [*map(_read_report, ends), _parse_text(report.get("server_output_text", ""))]
    except json.JSONDecodeError as error:
        raise ValueError(f"the JSON is damaged or cut off in line {error.lineno}; measure again") from None
    except (LookupError, TypeError, AttributeError, RecursionError):
        raise ValueError(
            "this JSON is not that of iperf3; write it as CSV with the header seconds,mbps"
        ) from None


def _find_objects(text: str) -> Iterator[dict[str, Any]]:
    """Skips the warnings that iperf3 prints around its JSON."""
    end = 0
    while start := _OBJECT_START.search(text, end):
        value, end = json.JSONDecoder().raw_decode(text, text.index("{", start.start()))
        yield value


def _read_report(report: dict[str, Any]) -> _Log:
    if not report["intervals"]:
        return _Log([], error=report.get("error", ""))
    if len({stream.get("sender") for stream in report["intervals"][0]["streams"]}) > 1:
        raise ValueError(_TWO_DIRECTIONS)
    received = report.get("end", {}).get("sum_received")
    return _Log(
        intervals=[_read_sum(x["sum"]) for x in report["intervals"] if not x["sum"].get("omitted")],
        is_sender=("connecting_to" in report["start"]) != bool(report["start"]["test_start"]["reverse"]),
        received=_read_sum(received) if received else None,
        error=report.get("error", ""),
    )


def _read_sum(total: dict[str, Any]) -> _Interval:
    return _Interval(total["start"], total["end"] - total["start"], total["bits_per_second"] / 1e6)
