"""Finds the header and the rows among the lines of a table of pixels, and splits them into cells."""

from __future__ import annotations

import csv
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import NamedTuple

from dance.base.read_text import read_line_blocks
from dance.data.common.images import shorten_name
from dance.data.common.key_names import find_label_key
from dance.data.sets.pixels import MIN_SIDE

MIN_PIXELS = MIN_SIDE**2
# The comma is last, because beside another delimiter it is a decimal comma.
_DELIMITERS = "\t;|,"
_BLANKS = _DELIMITERS + ' "\xa0\x1a'  # A line of these characters is empty.
_MAX_LEADING_LINES = 1000
_NUM_SAMPLE_ROWS = 20  # These decide the number of columns and the decimal mark.
_MAX_REPEATED_NUMBERS = 2  # in a header: those of an index and of the labels
# A # begins a comment, except in the errors of spreadsheets: #N/A, #NV, #DIV/0!, #NAME?, ####, Err:502.
_ERROR_CELL = re.compile(r"#[^\s\d#]+(/[^\W\d]|/0!|[!?])|#NV|#{3,}|Err:\d+")
_COMMENT_MARK = re.compile(r"^\s*#\s*")
_DECIMAL_COMMA = re.compile(r"[-+]?\d*,\d+([eE][-+]?\d+)?")
_THOUSANDS = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")


class TableError(ValueError):
    """A fault in one line of a table. The message has the line, the cause and the remedy."""

    def __init__(self, line_number: int, problem: str) -> None:
        super().__init__(f"line {line_number}: {problem}")


class Line(NamedTuple):
    number: int  # from 1, as an editor counts
    text: str


@dataclass(frozen=True, kw_only=True)
class Head:
    """What the first lines of a table say about all of it.

    Attributes:
        delimiter: None stands for runs of spaces.
        headings: One for each column; empty without a header.
        header_texts: The lines of the header, which come again where files were joined.
        left_out: Descriptions of the lines above the first row that a user may have meant as rows.
    """

    delimiter: str | None
    num_columns: int
    has_decimal_commas: bool
    headings: list[str]
    header_texts: frozenset[str]
    first_row: Line
    left_out: list[str]


def iterate_lines(path: Path) -> Iterator[Line]:
    """Yields the lines that are not empty. Raises ValueError if the file is not text."""
    for number, text in enumerate(chain.from_iterable(read_line_blocks(path)), start=1):
        if text.strip(_BLANKS):
            yield Line(number, text.removeprefix("\ufeff"))  # Joined files have several byte-order marks.


def split_cells(line: Line, delimiter: str | None) -> list[str]:
    """Returns the cells of a line, without their quotes and the spaces around them."""
    if '"' not in line.text:
        return [cell.strip() for cell in line.text.split(delimiter)]
    text = line.text if delimiter else line.text.strip()
    try:
        cells = next(csv.reader([text], delimiter=delimiter or " ", skipinitialspace=True))
    except csv.Error as error:
        raise TableError(line.number, f"a quoted cell does not end ({error}); remove its quote") from None
    return [cell.strip() for cell in cells]


def parse_number(cell: str) -> float:
    """Returns the value of a cell with a decimal point or comma; NaN if it has none."""
    try:
        return float(cell.replace(",", "."))
    except ValueError:
        return math.nan


def is_error_cell(cell: str) -> bool:
    return _ERROR_CELL.fullmatch(cell) is not None


def is_comment(line: Line) -> bool:
    """Returns whether a line begins with a #, unless that belongs to the first cell of a row."""
    text = line.text.lstrip()
    if not text.startswith("#"):
        return False
    first_cell = re.split(f"[{_DELIMITERS} ]", text, maxsplit=1)[0]
    return not (is_error_cell(first_cell) and _split_wide_line(line))


def is_row(line: Line) -> bool:
    """Returns whether a line has enough cells for an image, and most of those that are filled are values."""
    cells = [cell for cell in _split_wide_line(line) if cell]
    values = [cell for cell in cells if not math.isnan(parse_number(cell)) or _is_failed_value(cell)]
    return 2 * len(values) > len(cells)


def has_rows(path: Path) -> bool:
    """Returns whether a file is text whose first lines include a row of pixels."""
    try:
        return any(map(is_row, islice(iterate_lines(path), _MAX_LEADING_LINES)))
    except ValueError:
        return False


def read_head(path: Path, lines: Iterator[Line]) -> tuple[Head, Iterator[Line]]:
    """Returns the head of a table, and its lines from the first row on. Raises ValueError without a row."""
    leading_lines: list[Line] = []
    for line in islice(lines, _MAX_LEADING_LINES):
        if is_row(line) and not is_comment(line):
            break
        leading_lines.append(line)
    else:
        raise ValueError(f"{path}: no table of pixels ({_describe_last_line(leading_lines)}")
    sample = [line, *islice(lines, _NUM_SAMPLE_ROWS)]
    left_out = []
    for _ in range(_count_numeric_header_lines(sample)):
        header_line = sample.pop(0)
        leading_lines.append(header_line)
        if not any(math.isnan(parse_number(cell)) for cell in _split_wide_line(header_line)):
            left_out.append(f"line {header_line.number} of {path.name} (it numbers the columns)")
        # pandas writes the name of an index on a line of its own below a header of several lines.
        while sample and not is_row(sample[0]) and _split_wide_line(sample[0]):
            leading_lines.append(sample.pop(0))
    rows = [line for line in sample if is_row(line) and not is_comment(line)]
    if not rows:
        raise TableError(line.number, "a header without rows of pixels; save the table again")

    delimiter = _find_delimiter(rows[0])
    cells_by_row = [split_cells(row, delimiter) for row in rows]
    _reject_thousands(rows, cells_by_row)
    header_lines = [line for line in leading_lines if _read_headings(line)]
    header_line = max(header_lines, key=_score_header, default=Line(0, ""))
    headings = _read_headings(header_line)
    num_columns = _count_columns(cells_by_row, headings)
    headings = _align_headings(header_line, headings, cells_by_row, num_columns)
    used_lines = header_lines if headings else []
    titles = [line for line in leading_lines if line not in used_lines and not _is_remark(line)]
    if titles:
        left_out.append(f"{describe_lines([line.number for line in titles], path)} above the table")
    head = Head(
        delimiter=delimiter,
        num_columns=num_columns,
        has_decimal_commas=any(map(_DECIMAL_COMMA.fullmatch, chain.from_iterable(cells_by_row))),
        headings=headings,
        header_texts=frozenset(line.text for line in header_lines),
        first_row=rows[0],
        left_out=left_out,
    )
    return head, chain(sample, lines)


def describe_lines(numbers: Sequence[int], path: Path) -> str:
    """Returns "line 7 of a.csv", or "line 7 and 2 more of a.csv"."""
    others = f" and {len(numbers) - 1:,} more" if len(numbers) > 1 else ""
    return f"line {numbers[0]}{others} of {path.name}"


def _describe_last_line(lines: Sequence[Line]) -> str:
    """Returns the end of the error for a file without rows: what it has instead, and the remedy."""
    found = "it is empty"
    if lines:
        found = f"line {lines[-1].number} is {shorten_name(lines[-1].text)!r}"
    return (
        f"{found}); a line must have the pixels of an image: {MIN_PIXELS} numbers or more, one in each cell"
    )


def _is_failed_value(cell: str) -> bool:
    return is_error_cell(cell) or cell.lower() in ("nan", "na")


def _is_remark(line: Line) -> bool:
    """Returns whether a line is a comment that is no row, or tells a spreadsheet the delimiter."""
    if is_comment(line):
        return not is_row(line)
    return line.text.lstrip('"').lower().startswith("sep=")


def _find_delimiter(line: Line) -> str | None:
    """Returns the delimiter that gives a line enough cells for an image; None for spaces, or if none does."""
    return next((mark for mark in _DELIMITERS if line.text.count(mark) >= MIN_PIXELS - 1), None)


def _split_wide_line(line: Line) -> list[str]:
    """Returns the cells of a line; nothing if they are too few for an image."""
    delimiter = _find_delimiter(line)
    if delimiter is None and re.search("[,;]", line.text):  # Spaces then lie within a cell.
        return []
    cells = split_cells(line, delimiter)
    return cells if len(cells) >= MIN_PIXELS else []


def _count_numeric_header_lines(sample: Sequence[Line]) -> int:
    """Returns how many of the first lines of numbers head the columns, as pandas' 0, 1, 2, ... does."""
    if len(sample) > 1 and _are_coordinates(_list_numbers(sample[0]), _list_numbers(sample[1])):
        return 2
    if any(cell.lower() == "label" for cell in _split_wide_line(sample[0])):
        return 1
    # Where the next line counts up too, both are images of a gradient.
    return int(_counts_up(sample[0]) and not any(map(_counts_up, sample[1:2])))


def _list_numbers(line: Line) -> list[float]:
    return [number for number in map(parse_number, _split_wide_line(line)) if not math.isnan(number)]


def _are_coordinates(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether two lines give the row and the column of each pixel, as a MultiIndex of pandas does."""
    side = math.isqrt(len(first))
    if side < MIN_SIDE or len(first) != len(second):
        return False
    positions = [(row - first[0], column - second[0]) for row, column in zip(first, second, strict=True)]
    return positions == [divmod(index, side) for index in range(len(first))]


def _counts_up(line: Line) -> bool:
    """Returns whether most numbers of a line are consecutive, in any order, and hardly any repeats."""
    steps = [after - before for before, after in pairwise(sorted(_list_numbers(line)))]
    return 2 * steps.count(1) > len(steps) and steps.count(0) <= _MAX_REPEATED_NUMBERS


def _read_headings(line: Line) -> list[str]:
    """Returns the cells of a line above the rows, up to the last filled one; nothing if it is no header."""
    uncommented_line = Line(line.number, _COMMENT_MARK.sub("", line.text))  # as numpy.savetxt writes it
    if is_comment(line) and is_row(uncommented_line) and not _counts_up(uncommented_line):
        return []
    cells = _split_wide_line(uncommented_line)
    filled_cells = [cell for cell in cells if cell]
    if 2 * len(filled_cells) > len(cells):
        return cells[: _count_filled(cells)]
    # A spreadsheet fills a title up with empty cells, and so it does a header that names only the labels.
    names_labels = any(cell.lower() in ("label", "class", "target") for cell in filled_cells)
    return cells if names_labels else []


def _score_header(line: Line) -> tuple[bool, int]:
    """Returns a sort key: the best line of a header names the labels, and has the most distinct headings."""
    headings = _read_headings(line)
    return find_label_key(headings) is not None, len(set(headings))


def _count_filled(cells: Sequence[str]) -> int:
    """Returns the number of cells without the empty ones at the end."""
    return max((index + 1 for index, cell in enumerate(cells) if cell), default=0)


def _count_columns(cells_by_row: Sequence[Sequence[str]], headings: Sequence[str]) -> int:
    """Returns the usual number of cells in a row, without those that only delimiters at the end add."""
    usual_length, _ = Counter(map(len, cells_by_row)).most_common(1)[0]
    num_filled = max(map(_count_filled, [headings, *cells_by_row]))
    return min(usual_length, num_filled)


def _align_headings(
    line: Line, headings: list[str], cells_by_row: Sequence[Sequence[str]], num_columns: int
) -> list[str]:
    """Returns a heading for each column; nothing if the header does not say which columns it names."""
    if len(headings) >= num_columns and not any(headings[num_columns:]):
        return headings[:num_columns]
    if len(headings) > num_columns and math.isqrt(num_columns) ** 2 == num_columns:
        raise TableError(
            line.number, f"{len(headings)} headings for rows of {num_columns} cells; name each column once"
        )
    has_row_names = len({cells[0] for cells in cells_by_row}) == len(cells_by_row)
    if len(headings) == num_columns - 1 and has_row_names:  # R's write.table gives these no heading.
        return ["", *headings]
    return []


def _reject_thousands(rows: Iterable[Line], cells_by_row: Sequence[Sequence[str]]) -> None:
    """Raises TableError if cells such as 1,234 stand among integers above 255, and no others have a mark."""
    cells = [cell for row_cells in cells_by_row for cell in row_cells[2:-2]]  # without index and labels
    marked_cells = [cell for cell in cells if "," in cell or "." in cell]
    if not all(map(_THOUSANDS.fullmatch, marked_cells)):
        return
    if not marked_cells or not any(cell.isdecimal() and float(cell) > 255 for cell in cells):
        return
    cell = marked_cells[0]
    row = next(row for row in rows if cell in row.text)
    raise TableError(
        row.number, f"{cell!r} may be thousands or a fraction; save the table without thousands separators"
    )
