"""Readers of trace files: lines 'seconds mbps', Mahimahi's packets, iperf3's output, tables with a header."""

from __future__ import annotations

import csv
import math
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import NoReturn

import numpy as np
import numpy.typing as npt

from dance.bandwidth.columns import Columns, find_rate_without_unit, parse_header, split_header
from dance.bandwidth.iperf import is_iperf, read_intervals
from dance.bandwidth.numbers import CellError, Clock, Floats, Numbers, epoch_unit_s, is_clock
from dance.bandwidth.trace import Trace
from dance.bandwidth.units import BYTES_PER_MEGABIT, rate_unit
from dance.base.read_text import blocks_of_lines

_FORMATS = (
    "lines 'seconds mbps', Mahimahi (a millisecond per line), iperf3's text or CSV with a header such as "
    "seconds,mbps or ms,kbps"
)
_HEADER = "a header with a column of times and one of rates, such as seconds,mbps or ms,kbps"
# A # begins a comment, except in errors of spreadsheets: #N/A, #DIV/0!, #NAME?
_COMMENT = re.compile(r"#(?!N/A\b|NV\b|[^\W\d_]+(?:/0)?[!?])")
_GAP = "a rate (delete the line, or write 0 where nothing came through)"
_PACKET_NBYTES = 1500
# Beyond these means, a file without a header is probably not in seconds and Mbit/s.
_MAX_PLAUSIBLE_STEP_S = 90.0
_MAX_PLAUSIBLE_MBPS = 100_000.0
_BIN_S = 0.1
_MAX_BINS = 10**7
_HEADER_LINES = 60  # lines that are searched for a header
_MAX_HEADER_LENGTH = 5000  # characters
_BLANKS = ' \t,;|"\r\v\f\x85\xa0\u2028'  # a line of these characters is empty


@dataclass(frozen=True, kw_only=True)
class _Rows:
    """Lines that are not empty, with their numbers, and the comments before and between them."""

    numbers: Sequence[int]
    texts: list[str]
    comments: Sequence[tuple[int, str]] = ()

    def fail(self, index: int, expected: str) -> NoReturn:
        """Raises the error for the row ``index``."""
        excerpt = self.texts[index].strip()[:80]
        raise _FileError(f", line {self.numbers[index]}: expected {expected}, got {excerpt!r}")

    def select(self, indices: Sequence[int]) -> _Rows:
        numbers = [self.numbers[index] for index in indices]
        texts = [self.texts[index] for index in indices]
        return replace(self, numbers=numbers, texts=texts)


def read_trace(path: str | Path, *, bin_s: float = _BIN_S) -> Trace:
    """Reads a file of one of four formats; empty lines and # comments are skipped.

    - Lines 'seconds mbps'. It warns if the numbers suggest other units, which a header must name.
    - The text that iperf3 prints for one test; parallel streams count together.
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
        return _read_any_format(path, bin_s)
    except _FileError as error:
        raise ValueError(f"trace {path}{error}") from None
    except ValueError as error:
        raise ValueError(f"trace {error}; expected {_FORMATS}") from None


class _FileError(ValueError):
    """An error in the contents of a file; the message starts with ", line N" or with a colon."""


def _read_blocks(path: str | Path) -> Iterator[_Rows]:
    """Yields the rows of a file a block at a time, so that a large one is never in memory as text."""
    first_number = 1
    for lines in blocks_of_lines(path):
        numbers = []
        texts = []
        comments = []
        for number, text in enumerate(lines, start=first_number):
            if "#" in text and (mark := _COMMENT.search(text)):
                comments.append((number, text[mark.end() :].strip("# ")))
                text = text[: mark.start()]
            if text.strip(_BLANKS):
                numbers.append(number)
                texts.append(text)
        first_number += len(lines)
        yield _Rows(numbers=numbers, texts=texts, comments=comments)


def _read_any_format(path: str | Path, bin_s: float) -> Trace:
    """Recognizes the format by the first block that has rows, and reads all blocks in it."""
    blocks = _read_blocks(path)
    comments: list[tuple[int, str]] = []
    for head in blocks:
        comments.extend(head.comments)
        if head.texts:
            break
    else:
        raise _FileError(f": found none; expected {_FORMATS}")
    all_blocks = chain([head], blocks)

    if any(is_iperf(text[:_MAX_HEADER_LENGTH]) for text in head.texts[:_HEADER_LINES]):
        return _read_iperf(all_blocks)
    header = _find_header(head)
    if header is not None:
        header_index, columns = header
        below_header = head.select(range(header_index + 1, len(head.texts)))
        return _read_table(columns, chain([below_header], blocks), has_header=True)
    _reject_rates_without_unit(head)
    first_line = head.texts[0].strip()
    if not re.search(r"\d", first_line):
        head.fail(0, _FORMATS)
    if not re.search(r"[\s,;|]", first_line):
        return _read_mahimahi(all_blocks, bin_s)
    leading_comments = [text for number, text in comments if number < head.numbers[0]]
    commented_columns = _find_commented_header(head, leading_comments)
    if commented_columns is not None:
        return _read_table(commented_columns, all_blocks, has_header=True)
    columns = Columns(separator=None, count=2, time_index=0, rate_index=1, unit_s=None, unit_mbps=1.0)
    trace = _read_table(columns, all_blocks, has_header=False)
    _warn_if_implausible(trace, path)
    return trace


def _warn_if_implausible(trace: Trace, path: str | Path) -> None:
    """Warns if a file without a header seems to have smaller units than seconds and Mbit/s."""
    mean_step_s = trace.period_s / len(trace.mbps)
    if mean_step_s > _MAX_PLAUSIBLE_STEP_S or trace.mbps.mean() > _MAX_PLAUSIBLE_MBPS:
        warnings.warn(
            f"trace {path} has no header and was read as seconds and Mbit/s: {trace}. Name its units in a "
            "first line, such as 'ms kbps', or 'seconds mbps' if that is right",
            stacklevel=4,
        )


def _read_iperf(blocks: Iterable[_Rows]) -> Trace:
    lines = chain.from_iterable(zip(rows.numbers, rows.texts, strict=True) for rows in blocks)
    try:
        intervals = read_intervals(lines)
    except ValueError as error:
        raise _FileError(f": {error}") from None
    times_s = np.array([interval.start_s for interval in intervals])
    mbps = np.array([interval.mbps for interval in intervals])
    return _make_trace(times_s, mbps)


def _reject_rates_without_unit(rows: _Rows) -> None:
    """Raises if one of the first lines would be a header, had its column of rates a unit."""
    for number, text in zip(rows.numbers[:5], rows.texts[:5], strict=True):
        if len(text) > _MAX_HEADER_LENGTH:
            continue
        name = find_rate_without_unit(text)
        if name is not None:
            raise _FileError(
                f", line {number}: {name!r} names no unit; write {name} (Mbit/s), (kbit/s) or (MB/s)"
            )


def _find_header(rows: _Rows) -> tuple[int, Columns] | None:
    """Returns index and columns of the header: the last of the first consecutive lines that may be one."""
    header = None
    header_index = 0
    problem = None  # of a line that looks like a header, but is ambiguous
    problem_index = 0
    for index, text in enumerate(rows.texts[:_HEADER_LINES]):
        may_be_header = len(text) <= _MAX_HEADER_LENGTH and re.search(r"[^\W\d]", text)  # has a letter
        try:
            columns = parse_header(text) if may_be_header else None
        except ValueError as error:
            problem = str(error)
            problem_index = index
            continue
        if columns is not None:
            header = columns
            header_index = index
            problem = None
        elif header is not None:
            break

    next_index = header_index + 1
    if problem is not None and (header is None or problem_index == next_index):
        raise _FileError(f", line {rows.numbers[problem_index]}: {problem}")
    if header is None:
        return None
    if header.separator and next_index < len(rows.texts) and header.separator not in rows.texts[next_index]:
        header = replace(header, separator=None)  # only the names have separators, numbers have spaces
    return header_index, header


def _find_commented_header(rows: _Rows, comments: Sequence[str]) -> Columns | None:
    """Returns the columns that a comment above the first line describes, if the lines have no header."""
    first_line = rows.texts[0].strip()
    separator = _guess_separator(first_line)
    num_columns = len(split_header(first_line, separator))
    for comment in reversed(comments[-_HEADER_LINES:]):
        if len(comment) > _MAX_HEADER_LENGTH:
            continue
        try:
            columns = parse_header(comment)
        except ValueError as error:
            raise _FileError(f": {error}") from None
        if columns is not None and columns.count == num_columns:
            return replace(columns, separator=separator)
        _reject_other_units(comment)
    return None


def _guess_separator(line: str) -> str | None:
    """Returns the separator in a line of numbers; None for spaces."""
    if ";" in line:
        return ";"
    words = line.split()
    is_spaced = len(words) > 1 and not any(word.endswith(",") for word in words)
    if "," in line and not is_spaced:  # between spaces they are decimal commas
        return ","
    return None


def _reject_other_units(comment: str) -> None:
    """Raises if a comment that is no header names another unit than Mbit/s."""
    for word in re.split(r"[\s,;()\[\]]+", comment):
        may_be_unit = "/" in word or word.lower().endswith("bps")
        if may_be_unit and rate_unit(word) not in (None, 1.0):
            raise _FileError(
                f": a comment contains {word!r}, but without a header rates are Mbit/s; begin with {_HEADER}"
            )


def _read_table(columns: Columns, blocks: Iterable[_Rows], *, has_header: bool) -> Trace:
    numbers = Numbers(may_group=columns.separator == ";")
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
            unit_s = unit_s or epoch_unit_s(float(times[0]))
            times = times * unit_s
            if columns.unit_s is None and has_header and is_first_block and _are_days(times):
                rows.fail(0, "seconds or a time of day (this looks like a spreadsheet's count of days)")
        _check_times(rows, times, last_s)
        _check_rates(rows, rates)
        last_s = float(times[-1])
        time_blocks.append(times)
        rate_blocks.append(rates * columns.unit_mbps)
    if not time_blocks:
        raise _FileError(": found a header and no lines after it")
    return _make_trace(np.concatenate(time_blocks), np.concatenate(rate_blocks))


def _make_trace(times_s: Floats, mbps: Floats) -> Trace:
    try:
        return Trace(times_s=times_s, mbps=mbps)
    except ValueError as error:
        raise _FileError(f": {error}") from None


def _parse_cells(
    time_cells: list[str], rate_cells: list[str], numbers: Numbers, clock: Clock | None
) -> tuple[Floats, Floats]:
    if clock is None:
        numbers.find_decimal_mark(time_cells + rate_cells)
        return numbers.read(time_cells), numbers.read(rate_cells)
    numbers.find_decimal_mark(rate_cells)
    return clock.read(time_cells), numbers.read(rate_cells)


def _fail_at_cell(error: CellError, rows: _Rows, rate_cells: list[str], has_header: bool) -> NoReturn:
    index = error.index % len(rate_cells)  # it may count through both columns
    if str(error):
        raise _FileError(f", line {rows.numbers[index]}: {error}") from None
    if not rate_cells[index].strip():
        rows.fail(index, _GAP)
    rows.fail(index, "numbers" if has_header else "'seconds mbps'")


def _check_times(rows: _Rows, times_s: Floats, last_s: float) -> None:
    """Raises at the first time that does not rise; ``last_s`` is the end of the block before."""
    is_rising = np.diff(times_s, prepend=last_s) > 0.0
    if not is_rising.all():
        index = int(is_rising.argmin())
        previous_s = last_s if index == 0 else float(times_s[index - 1])
        bound = f", above {previous_s:g} s" if math.isfinite(previous_s) else ""
        rows.fail(index, f"strictly rising times{bound}")


def _check_rates(rows: _Rows, rates: Floats) -> None:
    is_valid = (rates >= 0.0) & np.isfinite(rates)
    if not is_valid.all():
        index = int(is_valid.argmin())
        rows.fail(index, _GAP if np.isnan(rates[index]) else "a finite rate >= 0")


def _are_days(times: Floats) -> bool:
    """Returns whether times are probably days since 1900, or parts of a day, with rows seconds apart."""
    steps = np.diff(times[:20])
    if not steps.size or not 0.0 < float(np.median(steps)) < 0.01:
        return False
    if 25_000.0 < times[0] < 80_000.0:  # the years 1968 to 2119
        return True
    steps_s = steps * 86400.0
    are_whole_seconds = np.all(np.abs(steps_s - np.round(steps_s)) < 0.05)
    return bool(0.0 <= times[0] < times[-1] < 1.0 and are_whole_seconds)


def _split_cells(rows: _Rows, columns: Columns, has_header: bool) -> tuple[_Rows, list[list[str]]]:
    """Returns the rows and their cells; a quoted cell may have several lines, which then are one row."""
    count = columns.count
    if columns.separator is None:
        cells = [text.split() for text in rows.texts]
        for row in cells:
            if len(row) == count + 1 and re.match(r"\d+[-/.]\d+[-/.]\d+$", row[0]):  # a date and a time
                row[:2] = [" ".join(row[:2])]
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
            rows.fail(index, _HEADER)
        rows.fail(index, _FORMATS if index == 0 else "'seconds mbps'")
    return rows, cells


def _split_csv(rows: _Rows, separator: str) -> tuple[_Rows, list[list[str]]]:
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


def _read_mahimahi(blocks: Iterable[_Rows], bin_s: float) -> Trace:
    if not bin_s > 0.0:
        raise _FileError(f": expected bin_s above 0, got {bin_s}")
    stamp_blocks = []
    last_ms = 0
    for rows in blocks:
        if rows.texts:
            stamps_ms = _parse_milliseconds(rows, last_ms)
            stamp_blocks.append(stamps_ms)
            last_ms = int(stamps_ms[-1])
    if last_ms == 0:
        raise _FileError(": expected a last millisecond above 0 (Mahimahi), after which the trace repeats")
    times_s = np.concatenate(stamp_blocks) / 1e3
    if times_s[-1] > _MAX_BINS * bin_s:
        raise _FileError(f": expected at most {_MAX_BINS} bins of {bin_s:g} s, got {last_ms} ms; raise bin_s")

    num_bins = max(2, round(times_s[-1] / bin_s))  # two, because the last one is as long as the one before
    width_s = times_s[-1] / num_bins
    # An opportunity at the end of a bin belongs to it.
    bin_indices = np.ceil(times_s / width_s - 1e-9).astype(int) - 1
    counts = np.bincount(np.clip(bin_indices, 0, num_bins - 1), minlength=num_bins)
    rates = counts * (_PACKET_NBYTES / BYTES_PER_MEGABIT) / width_s
    return Trace(times_s=width_s * np.arange(num_bins, dtype=np.float64), mbps=rates)


def _parse_milliseconds(rows: _Rows, last_ms: int) -> npt.NDArray[np.int64]:
    """Returns a block of Mahimahi's time stamps; ``last_ms`` is the end of the block before."""
    texts = [text.strip() for text in rows.texts]
    for index, text in enumerate(texts):
        if not text.isdecimal() or len(text) > 15:
            rows.fail(index, "a whole millisecond (Mahimahi)")
    stamps_ms = np.array(list(map(int, texts)), dtype=np.int64)
    is_falling = np.diff(stamps_ms, prepend=last_ms) < 0
    if is_falling.any():
        index = int(is_falling.argmax())
        previous_ms = last_ms if index == 0 else stamps_ms[index - 1]
        rows.fail(index, f"no millisecond before {previous_ms} (Mahimahi)")
    return stamps_ms
