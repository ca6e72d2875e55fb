"""Reads a trace file: recognizes its format, and passes it to the reader of that format."""

from __future__ import annotations

import re
from pathlib import Path

from dance.bandwidth.iperf import is_iperf, parse_iperf
from dance.bandwidth.mahimahi import read_mahimahi
from dance.bandwidth.tables import EXPECTED_FORMATS, read_rates
from dance.bandwidth.trace import Trace
from dance.base.read_text import MAX_TABLE_NBYTES, add_error_context, read_text
from dance.base.tables import ERROR_CELL, parse_table

_BIN_S = 0.1
_HEAD_CHARS = 20_000  # These decide the format.
# A # begins a comment, except within quotes and in the errors of spreadsheets.
_COMMENT = re.compile(rf'("[^"\n]*"|(?!##)(?:{ERROR_CELL.pattern}))|#.*')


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

    Decimal commas, thousands separators, UTF-16 and Windows-1252 are accepted.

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
    with add_error_context("trace ", f"; expected {EXPECTED_FORMATS}"):
        text = read_text(path, MAX_TABLE_NBYTES)
    with add_error_context("trace "):
        return _parse_trace(path, text, bin_s)


def _parse_trace(path: str | Path, text: str, bin_s: float) -> Trace:
    table = parse_table(path, _COMMENT.sub(r"\1", text) if "#" in text else text)
    if is_iperf(table.text[:_HEAD_CHARS]):
        with add_error_context(f"{path}: "):
            return parse_iperf(table.text)
    rows = table.peek() or list(table)
    if not rows:
        raise ValueError(
            f"{path}: found none; expected {EXPECTED_FORMATS}. If iperf3 was killed, it has written no output"
        )
    if all(len(row.cells) == 1 for row in rows) and rows[0].cells[0][0].isdigit():
        return read_mahimahi(table, bin_s)
    lines_above = text.split("\n", rows[0].line)[: rows[0].line - 1]
    return read_rates(table, comments=[line.strip("# ") for line in lines_above])
