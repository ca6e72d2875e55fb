"""The rates that arrived in a test of iperf3, from the logs of its client and its server.

Only the receiver's intervals are measurements of the link. Those of a sender count what its socket has
accepted: UDP may lose most of that, and TCP's buffer takes it in bursts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

# A sender's log passes for the receiver's if all that did not arrive is less than this part of any interval.
_MAX_ERROR = 0.2
_ASK_FOR_RECEIVER = "take the receiver's output, or measure again with --get-server-output"
TWO_DIRECTIONS = "a trace has one direction, but iperf3 measured two; measure again without --bidir"


@dataclass(frozen=True, kw_only=True)
class Interval:
    """The mean rate of all streams over some time."""

    start_s: float
    duration_s: float
    mbps: float

    @property
    def mbit(self) -> float:
        return self.mbps * self.duration_s


@dataclass(kw_only=True)
class Log:
    """What one end has reported of a test.

    Attributes:
        received: The receiver's total, if it is known.
        interruption: The line in which the test broke off, and the cause; empty if it has ended well.
    """

    intervals: list[Interval] = field(default_factory=list)
    is_sender: bool = False
    received: Interval | None = None
    interruption: str = ""


def describe_early_end(last_line_number: int) -> str:
    """Returns the interruption of a log that has neither totals nor an error."""
    return f"the output ends early (line {last_line_number})"


def find_arrivals(logs: Sequence[Log]) -> list[Interval]:
    """Returns the rates that arrived according to the logs of a test's ends.

    Raises ValueError if the logs do not tell them.
    """
    measured_logs = [log for log in logs if log.intervals]
    if not measured_logs:
        if logs and logs[0].interruption:
            raise ValueError(f"iperf3 has measured nothing: {logs[0].interruption}; measure again")
        raise ValueError("iperf3's output has no intervals; measure again with -i 1")
    for log in measured_logs:
        if not log.is_sender:
            return _drop_stub(log.intervals)
    return _read_sender(measured_logs[0])


def _read_sender(log: Log) -> list[Interval]:
    """Implements `find_arrivals` for a sender's log."""
    intervals = _drop_stub(log.intervals)
    if log.received is None or not log.received.mbps:  # a server, or an interrupted client, prints 0
        problem = "this is the output of iperf3's sender, which does not say what arrived"
        if log.interruption:
            problem = f"the test broke off: {log.interruption}, and {problem}"
        raise ValueError(f"{problem}; {_ASK_FOR_RECEIVER}")
    sent_mbit = sum(interval.mbit for interval in log.intervals)
    if abs(sent_mbit - log.received.mbit) >= _MAX_ERROR * min(interval.mbit for interval in intervals):
        raise ValueError(
            f"this is the output of iperf3's sender, whose rates are not the link's: it sent {sent_mbit:.3g} "
            f"Mbit, and {log.received.mbit:.3g} arrived; {_ASK_FOR_RECEIVER}"
        )
    return intervals


def _drop_stub(intervals: list[Interval]) -> list[Interval]:
    """A server ends with a stub of some milliseconds, which a trace would stretch to a whole interval."""
    if len(intervals) > 1 and intervals[-1].duration_s < 0.5 * intervals[-2].duration_s:
        return intervals[:-1]
    return intervals
