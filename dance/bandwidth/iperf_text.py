"""Parses the text that iperf3 prints, at its client or its server."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from dance.bandwidth.iperf import TWO_DIRECTIONS, Interval, Log, describe_early_end

_HEADER = re.compile(r"\[ ID\](?:\[Role\])? Interval")
_CONNECTION = re.compile(r"\[ *(\d+)\] local \S+ port \d+ connected")
_GREETING = re.compile(r"Connecting to host \S+, port|Server listening on \d")
_MESSAGE = re.compile(r"iperf3: (?:error - |interrupt - |(?=the (?:client|server) has))(.*)")
_OMITTED = re.compile(r"\(o[a-z]*\)?$")  # also if it is cut off
_SUM = "SUM"
_NUMBER = r"\d+(?:\.\d+)?"
# [  5]   1.00-2.00   sec  2.38 MBytes  19.9 Mbits/sec
_INTERVAL = re.compile(
    rf"\[ *(?P<stream>\d+|SUM)\](?P<role>\[[\w-]+\])? +(?P<start>{_NUMBER})- *(?P<end>{_NUMBER}) +sec"
    rf" +\S+ +\w+ +(?P<rate>{_NUMBER}) +(?P<prefix>[KMGT]?)(?P<unit>bits|Bytes)/sec(?P<rest>.*)"
)
_SENDER_COLUMN = re.compile(r" +\d+(?: |$)")  # retransmissions or datagrams; a receiver's jitter has a point
_EXPONENTS = {"": 0, "K": 1, "M": 2, "G": 3, "T": 4}


def is_iperf(text: str) -> bool:
    """Returns whether the text has a line that only iperf prints."""
    return any(pattern.search(text) for pattern in (_HEADER, _CONNECTION, _INTERVAL, _GREETING, _MESSAGE))


def parse_text(lines: Iterable[tuple[int, str]]) -> list[Log]:
    """Returns the log in numbered lines, and the server's if the client has appended it.

    Raises ValueError unless the lines are those of one test in one direction.
    """
    sections: list[list[tuple[int, str]]] = [[]]
    for number, line in _separate_messages(lines):
        if "Server output:" in line:
            sections.append([])
        sections[-1].append((number, line))
    return [_Section().parse(section) for section in sections]


def _separate_messages(lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    """Joins a line again that a message has cut in two, as happens if both streams go to one file."""
    beginning = ""
    for number, line in lines:
        message = _MESSAGE.search(line)
        if message is None:
            yield number, beginning + line
            beginning = ""
            continue
        yield number, message[0]
        if "[" in line[: message.start()]:
            beginning += line[: message.start()]
    if beginning:
        yield number, beginning


class _Section:
    """Reads the lines of one end."""

    def __init__(self) -> None:
        self._log = Log()
        self._streams: set[str] = set()
        self._intervals: dict[str, list[Interval]] = {}  # by stream
        self._received: dict[str, Interval] = {}  # by stream
        self._has_sent_total = False
        self._has_known_role = False
        self._is_over = False  # The server waits for the next test.

    def parse(self, lines: Sequence[tuple[int, str]]) -> Log:
        """Returns the log; of parallel streams, their sums."""
        log = self._log
        for index, (number, line) in enumerate(lines, start=1):
            match = _INTERVAL.search(line)
            if match is None:
                self._read_remark(number, line)
            else:
                self._read_rate(number, match, is_last=index == len(lines))
        # A log that is cut off may have some of the parallel streams without their sum.
        is_parallel = len(self._streams) > 1 or _SUM in self._intervals
        stream = _SUM if is_parallel else min(self._streams or self._received, default=_SUM)
        log.intervals = self._intervals.get(stream, [])
        log.received = self._received.get(stream)
        if self._has_sent_total and not self._received and not self._has_known_role:
            log.is_sender = True  # a server prints only its own total
        elif lines and not log.interruption and log.received is None:
            log.interruption = describe_early_end(lines[-1][0])
        return log

    def _read_rate(self, number: int, match: re.Match[str], *, is_last: bool) -> None:
        if match["role"]:
            raise ValueError(TWO_DIRECTIONS)
        stream = match["stream"]
        interval = _read_interval(match)
        rest = match["rest"].rstrip()
        if rest.endswith("receiver"):
            self._received[stream] = interval
            return
        if rest.endswith("sender"):
            self._has_sent_total = True
            return
        if interval.duration_s <= 0.0 or _OMITTED.search(rest):
            return
        intervals = self._intervals.setdefault(stream, [])
        if interval in intervals[-1:]:  # When its peer goes away, iperf3 repeats the last one.
            return
        if intervals and interval.start_s <= intervals[-1].start_s:
            if is_last:  # a total that is cut off before "sender" or "receiver"
                return
            raise ValueError(f"iperf3's times start again in line {number}; delete the lines from there on")
        intervals.append(interval)
        if stream != _SUM:
            self._streams.add(stream)
        if not self._has_known_role and _SENDER_COLUMN.match(rest):
            self._log.is_sender = True

    def _read_remark(self, number: int, line: str) -> None:
        """Notes what a line without rates tells. On Windows a sender has no columns of its own."""
        log = self._log
        if message := _MESSAGE.match(line):
            if not (log.interruption or self._is_over):
                log.interruption = f"{message[1].strip()} (line {number})"
        elif "Connecting to host" in line or "Reverse mode" in line:
            log.is_sender = "Reverse mode" not in line
            self._has_known_role = True
        elif "Server listening" in line:
            self._is_over = bool(self._intervals)
            if not self._is_over:  # A test that has failed at once does not count.
                self._streams.clear()
        elif connection := _CONNECTION.search(line):
            if not self._intervals:
                self._streams.add(connection[1])
        elif "Datagrams" in line:
            # Only a receiver has jitter, whose first digit would pass for a sender's column.
            self._has_known_role |= "Jitter" in line and not self._intervals


def _read_interval(match: re.Match[str]) -> Interval:
    exponent = _EXPONENTS[match["prefix"]]
    # iperf's prefixes are decimal for bits, and binary for bytes.
    unit_bits = 1000**exponent if match["unit"] == "bits" else 8 * 1024**exponent
    start_s = float(match["start"])
    return Interval(
        start_s=start_s, duration_s=float(match["end"]) - start_s, mbps=float(match["rate"]) * unit_bits / 1e6
    )
