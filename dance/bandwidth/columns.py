"""The header of a trace's table: which columns hold times and rates, and in which units."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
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
_RATE_WORDS = re.compile("rate|throughput|bandwidth", re.IGNORECASE)
_SEPARATORS = ("\t", ";", ",", "|")
_MAX_UNIT_WORDS = 4  # as in "mega bits per second"

# How well a column's name shows that it holds the time of its row.
_NO_TIME = 0
_ONLY_DATE = 1
_HAS_TIME_UNIT = 2
_HAS_TIME_WORD = 3


@dataclass(frozen=True, kw_only=True)
class Columns:
    """Positions and units of the times and rates in a table.

    ``unit_s`` None: clock times, or numbers whose magnitude implies their unit. ``separator`` None: spaces.
    """

    separator: str | None
    count: int
    time_index: int
    rate_index: int
    unit_s: float | None
    unit_mbps: float


def _list_separators(line: str) -> list[str | None]:
    """Returns the separators to try on ``line``; the last is None, for spaces."""
    separators = [separator for separator in _SEPARATORS if separator in line]
    return [*separators, None]


def split_header(line: str, separator: str | None) -> list[str]:
    """Returns the names of a header; a unit in brackets belongs to the name before it."""
    if separator is None:
        return re.split(r"\s+(?![\[(])", line.strip())
    cells = [cell.strip().strip("\"'").strip() for cell in line.split(separator)]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def parse_header(line: str) -> Columns | None:
    """Returns the columns of a header; None if the line is not a header.

    Raises ValueError for a header whose rates have an ambiguous unit, or with several columns of times or
    rates.
    """
    errors = []
    line = normalize("NFKC", line.replace("\udcb5", "µ"))  # µ in Windows and Latin code pages
    if line.isupper():  # databases write rate_mbps as RATE_MBPS; MB/S stays unclear
        line = line.replace("BPS", "bps")
    for separator in _list_separators(line):
        try:
            columns = _identify_columns(split_header(line, separator), separator)
        except ValueError as error:
            errors.append(error)  # another separator may still work
            continue
        if columns is not None:
            return columns
    if errors:
        raise errors[0]
    return None


def find_rate_without_unit(line: str) -> str | None:
    """Returns the name of a column of rates that has no unit, if the line looks like a header."""
    for separator in _list_separators(line):
        names = split_header(line, separator)
        rate_names = [name for name in names if _RATE_WORDS.search(name)]
        other_names = [name for name in names if name not in rate_names]
        if rate_names and any(_score_time_name(name) != _NO_TIME for name in other_names):
            return rate_names[0]
    return None


def _identify_columns(names: Sequence[str], separator: str | None) -> Columns | None:
    """Finds the column of times and that of rates by their ``names``; see `parse_header`."""
    rate_units: dict[int, float] = {}
    time_scores: dict[int, int] = {}
    unit_errors = []
    for index, name in enumerate(names):
        try:
            unit_mbps = _parse_rate_unit(name)
        except ValueError as error:
            unit_errors.append(error)
            continue
        if unit_mbps is None:
            time_scores[index] = _score_time_name(name)
        else:
            rate_units[index] = unit_mbps

    best_score = max(time_scores.values(), default=_NO_TIME)
    if best_score == _NO_TIME or not (rate_units or unit_errors):
        return None
    if not rate_units:
        raise unit_errors[0]
    time_indices = [index for index, score in time_scores.items() if score == best_score]
    time_index = _get_only_column(names, time_indices, "times")
    rate_index = _get_only_column(names, list(rate_units), "rates")
    time_unit = _split_words(names[time_index])[-1]
    return Columns(
        separator=separator,
        count=len(names),
        time_index=time_index,
        rate_index=rate_index,
        unit_s=_TIME_UNITS_S.get(time_unit),
        unit_mbps=rate_units[rate_index],
    )


def _get_only_column(names: Sequence[str], indices: Sequence[int], content: str) -> int:
    if len(indices) > 1:
        listing = " and ".join(repr(names[index]) for index in indices)
        raise ValueError(f"expected a header with one column of {content}, got {listing}; keep one of them")
    return indices[0]


def _score_time_name(name: str) -> int:
    """Returns how likely a column is the time of its row, from `_NO_TIME` to `_HAS_TIME_WORD`."""
    words = _split_words(name)
    if not words or _OTHER_TIMES.intersection(words):
        return _NO_TIME
    if words == ["date"]:
        return _ONLY_DATE
    if _TIME_WORDS.intersection(words):
        return _HAS_TIME_WORD
    return _HAS_TIME_UNIT if words[-1] in _TIME_UNITS_S else _NO_TIME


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
