"""The header of a trace's table: which columns hold times and rates, and in which units."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple
from unicodedata import normalize

from dance.bandwidth.units import rate_unit

_TIME_UNITS_S = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "msecs", "millisecond", "milliseconds", "millis"), 1e-3),
    **dict.fromkeys(("us", "µs", "μs", "usec", "microsecond", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nsec", "nanosecond", "nanoseconds"), 1e-9),
    **dict.fromkeys(("min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
}
_TIME_WORDS = frozenset(("time", "t", "timestamp", "elapsed", "epoch", "clock", "datetime", "date", "zeit"))
# Columns with these words are times, but not the time of the row.
_OTHER_TIMES = frozenset(
    ("rtt", "latency", "delay", "ping", "jitter", "duration", "interval", "gap", "timeout", "lag")
)
_MAX_UNIT_WORDS = 4  # as in "mega bits per second"


class Columns(NamedTuple):
    """Positions and units of the times and rates. Without ``unit_s``, the times themselves imply theirs."""

    num_columns: int
    time_index: int
    rate_index: int
    unit_s: float | None
    unit_mbps: float


def parse_header(names: Sequence[str]) -> Columns | None:
    """Returns the columns with these names; None unless they name a time and a unit of a rate.

    Raises ValueError if that unit is ambiguous, or for several columns of times or of rates.
    """
    names = [normalize("NFKC", name.strip("'")) for name in names]
    if "".join(names).isupper():  # Databases write rate_mbps as RATE_MBPS; MB/S stays unclear.
        names = [name.replace("BPS", "bps") for name in names]
    rate_units = {}
    time_scores = {}
    unit_errors = []
    for index, name in enumerate(names):
        try:
            unit_mbps = _parse_rate_unit(name)
        except ValueError as error:
            unit_errors.append(error)
            continue
        if unit_mbps is not None:
            rate_units[index] = unit_mbps
        elif score := _score_time_name(name):
            time_scores[index] = score
    if time_scores and unit_errors and not rate_units:
        raise unit_errors[0]
    if not (time_scores and rate_units):
        return None
    best_score = max(time_scores.values())
    time_indices = [index for index, score in time_scores.items() if score == best_score]
    time_index = _get_only_column(names, time_indices, "times")
    rate_index = _get_only_column(names, list(rate_units), "rates")
    unit_s = _TIME_UNITS_S.get(_split_words(names[time_index])[-1])
    num_columns = max(index + 1 for index, name in enumerate(names) if name)
    return Columns(num_columns, time_index, rate_index, unit_s, rate_units[rate_index])


def _get_only_column(names: Sequence[str], indices: Sequence[int], content: str) -> int:
    if len(indices) > 1:
        listing = " and ".join(repr(names[index]) for index in indices)
        raise ValueError(f"expected a header with one column of {content}, got {listing}; keep one of them")
    return indices[0]


def _score_time_name(name: str) -> int:
    """Returns 0 for a column that is not the time of its row, and more the surer it is that time."""
    words = _split_words(name)
    if not words or _OTHER_TIMES.intersection(words):
        return 0
    if words == ["date"]:
        return 1
    if _TIME_WORDS.intersection(words):
        return 3
    return 2 if words[-1] in _TIME_UNITS_S else 0


def _parse_rate_unit(name: str) -> float | None:
    """Returns the Mbit/s of the unit at the end of a column's name, None without a unit of a rate.

    Raises ValueError for a unit that may mean bits or bytes, or that is a size, such as MB.
    """
    name = name.strip()
    bracket = re.search(r"[(\[]([^()\[\]]*)[)\]]$", name)  # as in 'rate (MB/s)' or 'rate [kbps]'
    if bracket is not None:
        return rate_unit(bracket[1])
    # The unit may be several words, as in 'MB / s', or part of one, as in 'throughputMbps'.
    last_words = re.split(r"[\s_,:]+", name)[-_MAX_UNIT_WORDS:]
    for start in range(len(last_words)):
        unit_mbps = rate_unit(" ".join(last_words[start:]))
        if unit_mbps is not None:
            return unit_mbps
    suffix = re.search(r"[a-z]((?:[KMGT]i?)[bB]\w*(?:/s)?)$", last_words[-1])
    return None if suffix is None else rate_unit(suffix[1])


def _split_words(name: str) -> list[str]:
    return [word for word in re.split(r"[^a-zµμ]+", name.lower()) if word]
