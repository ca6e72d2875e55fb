"""The reader and the writer of all tables. Cells stay text; callers decide what their columns mean.

The reader takes what people and spreadsheets save: any usual delimiter, a line ``sep=;``, titles, empty rows
and quotes. Its errors are ValueErrors that begin with the path and the line.

It rests on the standard csv module, so that `read_trace` needs no pandas.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from dance.base.read_text import MAX_TABLE_NBYTES, read_text
from dance.base.write_text import escape_invisible

BLANKS = " "
"""As a delimiter, this stands for any run of spaces and tabs."""
DELIMITERS = "\t;,|" + BLANKS
"""Of delimiters that fit equally well the first is taken, since a comma beside another is a decimal comma."""
ERROR_CELL = re.compile(r"#[^\W\d]+(?:/[^\W\d]\b|/0!|[!?])|#NV\b|#{3,}|Err:\d+")
"""What spreadsheets save for a failed formula: #N/A, #DIV/0!, #NAME?, #NV, #### or Err:502."""

_NUM_HEAD_ROWS = 60  # These decide the delimiter, and are searched for the header.
_MAX_QUOTED_CHARS = 80
_LINE = re.compile(r".*\n|.+")
_DECLARED_DELIMITER = re.compile(r'"?sep=(.)"?[,;\t ]*(?=\n|$)', re.IGNORECASE)
_ESCAPED_CELL = re.compile(r"\$'((?:[^\\]|\\[\\nrt]|\\x[0-9a-f]{2}|\\u[0-9a-f]{4})*)'")
_FORMULA_STARTS = ("=", "+", "-", "@")
# A spreadsheet may turn other names into numbers, dates or truth values.
_STABLE_NAME = re.compile(r"(?!true$|false$)[^\W\d_]\D*|[1-9]\d{0,10}|0|[a-z]{1,2}[-_]?\d+|", re.IGNORECASE)


class TableError(ValueError):
    """A fault in one line of a table."""

    def __init__(self, path: str | Path, line: int, problem: str) -> None:
        super().__init__(f"{path}, line {line}: {problem}")


class Row(NamedTuple):
    """The cells of a row, without their quotes and the spaces around them."""

    line: int  # in which the row begins; from 1, as an editor counts
    cells: list[str]


@dataclass(frozen=True)
class Table:
    """Iterates over the rows that are not empty, as often as needed. An unclosed quote raises TableError.

    Attributes:
        delimiters: Those that the text may have, the likeliest first. That one splits the rows.
        first_line: The lines above this one are skipped.
    """

    path: str | Path
    text: str
    delimiters: str
    first_line: int = 1

    @property
    def delimiter(self) -> str:
        return self.delimiters[0]

    def __iter__(self) -> Iterator[Row]:
        return self._parse(strict=True)

    def list_readings(self) -> list[Table]:
        """Returns the table under each of its possible delimiters, the likeliest first."""
        return [replace(self, delimiters=delimiter) for delimiter in self.delimiters]

    def peek(self, num_rows: int = _NUM_HEAD_ROWS) -> list[Row]:
        """Returns the first rows, and forgives wrong quotes, which a title may have."""
        rows: list[Row] = []
        with suppress(TableError):  # A cell is too long, as under a wrong delimiter.
            rows.extend(islice(self._parse(strict=False), num_rows))
        return rows

    def find_header(self, score: Callable[[list[str]], float]) -> tuple[Row, Table] | None:
        """Returns the header and the table below it; None if no row near the top scores above 0.

        The header is the row whose cells score highest under any delimiter, and of equal ones the first.
        """
        candidates = [(row, reading) for reading in self.list_readings() for row in reading.peek()]
        best = max(candidates, key=lambda candidate: score(candidate[0].cells), default=None)
        if best is None or score(best[0].cells) <= 0:
            list(islice(self, _NUM_HEAD_ROWS))  # An unclosed quote may have hidden the header.
            return None
        header, reading = best
        rows = islice(replace(reading, first_line=header.line), 2)
        lines = [row.line for row in rows]
        return header, replace(reading, first_line=lines[1]) if lines[1:] else replace(reading, text="")

    def make_error(self, line: int, expected: str) -> TableError:
        """Returns the error for a line that is not as expected, and quotes it."""
        text = next(islice(_LINE.finditer(self.text), line - 1, None))[0].strip()
        return TableError(self.path, line, f"expected {expected}, got {text[:_MAX_QUOTED_CHARS]!r}")

    def _parse(self, *, strict: bool) -> Iterator[Row]:
        matches = islice(_LINE.finditer(self.text), self.first_line - 1, None)
        lines: Iterator[str] = (match[0] for match in matches)
        if self.delimiter == BLANKS:
            lines = (line.replace("\t", " ").strip() + "\n" for line in lines)
        else:  # The csv module allows no spaces after a closing quote.
            spaces = re.compile(rf'(?<=[^"]") +(?={re.escape(self.delimiter)}|$)')
            lines = (spaces.sub("", line) if '"' in line else line for line in lines)
        reader = csv.reader(lines, delimiter=self.delimiter, skipinitialspace=True, strict=strict)
        line = self.first_line
        try:
            for cells in reader:
                text = "".join(cells)
                if " " in text or not text.isprintable():  # faster than stripping a row of pixels
                    cells = list(map(str.strip, cells))
                if any(cells):
                    yield Row(line, cells)
                line = self.first_line + reader.line_num
        except csv.Error as error:
            problem = f"a quote is not closed, or a cell is too long ({error})"
            raise TableError(self.path, line, f"{problem}; put a quote at both ends of a cell") from None


def read_table(path: str | Path, delimiters: str = DELIMITERS) -> Table:
    """Reads a table that has one of these delimiters. Raises ValueError if the file is not text."""
    return parse_table(path, read_text(path, MAX_TABLE_NBYTES), delimiters)


def parse_table(path: str | Path, text: str, delimiters: str = DELIMITERS) -> Table:
    """Like `read_table`, for a text that is read already. ``path`` is only named in errors."""
    # Joined files have several byte-order marks, databases pad with NUL, and DOS ends a file with Ctrl-Z.
    text = text.replace("\ufeff", "").replace("\0", "").removesuffix("\x1a")
    if declared := _DECLARED_DELIMITER.match(text):
        return Table(path, text, declared[1], first_line=2)
    readings = sorted(Table(path, text, delimiters).list_readings(), key=_count_even_rows, reverse=True)
    return Table(path, text, "".join(reading.delimiter for reading in readings))


def _count_even_rows(table: Table) -> int:
    """Returns how many of the first rows have the most common number of cells, other than one."""
    lengths = Counter(len(row.cells) for row in table.peek() if len(row.cells) > 1)
    return max(lengths.values(), default=0)


def format_table(
    header: Sequence[str], rows: Iterable[Sequence[str | float | None]], *, names: Collection[str] = ()
) -> bytes:
    """Returns a CSV file that spreadsheets open, and whose texts `unescape` restores exactly.

    Args:
        header: The headings.
        rows: Texts never become formulas. Numbers are written as they are, and None as an empty cell.
        names: The headings of columns in which a spreadsheet must not change 007 to 7, or 1-2 to a date.
    """
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(_escape(heading, is_name=False) for heading in header)
    for row in rows:
        writer.writerow(
            _escape(cell, is_name=heading in names) if isinstance(cell, str) else cell
            for heading, cell in zip(header, row, strict=True)
        )
    return text.getvalue().encode("utf-8-sig")


def _escape(text: str, *, is_name: bool) -> str:
    """Returns the cell for a text. A spreadsheet keeps a cell that begins with an apostrophe as text.

    Invisible characters, undecodable bytes of a file's name and spaces at the ends are written as $'a\\rb'.
    """
    if text != escape_invisible(text).strip():
        return "$'" + escape_invisible(text.replace("\\", "\\\\")) + "'"
    needs_apostrophe = text.startswith((*_FORMULA_STARTS, "'", "$'"))
    return f"'{text}" if needs_apostrophe or (is_name and not _STABLE_NAME.fullmatch(text)) else text


def unescape(cell: str) -> str:
    """Returns the text that `format_table` wrote into a cell. Other cells only lose a leading apostrophe."""
    if match := _ESCAPED_CELL.fullmatch(cell):
        return match[1].encode("latin-1", "backslashreplace").decode("unicode_escape")
    return cell.removeprefix("'")
