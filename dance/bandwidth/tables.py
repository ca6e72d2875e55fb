"""Reads a trace from a table of times and rates, with a header or as lines 'seconds mbps'."""

from __future__ import annotations

import math
import re
from array import array
from dataclasses import replace

import numpy as np

from dance.bandwidth.clock import Clock
from dance.bandwidth.columns import Columns, parse_header
from dance.bandwidth.trace import Trace
from dance.bandwidth.units import rate_unit
from dance.base.numbers import Numbers, is_number
from dance.base.read_text import add_error_context
from dance.base.tables import BLANKS, Table, TableError

EXPECTED_FORMATS = (
    "lines 'seconds mbps', Mahimahi (a millisecond per line), iperf3's output or CSV with a header such as "
    "seconds,mbps or ms,kbps"
)
_WITHOUT_HEADER = Columns(num_columns=2, time_index=0, rate_index=1, unit_s=None, unit_mbps=1.0)
# Beyond these means, a file without a header is probably not in seconds and Mbit/s.
_MAX_PLAUSIBLE_STEP_S = 90.0
_MAX_PLAUSIBLE_MBPS = 100_000.0
_MIN_PLAUSIBLE_STEP_S = 0.01  # Shorter steps without a unit may be a spreadsheet's parts of a day.
_MAX_HEADER_CHARS = 5000
_DATE = re.compile(r"\d+[-/.]\d+[-/.]\d+")


def read_rates(table: Table, comments: list[str]) -> Trace:
    """Returns the trace in a table. ``comments`` are the lines above it, of which one may be its header."""
    commented = Table(table.path, "\n".join(comments), table.delimiters)
    if header := _find_header(table, table) or _find_header(commented, table):
        return _read_rows(*header)
    with add_error_context(f"{table.path}: "):
        for word in re.split(r"[\s,;()\[\]]", commented.text):
            if re.search("/|bps", word, re.IGNORECASE) and rate_unit(word.rstrip(".")) not in (None, 1.0):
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


def _find_header(head: Table, table: Table) -> tuple[Table, Columns] | None:
    """Returns the table below the row of ``head`` that names its columns, and those columns.

    A title may look like a header, so the first one wins that has a row of data below it.
    """
    unfit = None  # for an error that names the row below
    fault = None
    rows = [(row, reading.delimiter) for reading in head.list_readings() for row in reading.peek()]
    for (line, names), delimiter in sorted(rows, key=lambda item: item[0].line):
        if delimiter == BLANKS:  # A unit in brackets belongs to the name before it.
            names = re.split(r" (?![\[(])", " ".join(names))
        if unfit and sum(map(is_number, names)) > 1:  # The data have begun.
            break
        if sum(map(len, names)) > _MAX_HEADER_CHARS:
            continue
        try:
            columns = parse_header(names)
        except ValueError as error:
            fault = fault or TableError(table.path, line, str(error))
            continue
        if columns is None:
            continue
        # A comment may have another delimiter than the rows.
        delimiters = delimiter if head is table else delimiter + BLANKS + table.delimiters
        for below in replace(table, delimiters=delimiters, first_line=line + 1).list_readings():
            for row in below.peek(1):
                if any(map(is_number, _pick_cells(row.cells, columns) or ())):
                    return below, columns
            if head is table:
                unfit = unfit or (below, columns)
    if fault and not unfit:
        raise fault
    return unfit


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
        if not times and ":" in cells[0]:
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
    unit_s = 1.0 if clock else columns.unit_s or _infer_unit_s(times[0])
    times_s = np.array(times) * unit_s
    if (
        has_header
        and not (clock or columns.unit_s)
        and 0 < times_s[-1] - times_s[0] < _MIN_PLAUSIBLE_STEP_S * (len(times) - 1)
    ):
        raise ValueError(f"{table.path}: its times may count days; give them in a column such as 'time (s)'")
    with add_error_context(f"{table.path}: "):
        return Trace(times_s=times_s, mbps=np.array(rates) * columns.unit_mbps)


def _infer_unit_s(timestamp: float) -> float:
    """Returns the unit of time stamps since 1970: s, ms, us or ns. After 10^11 s comes the year 5138."""
    return next((unit_s for unit_s in (1e-9, 1e-6, 1e-3) if timestamp * unit_s > 1e8), 1.0)
