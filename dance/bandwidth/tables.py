"""Reads a trace from a table of times and rates, whose `Columns` are already known.

`Numbers` parses cells with any decimal mark, and `Clock` times such as 12:30:05; both keep state from block
to block.
"""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Iterable
from typing import NoReturn

import numpy as np

from dance.bandwidth.columns import Columns
from dance.bandwidth.numbers import CellError, Clock, Floats, Numbers, epoch_unit_s, is_clock
from dance.bandwidth.rows import EXPECTED_FORMATS, EXPECTED_HEADER, FileError, Rows, make_trace
from dance.bandwidth.trace import Trace

_EXPECTED_RATE = "a rate (delete the line, or write 0 where nothing came through)"
_DATE = re.compile(r"\d+[-/.]\d+[-/.]\d+$")

# For recognizing the times of spreadsheets, which count days.
_DAY_S = 86400.0
_SAMPLED_ROWS = 20
_MAX_STEP_DAYS = 0.01
_FIRST_DAY = 25_000.0  # in 1968
_LAST_DAY = 80_000.0  # in 2119
_ROUNDING_S = 0.05


def read_table(columns: Columns, blocks: Iterable[Rows], *, has_header: bool) -> Trace:
    """Returns the trace in the rows of a table, converted to seconds and Mbit/s."""
    numbers = Numbers(may_group=columns.separator == ";")  # with semicolons, 1.234 may mean 1234
    clock: Clock | None = None  # None: times are plain numbers
    unit_s = columns.unit_s
    time_blocks: list[Floats] = []
    rate_blocks: list[Floats] = []
    last_s = -math.inf
    for rows in blocks:
        if not rows.texts:
            continue
        is_first_block = not time_blocks
        rows, cells = _split_cells(rows, columns, has_header)
        time_cells = [row[columns.time_index] for row in cells]
        rate_cells = [row[columns.rate_index] for row in cells]
        if is_first_block and is_clock(time_cells[0]):
            clock = Clock()
        try:
            times, rates = _parse_cells(time_cells, rate_cells, numbers, clock)
        except CellError as error:
            _fail_at_cell(error, rows, rate_cells, has_header)

        if clock is None:
            if unit_s is None:  # the file names no unit, so the size of the first time stamp decides
                unit_s = epoch_unit_s(float(times[0]))
            times = times * unit_s
            if columns.unit_s is None and has_header and is_first_block and _are_days(times):
                rows.fail(0, "seconds or a time of day (this looks like a spreadsheet's count of days)")
        _check_times(rows, times, last_s)
        _check_rates(rows, rates)
        last_s = float(times[-1])
        time_blocks.append(times)
        rate_blocks.append(rates * columns.unit_mbps)
    if not time_blocks:
        raise FileError(": found a header and no lines after it")
    return make_trace(np.concatenate(time_blocks), np.concatenate(rate_blocks))


def _parse_cells(
    time_cells: list[str], rate_cells: list[str], numbers: Numbers, clock: Clock | None
) -> tuple[Floats, Floats]:
    """Returns times and rates in the file's units; without ``clock`` the times are plain numbers."""
    if clock is None:
        numbers.find_decimal_mark(time_cells + rate_cells)
        return numbers.read(time_cells), numbers.read(rate_cells)
    numbers.find_decimal_mark(rate_cells)
    return clock.read(time_cells), numbers.read(rate_cells)


def _fail_at_cell(error: CellError, rows: Rows, rate_cells: list[str], has_header: bool) -> NoReturn:
    """Raises the error for the row of an unreadable cell, with the cell's own reason if it has one."""
    # `find_decimal_mark` may have got the time cells and the rate cells as one list.
    index = error.index % len(rate_cells)
    if str(error):
        raise FileError(f", line {rows.line_numbers[index]}: {error}") from None
    if not rate_cells[index].strip():
        rows.fail(index, _EXPECTED_RATE)
    rows.fail(index, "numbers" if has_header else "'seconds mbps'")


def _check_times(rows: Rows, times_s: Floats, last_s: float) -> None:
    """Raises at the first time that does not rise; ``last_s`` is the end of the block before."""
    is_rising = np.diff(times_s, prepend=last_s) > 0.0
    if not is_rising.all():
        index = int(is_rising.argmin())
        previous_s = last_s if index == 0 else float(times_s[index - 1])
        bound = f", above {previous_s:g} s" if math.isfinite(previous_s) else ""
        rows.fail(index, f"strictly rising times{bound}")


def _check_rates(rows: Rows, rates: Floats) -> None:
    """Raises at the first rate that is negative or not finite."""
    is_valid = (rates >= 0.0) & np.isfinite(rates)
    if not is_valid.all():
        index = int(is_valid.argmin())
        rows.fail(index, _EXPECTED_RATE if np.isnan(rates[index]) else "a finite rate >= 0")


def _are_days(times: Floats) -> bool:
    """Returns whether times are probably days since 1900, or parts of a day, with rows seconds apart."""
    steps = np.diff(times[:_SAMPLED_ROWS])
    if not steps.size or not 0.0 < float(np.median(steps)) < _MAX_STEP_DAYS:
        return False
    if _FIRST_DAY < times[0] < _LAST_DAY:
        return True
    steps_s = steps * _DAY_S
    are_whole_seconds = np.all(np.abs(steps_s - np.round(steps_s)) < _ROUNDING_S)
    are_within_one_day = 0.0 <= times[0] < times[-1] < 1.0
    return bool(are_within_one_day and are_whole_seconds)


def _split_cells(rows: Rows, columns: Columns, has_header: bool) -> tuple[Rows, list[list[str]]]:
    """Returns the rows and their cells; a quoted cell may have several lines, which then are one row."""
    count = columns.count
    if columns.separator is None:
        cells = [_split_at_spaces(text, count) for text in rows.texts]
    else:
        rows, cells = _split_csv(rows, columns.separator)

    for index, row in enumerate(cells):
        while len(row) > count and not row[-1].strip():
            row.pop()
        if len(row) == count:
            continue
        if has_header:
            rows.fail(index, f"{count} columns, as in the header")
        if re.search("[,;|]", rows.texts[index]):
            rows.fail(index, EXPECTED_HEADER)
        rows.fail(index, EXPECTED_FORMATS if index == 0 else "'seconds mbps'")
    return rows, cells


def _split_at_spaces(text: str, num_columns: int) -> list[str]:
    """Returns the cells of a line; a leading date and the time after it are one cell."""
    words = text.split()
    if len(words) == num_columns + 1 and _DATE.match(words[0]):
        date, time, *other_cells = words
        return [f"{date} {time}", *other_cells]
    return words


def _split_csv(rows: Rows, separator: str) -> tuple[Rows, list[list[str]]]:
    """Returns the first line of each record, and its cells."""
    reader = csv.reader(rows.texts, delimiter=separator, skipinitialspace=True, strict=True)
    records = []
    starts = []
    start = 0
    try:
        for record in reader:
            records.append(record)
            starts.append(start)
            start = reader.line_num
    except csv.Error:
        rows.fail(start, "a quote at both ends of a cell or none")
    return rows.select(starts), records
