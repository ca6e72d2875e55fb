"""Parses what iperf3 prints with --json or --json-stream, at its client or its server."""

from __future__ import annotations

import json
import re
from typing import Any, TypeAlias

from dance.bandwidth.iperf import TWO_DIRECTIONS, Interval, Log, describe_early_end
from dance.bandwidth.iperf_text import parse_text

_Object: TypeAlias = dict[str, Any]
_OBJECT_START = re.compile(r'^[ \t]*\{\s*(?:"|$)', re.MULTILINE)


def is_json(text: str) -> bool:
    """Returns whether a JSON object begins in a line of the text. Warnings may come before it."""
    return _OBJECT_START.search(text) is not None


def parse_json(text: str) -> list[Log]:
    """Returns the log in ``text``, and the server's if the client has included it.

    Raises ValueError unless it is that of one test in one direction.
    """
    try:
        reports = _join_events(_split_objects(text))
        # A server that is stopped adds a report without intervals.
        tests = [report for report in reports if report["intervals"]]
        if len(tests) > 1:
            raise ValueError(f"iperf3's output has {len(tests)} tests; keep one of them")
        report = (tests or reports)[0]
        logs = _parse_report(report)
        logs[0].interruption = _describe_interruption(report, text)
        return logs
    except json.JSONDecodeError as error:
        raise ValueError(f"the JSON is damaged or cut off in line {error.lineno}; measure again") from None
    except (LookupError, TypeError, AttributeError, RecursionError):
        raise ValueError(
            "this JSON is not that of iperf3; write it as CSV with the header seconds,mbps"
        ) from None


def _split_objects(text: str) -> list[_Object]:
    """Returns the objects in ``text``, without the warnings that iperf3 prints around them."""
    objects = []
    end = 0
    while start := _OBJECT_START.search(text, end):
        value, end = json.JSONDecoder().raw_decode(text, text.index("{", start.start()))
        objects.append(value)
    return objects


def _join_events(objects: list[_Object]) -> list[_Object]:
    """Returns a report for each test, as --json prints it, also for the events of --json-stream."""
    reports: list[_Object] = []
    for value in objects:
        if "event" not in value:
            reports.append(value)
            continue
        if value["event"] == "start" or not reports:
            reports.append({"intervals": []})
        if value["event"] == "interval":
            reports[-1]["intervals"].append(value["data"])
        else:
            reports[-1][value["event"]] = value["data"]
    return reports


def _describe_interruption(report: _Object, text: str) -> str:
    """Returns the cause and the line if a test broke off. A stream of events may simply end."""
    error = report.get("error")
    if error:
        position = text.find(json.dumps(error, ensure_ascii=False))
        number = text.count("\n", 0, position) + 1
        return f"{error} (line {number})"
    return "" if "end" in report else describe_early_end(text.rstrip().count("\n") + 1)


def _parse_report(report: _Object) -> list[Log]:
    log = Log()
    if not report["intervals"]:
        return [log]
    settings = report["start"]["test_start"]
    is_client = "connecting_to" in report["start"]
    log.is_sender = is_client != bool(settings["reverse"])
    for interval in report["intervals"]:
        if len({stream.get("sender") for stream in interval["streams"]}) > 1:
            raise ValueError(TWO_DIRECTIONS)
        total = interval["sum"]
        if total.get("omitted") or total["end"] <= total["start"]:
            continue
        new_interval = _read_interval(total)
        if new_interval not in log.intervals[-1:]:  # When its peer goes away, iperf3 repeats the last one.
            log.intervals.append(new_interval)
    if "sum_received" in report.get("end", {}):
        log.received = _read_interval(report["end"]["sum_received"])

    if "server_output_json" in report:
        return [log, *_parse_report(report["server_output_json"])]
    server_lines = report.get("server_output_text", "").splitlines()
    return [log, *parse_text(enumerate(server_lines, start=1))]


def _read_interval(total: _Object) -> Interval:
    return Interval(
        start_s=total["start"], duration_s=total["end"] - total["start"], mbps=total["bits_per_second"] / 1e6
    )
