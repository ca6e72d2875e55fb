"""Reads a trace file: recognizes its format and its header, and passes it to the reader of that format."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

import numpy as np

from dance.bandwidth.columns import Columns, find_rate_without_unit, parse_header, split_header
from dance.bandwidth.iperf import find_arrivals
from dance.bandwidth.iperf_json import is_json, parse_json
from dance.bandwidth.iperf_text import is_iperf, parse_text
from dance.bandwidth.mahimahi import read_mahimahi
from dance.bandwidth.rows import EXPECTED_FORMATS, EXPECTED_HEADER, FileError, Rows, make_trace, read_blocks
from dance.bandwidth.tables import read_table
from dance.bandwidth.trace import Trace
from dance.bandwidth.units import rate_unit
from dance.base.read_text import read_line_blocks

# Beyond these means, a file without a header is probably not in seconds and Mbit/s.
_MAX_PLAUSIBLE_STEP_S = 90.0
_MAX_PLAUSIBLE_MBPS = 100_000.0
_BIN_S = 0.1
_HEADER_LINES = 60  # lines that are searched for a header
_UNITLESS_HEADER_LINES = 5  # lines that are searched for one whose rates lack a unit
_JSON_LINES = 5  # lines that are searched for the start of JSON, which may follow warnings
_MAX_HEADER_LENGTH = 5000  # characters


def read_trace(path: str | Path, *, bin_s: float = _BIN_S) -> Trace:
    """Reads a file of one of four formats; empty lines and # comments are skipped.

    - Lines 'seconds mbps'. If the numbers suggest other units, a header must name them.
    - The text or JSON that iperf3 prints for one test; parallel streams count together. Only the receiver
      knows the rates that arrived, so take its output, or the client's with ``--get-server-output``. A
      sender's rates are read only if they match the receiver's total. An interrupted test gives the
      intervals up to its end.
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
    except FileError as error:
        raise ValueError(f"trace {path}{error}") from None
    except ValueError as error:
        raise ValueError(f"trace {error}; expected {EXPECTED_FORMATS}") from None


def _read_any_format(path: str | Path, bin_s: float) -> Trace:
    """Recognizes the format by the first block that has rows, and reads all blocks in it."""
    blocks = read_blocks(path)
    comments: list[tuple[int, str]] = []
    for first_block in blocks:
        comments.extend(first_block.comments)
        if first_block.texts:
            break
    else:
        raise FileError(
            f": found none; expected {EXPECTED_FORMATS}. If iperf3 was killed, it has not written its output"
        )
    all_blocks = chain([first_block], blocks)

    first_texts = [text[:_MAX_HEADER_LENGTH] for text in first_block.texts[:_HEADER_LINES]]
    if any(map(is_json, first_texts[:_JSON_LINES])):
        return _read_iperf(path, all_blocks, as_json=True)
    if any(map(is_iperf, first_texts)):
        return _read_iperf(path, all_blocks, as_json=False)
    header = _find_header(first_block)
    if header is not None:
        header_index, columns = header
        below_header = first_block.select(range(header_index + 1, len(first_block.texts)))
        return read_table(columns, chain([below_header], blocks), has_header=True)
    _reject_rates_without_unit(first_block)
    first_line = first_block.texts[0].strip()
    if not re.search(r"\d", first_line):
        first_block.fail(0, EXPECTED_FORMATS)
    if not re.search(r"[\s,;|]", first_line):  # a single column
        return read_mahimahi(all_blocks, bin_s)
    leading_comments = [text for number, text in comments if number < first_block.line_numbers[0]]
    commented_columns = _find_commented_header(first_block, leading_comments)
    if commented_columns is not None:
        return read_table(commented_columns, all_blocks, has_header=True)
    # Without a header, spaces separate the columns, and the times themselves imply their unit.
    columns = Columns(separator=None, count=2, time_index=0, rate_index=1, unit_s=None, unit_mbps=1.0)
    trace = read_table(columns, all_blocks, has_header=False)
    _check_plausible(trace)
    return trace


def _check_plausible(trace: Trace) -> None:
    """Raises FileError if a file without a header seems to have smaller units than seconds and Mbit/s."""
    mean_step_s = trace.period_s / len(trace.mbps)
    if mean_step_s > _MAX_PLAUSIBLE_STEP_S or trace.mbps.mean() > _MAX_PLAUSIBLE_MBPS:
        raise FileError(
            f": it has no header, and in seconds and Mbit/s it would be {trace}. Name its units in a first "
            "line, such as 'ms kbps', or 'seconds mbps' if that is right"
        )


def _read_iperf(path: str | Path, blocks: Iterable[Rows], *, as_json: bool) -> Trace:
    try:
        if as_json:  # read again, because a # in JSON begins no comment
            logs = parse_json("\n".join(chain.from_iterable(read_line_blocks(path))))
        else:
            lines = chain.from_iterable(zip(rows.line_numbers, rows.texts, strict=True) for rows in blocks)
            logs = parse_text(lines)
        intervals = find_arrivals(logs)
    except ValueError as error:
        raise FileError(f": {error}") from None
    times_s = np.array([interval.start_s for interval in intervals])
    mbps = np.array([interval.mbps for interval in intervals])
    return make_trace(times_s, mbps)


def _reject_rates_without_unit(rows: Rows) -> None:
    """Raises if one of the first lines would be a header, had its column of rates a unit."""
    for index, text in enumerate(rows.texts[:_UNITLESS_HEADER_LINES]):
        number = rows.line_numbers[index]
        if len(text) > _MAX_HEADER_LENGTH:
            continue
        name = find_rate_without_unit(text)
        if name is not None:
            raise FileError(
                f", line {number}: {name!r} names no unit; write {name} (Mbit/s), (kbit/s) or (MB/s)"
            )


def _find_header(rows: Rows) -> tuple[int, Columns] | None:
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
    # An ambiguous line matters if there is no header, or if it follows one, which was then only a title.
    if problem is not None and (header is None or problem_index == next_index):
        raise FileError(f", line {rows.line_numbers[problem_index]}: {problem}")
    if header is None:
        return None
    if header.separator and next_index < len(rows.texts) and header.separator not in rows.texts[next_index]:
        header = replace(header, separator=None)  # only the names have separators, numbers have spaces
    return header_index, header


def _find_commented_header(rows: Rows, comments: Sequence[str]) -> Columns | None:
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
            raise FileError(f": {error}") from None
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
        if may_be_unit and rate_unit(word) not in (None, 1.0):  # the unit in Mbit/s, if it is one
            raise FileError(
                f": a comment contains {word!r}, but without a header rates are Mbit/s; "
                f"begin with {EXPECTED_HEADER}"
            )
