"""Readers of trace files: lines 'seconds mbps', packet opportunities of Mahimahi, tables with a header."""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import NoReturn
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from dance.bandwidth.numbers import Clock, Floats, Numbers, UnclearError, epoch_unit_s, is_clock
from dance.bandwidth.trace import Trace
from dance.bandwidth.units import BYTES_PER_MEGABIT, rate_unit
from dance.base.read_text import blocks_of_lines

_FORMATS = (
    "lines 'seconds mbps', Mahimahi (a millisecond a line) or CSV with a header such as seconds,mbps or "
    "ms,kbps"
)
_HEADER = "a header with a column of times and one of rates, such as seconds,mbps or ms,kbps"
# A # begins a comment, except in errors of spreadsheets: #N/A, #DIV/0!, #NAME?
_COMMENT = re.compile(r"#(?!N/A\b|NV\b|[^\W\d_]+(?:/0)?[!?])")
_GAP = "a rate (delete the line, or write 0 where nothing came through)"
_PACKET_NBYTES = 1500
_BIN_S = 0.1
_MOST_BINS = 10**7
_HEAD = 60  # lines that are searched for a header
_LONGEST_HEADER = 5000  # characters
_NOTHING = ' \t,;|"\r\v\f\x85\xa0\u2028'  # a line of these characters is empty
_TIMES_S = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "msecs", "millisecond", "milliseconds", "millis"), 1e-3),
    **dict.fromkeys(("us", "µs", "μs", "usec", "microsecond", "microseconds"), 1e-6),
    **dict.fromkeys(("ns", "nsec", "nanosecond", "nanoseconds"), 1e-9),
    **dict.fromkeys(("min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
}
_CLOCKS = frozenset(("time", "t", "timestamp", "elapsed", "epoch", "clock", "datetime", "date", "zeit"))
# Columns with these words are times, but not the time of the row.
_OTHER_TIMES = frozenset(
    ("rtt", "latency", "delay", "ping", "jitter", "duration", "interval", "gap", "timeout", "lag")
)
_RATES = re.compile("rate|throughput|bandwidth", re.IGNORECASE)
_SEPARATORS = ("\t", ";", ",", "|")


@dataclass(frozen=True, kw_only=True)
class _Rows:
    """Lines that are not empty, with their numbers, and the comments before and between them."""

    numbers: Sequence[int]
    texts: list[str]
    comments: Sequence[tuple[int, str]] = ()

    def fail(self, k: int, expected: str) -> NoReturn:
        raise _FileError(f", line {self.numbers[k]}: expected {expected}, got {self.texts[k].strip()[:80]!r}")


def read_trace(path: str | Path, *, bin_s: float = _BIN_S) -> Trace:
    """Reads a file of one of three formats; empty lines and # comments are skipped.

    - Lines 'seconds mbps'.
    - Mahimahi (Netravali et al., USENIX ATC 2015): one number per line, the millisecond of an opportunity to
      deliver 1,500 bytes, in rising order; the trace repeats after the last one.
    - A table with a header: a column of times and one of rates, whose names end with their unit (seconds, ms,
      us; Mbit/s, mbps, kB/s, MiB/s and others: b is a bit, B a byte); other columns are ignored. Columns are
      separated by commas, semicolons, tabs or spaces. Times may be clock times, with or without a date, or
      time stamps since 1970. A title above the header is skipped. The header may be a comment.

    Decimal commas, thousands separators and UTF-16 are accepted.

    Args:
        path: A file of up to 500 MB.
        bin_s: Approximate seconds over which a Mahimahi trace is averaged.

    Returns:
        The trace.

    Raises:
        ValueError: The format is unknown or a value is ambiguous; the message has file and line.

    Example:
        >>> trace = dance.bandwidth.read_trace("link.csv")
    """
    try:
        return _read(_rows(path), bin_s)
    except _FileError as error:
        raise ValueError(f"trace {path}{error}") from None
    except ValueError as error:
        raise ValueError(f"trace {error}; expected {_FORMATS}") from None


class _FileError(ValueError):
    """An error in the contents of a file; the message starts with ", line N" or with a colon."""


def _rows(path: str | Path) -> Iterator[_Rows]:
    first = 1
    for lines in blocks_of_lines(path):
        numbers: Sequence[int] = range(first, first + len(lines))
        comments: list[tuple[int, str]] = []
        first += len(lines)
        if any("#" in line for line in lines):
            parts = [_COMMENT.split(line, maxsplit=1) for line in lines]
            comments = [(n, part[1].strip("# ")) for n, part in zip(numbers, parts, strict=True) if part[1:]]
            lines = [part[0] for part in parts]
        kept = [k for k, line in enumerate(lines) if line.strip(_NOTHING)]
        if len(kept) < len(lines):
            numbers, lines = [numbers[k] for k in kept], [lines[k] for k in kept]
        yield _Rows(numbers=numbers, texts=lines, comments=comments)


def _read(blocks: Iterator[_Rows], bin_s: float) -> Trace:
    comments: list[tuple[int, str]] = []
    for first in blocks:
        comments += first.comments
        if first.texts:
            break
    else:
        raise _FileError(f": found none; expected {_FORMATS}")
    if (found := _header(first)) is not None:
        at, columns = found
        rest = _Rows(numbers=first.numbers[at + 1 :], texts=first.texts[at + 1 :])
        return _table(columns, chain((rest,), blocks), headed=True)
    before = [text for number, text in comments if number < first.numbers[0]]
    for k, text in enumerate(first.texts[:5]):
        if len(text) <= _LONGEST_HEADER and (name := _rate_without_unit(text)) is not None:
            raise _FileError(
                f", line {first.numbers[k]}: {name!r} names no unit; "
                f"write {name} (Mbit/s), (kbit/s) or (MB/s)"
            )
    if not re.search(r"\d", first.texts[0]):
        first.fail(0, _FORMATS)
    if len(first.texts[0].split()) == 1 and not re.search("[,;\t|]", first.texts[0].strip()):
        return _mahimahi(chain((first,), blocks), bin_s)
    commented = _commented_header(first, before)
    plain = Columns(separator=None, count=2, time_at=0, rate_at=1, to_s=None, to_mbps=1.0)
    return _table(commented or plain, chain((first,), blocks), headed=commented is not None)


def _header(rows: _Rows) -> tuple[int, Columns] | None:
    """Returns index and columns of the header: the last of the first consecutive lines that may be one."""
    found: tuple[int, Columns] | None = None
    fault: tuple[int, str] | None = None
    for k, text in enumerate(rows.texts[:_HEAD]):
        if len(text) > _LONGEST_HEADER or not re.search("[^\\W\\d]", text):
            if found is not None:
                break
            continue
        try:
            columns = _parse_header(text)
        except ValueError as error:
            fault = (k, str(error))
            continue
        if columns is not None:
            found, fault = (k, columns), None
        elif found is not None:
            break
    if fault is not None and (found is None or fault[0] == found[0] + 1):
        raise _FileError(f", line {rows.numbers[fault[0]]}: {fault[1]}")
    if found is None or found[0] + 1 >= len(rows.texts):
        return found
    at, columns = found
    if columns.separator is not None and columns.separator not in rows.texts[at + 1]:
        columns = replace(columns, separator=None)  # only the names have separators, numbers have spaces
    return at, columns


def _commented_header(rows: _Rows, comments: Sequence[str]) -> Columns | None:
    """Returns the columns that a comment above the first line describes, if the lines have no header."""
    text = rows.texts[0].strip()
    separator = next((each for each in (";", ",") if each in text), None)
    words = text.split()
    if separator == "," and len(words) > 1 and not any(word.endswith(",") for word in words):
        separator = None  # decimal commas between spaces
    count = len(_split_header(text, separator))
    for comment in reversed(comments[-_HEAD:]):
        if len(comment) > _LONGEST_HEADER:
            continue
        try:
            columns = _parse_header(comment)
        except ValueError as error:
            raise _FileError(f": {error}") from None
        if columns is not None and columns.count == count:
            return replace(columns, separator=separator)
        for word in re.split(r"[\s,;()\[\]]+", comment):
            factor = None if "/" not in word and not word.lower().endswith("bps") else rate_unit(word)
            if factor not in (None, 1.0):
                raise _FileError(
                    f": a comment contains {word!r}, but without a header rates are Mbit/s; "
                    f"begin with {_HEADER}"
                )
    return None


def _table(columns: Columns, blocks: Iterable[_Rows], *, headed: bool) -> Trace:
    numbers = Numbers(may_group=columns.separator == ";")
    clock: Clock | None = None
    to_s = columns.to_s
    times: list[Floats] = []
    mbps: list[Floats] = []
    last_s = -math.inf
    for rows in blocks:
        if not rows.texts:
            continue
        rows, cells = _cells(rows, columns, headed)
        time_cells = [row[columns.time_at] for row in cells]
        rate_cells = [row[columns.rate_at] for row in cells]
        expected = "numbers" if headed else "'seconds mbps'"
        if not times and is_clock(time_cells[0]):
            clock = Clock()
        try:
            numbers.find_decimal_mark(rate_cells if clock is not None else [*time_cells, *rate_cells])
            seconds = (clock or numbers).read(time_cells)
            rates = numbers.read(rate_cells)
        except UnclearError as error:
            k = error.at % len(cells)
            if str(error):
                raise _FileError(f", line {rows.numbers[k]}: {error}") from None
            rows.fail(k, expected if rate_cells[k].strip() else _GAP)
        if clock is None:
            to_s = to_s or epoch_unit_s(float(seconds[0]))
            seconds = seconds * to_s
            if columns.to_s is None and headed and not times and _are_days(seconds):
                rows.fail(0, "seconds or a time of day (this looks like a spreadsheet's count of days)")
        for k in np.flatnonzero(~(np.diff(seconds, prepend=last_s) > 0.0)).tolist():
            before = last_s if k == 0 else float(seconds[k - 1])
            above = f", above {before:g} s" if math.isfinite(before) else ""
            rows.fail(k, f"strictly rising times{above}")
        for k in np.flatnonzero(~((rates >= 0.0) & np.isfinite(rates))).tolist():
            rows.fail(k, _GAP if np.isnan(rates[k]) else "a finite rate >= 0")
        last_s = float(seconds[-1])
        times.append(seconds)
        mbps.append(rates * columns.to_mbps)
    if not times:
        raise _FileError(": found a header and no lines after it")
    try:
        return Trace(times_s=np.concatenate(times), mbps=np.concatenate(mbps))
    except ValueError as error:
        raise _FileError(f": {error}") from None


def _are_days(times: Floats) -> bool:
    """Returns whether times are probably days since 1900, or parts of a day, with rows seconds apart."""
    steps = np.diff(times[:20])
    if not steps.size or not 0.0 < float(np.median(steps)) < 0.01:
        return False
    whole_s = np.abs(steps * 86400.0 - np.round(steps * 86400.0)) < 0.05
    return 25_000.0 < times[0] < 80_000.0 or (0.0 <= times[0] < times[-1] < 1.0 and bool(whole_s.all()))


def _cells(rows: _Rows, columns: Columns, headed: bool) -> tuple[_Rows, list[list[str]]]:
    """Returns the rows and their cells; a quoted cell may have several lines, which then are one row."""
    count = columns.count
    if columns.separator is None:
        cells = [text.split() for text in rows.texts]
        for row in cells:
            if len(row) == count + 1 and re.match(r"\d+[-/.]\d+[-/.]\d+$", row[0]):  # a date and a time
                row[:2] = [" ".join(row[:2])]
    else:
        reader = csv.reader(rows.texts, delimiter=columns.separator, skipinitialspace=True, strict=True)
        cells, begins, begin = [], [], 0
        try:
            for row in reader:
                cells.append(row)
                begins.append(begin)
                begin = reader.line_num
        except csv.Error:
            rows.fail(begin, "a quote at both ends of a cell or none")
        if len(cells) < len(rows.texts):
            rows = _Rows(numbers=[rows.numbers[k] for k in begins], texts=[rows.texts[k] for k in begins])
    for k, row in enumerate(cells):
        while len(row) > count and not row[-1].strip():
            row.pop()
        if len(row) != count:
            plain = _HEADER if re.search("[,;|]", rows.texts[k]) else "'seconds mbps'" if k else _FORMATS
            rows.fail(k, f"{count} columns, as in the header" if headed else plain)
    return rows, cells


def _mahimahi(blocks: Iterable[_Rows], bin_s: float) -> Trace:
    if not bin_s > 0.0:
        raise _FileError(f": expected bin_s above 0, got {bin_s}")
    stamps: list[npt.NDArray[np.int64]] = []
    last_ms = 0
    for rows in blocks:
        texts = [text.strip() for text in rows.texts]
        if not all(texts) or not "".join(texts).isdecimal() or max(map(len, texts), default=0) > 15:
            for k, text in enumerate(texts):
                if not re.fullmatch("[0-9]{1,15}", text):
                    rows.fail(k, "a whole millisecond (Mahimahi)")
        found = np.array(list(map(int, texts)), dtype=np.int64)
        for k in np.flatnonzero(np.diff(found, prepend=last_ms) < 0).tolist():
            rows.fail(k, f"no millisecond before {found[k - 1] if k else last_ms} (Mahimahi)")
        last_ms = int(found[-1]) if found.size else last_ms
        stamps.append(found)
    if last_ms == 0:
        raise _FileError(": expected a last millisecond above 0 (Mahimahi), after which the trace repeats")
    times_s = np.concatenate(stamps) / 1e3
    if times_s[-1] > _MOST_BINS * bin_s:
        raise _FileError(
            f": expected at most {_MOST_BINS} bins of {bin_s:g} s, got {last_ms} ms; raise bin_s"
        )
    bins = max(2, round(times_s[-1] / bin_s))  # two, because the last one is as long as the one before
    width_s = times_s[-1] / bins
    # An opportunity at the end of a bin belongs to it.
    into = np.clip(np.ceil(times_s / width_s - 1e-9).astype(int) - 1, 0, bins - 1)
    counts = np.bincount(into, minlength=bins)
    rates = counts * (_PACKET_NBYTES / BYTES_PER_MEGABIT) / width_s
    return Trace(times_s=width_s * np.arange(bins, dtype=np.float64), mbps=rates)


@dataclass(frozen=True, kw_only=True)
class Columns:
    """Positions and units of the times and rates in a table.

    ``to_s`` None: clock times, or numbers whose magnitude implies their unit. ``separator`` None: spaces.
    """

    separator: str | None
    count: int
    time_at: int
    rate_at: int
    to_s: float | None
    to_mbps: float


def _separators(line: str) -> list[str | None]:
    return [*(each for each in _SEPARATORS if each in line), None]


def _split_header(line: str, separator: str | None) -> list[str]:
    """Returns the names of a header; a unit in brackets belongs to the name before it."""
    if separator is None:
        return re.split(r"\s+(?![\[(])", line.strip())
    cells = [cell.strip().strip("\"'").strip() for cell in line.split(separator)]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def _parse_header(line: str) -> Columns | None:
    """Returns the columns of a header; None if the line is not a header.

    Raises ValueError for a header whose rates have an ambiguous unit, or with several columns of times or
    rates.
    """
    fault: ValueError | None = None
    line = normalize("NFKC", line.replace("\udcb5", "µ"))  # µ in Windows and Latin code pages
    if line.isupper():  # databases write rate_mbps as RATE_MBPS; MB/S stays unclear
        line = line.replace("BPS", "bps")
    for separator in _separators(line):
        try:
            if (found := _columns(_split_header(line, separator), separator)) is not None:
                return found
        except ValueError as error:  # noqa: PERF203
            fault = fault or error
    if fault is not None:
        raise fault
    return None


def _rate_without_unit(line: str) -> str | None:
    """Returns the name of a column of rates that has no unit, if the line looks like a header."""
    for separator in _separators(line):
        names = _split_header(line, separator)
        rates = [name for name in names if _RATES.search(name)]
        if rates and any(_time_score(name) for name in names if name not in rates):
            return rates[0]
    return None


def _columns(names: Sequence[str], separator: str | None) -> Columns | None:
    rates: dict[int, float] = {}
    unclear: dict[int, str] = {}
    for k, name in enumerate(names):
        try:
            if (factor := _rate(name)) is not None:
                rates[k] = factor
        except ValueError as error:  # noqa: PERF203
            unclear[k] = str(error)
    scores = {k: _time_score(name) for k, name in enumerate(names) if k not in rates and k not in unclear}
    most = max(scores.values(), default=0)
    if not most or not (rates or unclear):
        return None
    if not rates:
        raise ValueError(next(iter(unclear.values())))
    times = [k for k, found in scores.items() if found == most]
    for what, found in (("times", times), ("rates", list(rates))):
        if len(found) > 1:
            several = " and ".join(repr(names[k]) for k in found)
            raise ValueError(f"expected a header with one column of {what}, got {several}; keep one of them")
    ((rate_at, to_mbps),) = rates.items()
    return Columns(
        separator=separator,
        count=len(names),
        time_at=times[0],
        rate_at=rate_at,
        to_s=_TIMES_S.get(_words(names[times[0]])[-1]),  # a column of times has a word
        to_mbps=to_mbps,
    )


def _time_score(name: str) -> int:
    """Returns how likely a column is the time of its row, from 0 (it is not) to 3."""
    words = _words(name)
    if not words or _OTHER_TIMES & set(words):
        return 0
    if _CLOCKS & set(words):
        return 1 if words == ["date"] else 3
    return 2 if words[-1] in _TIMES_S else 0


def _rate(name: str) -> float | None:
    """Returns the Mbit/s of the unit at the end of a column's name, None without a unit of a rate."""
    name = name.strip()
    bracket = re.search(r"[(\[]([^()\[\]]*)[)\]]$", name)
    if bracket is not None:
        return rate_unit(bracket[1])
    pieces = re.split(r"[\s_,:]+", name)
    # The unit may be several words, as in 'MB / s', or part of one, as in 'throughputMbps'.
    within = re.search(r"[a-z]((?:[KMGT]i?)[bB]\w*(?:/s)?)$", pieces[-1])
    candidates = [" ".join(pieces[-count:]) for count in range(min(4, len(pieces)), 0, -1)]
    return next(filter(None, map(rate_unit, (*candidates, *([within[1]] if within else [])))), None)


def _words(name: str) -> list[str]:
    return [word for word in re.split(r"[^a-zµμ]+", name.lower()) if word]
