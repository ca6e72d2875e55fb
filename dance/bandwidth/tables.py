"""Reads a trace from a table of times and rates, with a header or as lines 'seconds mbps'."""

from __future__ import annotations

import math
import re
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dance.bandwidth.clock import DAY_S, Clock, is_clock
from dance.bandwidth.columns import Columns, parse_header, reject_rate_without_unit
from dance.bandwidth.trace import Trace
from dance.bandwidth.units import rate_unit
from dance.base.numbers import Numbers, is_number
from dance.base.read_text import add_error_context
from dance.base.tables import BLANKS, Table, TableError, parse_table

EXPECTED_FORMATS = (
    "lines 'seconds mbps', Mahimahi (a millisecond per line), iperf3's output or CSV with a header such as "
    "seconds,mbps or ms,kbps"
)
_WITHOUT_HEADER = Columns(num_columns=2, time_index=0, rate_index=1, unit_s=None, unit_mbps=1.0)
# Beyond these means, a file without a header is probably not in seconds and Mbit/s.
_MAX_PLAUSIBLE_STEP_S = 90.0
_MAX_PLAUSIBLE_MBPS = 100_000.0
_MAX_COMMENTS = 60
_MAX_HEADER_CHARS = 5000
_DATE = re.compile(r"\d+[-/.]\d+[-/.]\d+")


def read_rates(table: Table, comments: Sequence[str]) -> Trace:
    """Returns the trace in a table. ``comments`` are the lines above it, of which one may be its header."""
    header = _find_header(table)
    if header is not None:
        return _read_rows(*header)
    for line, _, names in _list_rows(table):
        with add_error_context(f"{table.path}, line {line}: "):
            reject_rate_without_unit(names)
    for index in reversed(range(len(comments))[-_MAX_COMMENTS:]):
        comment = comments[index][:_MAX_HEADER_CHARS]
        header = _find_header(parse_table(table.path, "\n" * index + comment))  # in its line, for errors
        if header is not None and (reading := _choose_delimiter(table, header[1])):
            return _read_rows(reading, header[1])
        for word in re.findall(r"[^\s,;()\[\]]*(?:/|bps)\w*", comment, re.IGNORECASE):
            with add_error_context(f"{table.path}: "):
                if rate_unit(word) not in (None, 1.0):
                    raise ValueError(
                        f"a comment contains {word!r}, but without a header rates are Mbit/s; "
                        "begin with a header such as ms,kbps"
                    )
    trace = _read_rows(replace(table, delimiters=BLANKS), _WITHOUT_HEADER)
    if trace.period_s / len(trace.mbps) > _MAX_PLAUSIBLE_STEP_S or trace.mbps.mean() > _MAX_PLAUSIBLE_MBPS:
        raise ValueError(
            f"{table.path}: it has no header, and in seconds and Mbit/s it would be {trace}. Name its units "
            "in a first line, such as 'ms kbps', or 'seconds mbps' if that is right"
        )
    return trace


def _list_rows(table: Table) -> Iterator[tuple[int, str, list[str]]]:
    """Yields the line, the delimiter and the names of each first row under each delimiter."""
    for reading in table.list_readings():
        for line, names in reading.peek():
            if reading.delimiter == BLANKS:  # A unit in brackets belongs to the name before it.
                names = re.split(r" (?![\[(])", " ".join(names))
            if sum(map(len, names)) <= _MAX_HEADER_CHARS:
                yield line, reading.delimiter, names


def _find_header(table: Table) -> tuple[Table, Columns] | None:
    """Returns the table below the header, and its columns. Titles may precede it, and units follow it."""
    headers: dict[int, tuple[str, Columns]] = {}
    problems: dict[int, str] = {}
    for line, delimiter, names in _list_rows(table):
        try:
            columns = parse_header(names)
        except ValueError as error:
            problems.setdefault(line, str(error))
            continue
        if columns is not None:
            headers.setdefault(line, (delimiter, columns))
    if not (headers or problems):
        return None
    line = min(headers or problems)
    for row in replace(table, first_line=line + 1).peek():
        if row.line not in headers and (row.line not in problems or any(map(is_number, row.cells))):
            break
        line = row.line
    if line not in headers:
        raise TableError(table.path, line, problems[line])
    delimiter, columns = headers[line]
    below = replace(table, delimiters=delimiter, first_line=line + 1)
    return _choose_delimiter(below, columns, first=delimiter) or below, columns


def _choose_delimiter(table: Table, columns: Columns, first: str = "") -> Table | None:
    """Returns the reading whose first row has these columns. The header may have another delimiter."""
    for reading in replace(table, delimiters=f"{first};{BLANKS}\t,|").list_readings():
        for row in reading.peek(1):
            cells = _pick_cells(row.cells, columns)
            if cells and (is_number(cells[0]) or is_clock(cells[0])) and is_number(cells[1]):
                return reading
    return None


def _pick_cells(cells: list[str], columns: Columns) -> tuple[str, str] | None:
    """Returns the time and the rate of a row; None if it has too many or too few cells."""
    if len(cells) == columns.num_columns + 1 and _DATE.fullmatch(cells[0]) and ":" in cells[1]:
        cells = [f"{cells[0]} {cells[1]}", *cells[2:]]
    if len(cells) < columns.num_columns or any(cells[columns.num_columns :]):
        return None
    return cells[columns.time_index], cells[columns.rate_index]


def _read_rows(table: Table, columns: Columns) -> Trace:
    """Returns the trace in seconds and Mbit/s. Raises TableError for the first wrong row."""
    all_cells = (cell for row in table for cell in _pick_cells(row.cells, columns) or ())
    numbers = Numbers(all_cells, may_group=table.delimiter == ";")
    has_header = columns is not _WITHOUT_HEADER
    expected_row = f"{columns.num_columns} columns, as in the header" if has_header else EXPECTED_FORMATS
    clock = None
    times = array("d")
    rates = array("d")
    for line, row_cells in table:
        cells = _pick_cells(row_cells, columns)
        if cells is None:
            raise table.make_error(line, expected_row)
        if not times and is_clock(cells[0]):
            clock = Clock()
        try:
            time = (clock or numbers).parse(cells[0])
            rate = numbers.parse(cells[1])
        except ValueError as error:
            raise TableError(table.path, line, str(error)) from None
        if not math.isfinite(time) or (times and time <= times[-1]):
            raise table.make_error(line, "strictly rising times, as numbers or as 12:30:05")
        if not 0.0 <= rate < math.inf:
            raise table.make_error(line, "a rate: a finite number >= 0, and 0 where nothing came through")
        times.append(time)
        rates.append(rate)
    if not times:
        raise ValueError(f"{table.path}: found a header and no lines after it")
    if has_header and not (clock or columns.unit_s) and _are_days(np.array(times[:20])):
        expected = "seconds or a time of day (this looks like a spreadsheet's count of days)"
        raise table.make_error(table.peek(1)[0].line, expected)
    unit_s = 1.0 if clock else columns.unit_s or _infer_unit_s(times[0])
    with add_error_context(f"{table.path}: "):
        return Trace(times_s=np.array(times) * unit_s, mbps=np.array(rates) * columns.unit_mbps)


def _infer_unit_s(timestamp: float) -> float:
    """Returns the unit of time stamps since 1970: s, ms, us or ns. After 10^11 s comes the year 5138."""
    return next((unit_s for unit_s in (1e-9, 1e-6, 1e-3) if timestamp * unit_s > 1e8), 1.0)


def _are_days(times: NDArray[np.float64]) -> bool:
    """Returns whether times are probably days since 1900, or parts of a day, with rows seconds apart."""
    steps = np.diff(times)
    if not steps.size or np.median(steps) >= 0.01:
        return False
    are_whole_seconds = np.allclose(steps * DAY_S, np.round(steps * DAY_S), rtol=0, atol=0.05)
    is_date = 25_000 < times[0] < 80_000  # from 1968 to 2119
    return bool(is_date or (are_whole_seconds and 0.0 <= times[0] < times[-1] < 1.0))
