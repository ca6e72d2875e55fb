"""Finds the header and the first row of a table of pixels."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

from dance.base.numbers import is_number
from dance.base.tables import BLANKS, ERROR_CELL, Row, Table, TableError, read_table
from dance.data.common.key_names import find_label_key
from dance.data.sets.pixels import MIN_SIDE

MIN_PIXELS = MIN_SIDE**2
_MAX_LEADING_ROWS = 1000
_NUM_SAMPLE_ROWS = 20  # These decide the number of columns.
_MAX_REPEATED_NUMBERS = 2  # in a header: those of an index and of the labels


@dataclass(frozen=True, kw_only=True)
class Head:
    """What the first rows of a table say about all of it.

    Attributes:
        body: The table from its first image on.
        headings: One for each column; empty without a header.
        header_rows: The cells of the header, which come again where files were joined.
        left_out: Descriptions of the lines above the first image that a user may have meant as images.
    """

    body: Table
    num_columns: int
    headings: list[str]
    header_rows: list[list[str]]
    left_out: list[str]


def is_comment(cells: Sequence[str]) -> bool:
    return cells[0].startswith("#") and not (ERROR_CELL.fullmatch(cells[0]) and len(cells) >= MIN_PIXELS)


def is_image(cells: Sequence[str]) -> bool:
    """Returns whether a row has enough cells for an image, and most of those that are filled are values."""
    filled_cells = [cell for cell in cells if cell]
    values = [
        x for x in filled_cells if is_number(x) or ERROR_CELL.fullmatch(x) or x.lower() in ("nan", "na")
    ]
    return len(cells) >= MIN_PIXELS and 2 * len(values) > len(filled_cells)


def has_rows(path: Path) -> bool:
    """Returns whether a file is text whose first rows include an image."""
    try:
        _find_first_numbers(read_table(path))
    except ValueError:
        return False
    return True


def read_head(path: Path) -> Head:
    """Raises ValueError for a file without a row of pixels."""
    table, start = _find_first_numbers(read_table(path))
    rows = table.peek(start + _NUM_SAMPLE_ROWS)
    end = start + _count_numeric_header_rows([row.cells for row in rows[start : start + 2]])
    left_out = [
        f"line {row.line} of {path.name} (it numbers the columns)"
        for row in rows[start:end]
        if all(map(is_number, row.cells))
    ]
    # pandas writes the name of an index on a line of its own below a header of several lines.
    while end < len(rows) and len(rows[end].cells) >= MIN_PIXELS and not is_image(rows[end].cells):
        end += 1
    images = [row.cells for row in rows[end:] if is_image(row.cells) and not is_comment(row.cells)]
    if not images:
        raise TableError(path, rows[start].line, "a header without rows of pixels; save the table again")

    headers = [Row(row.line, names) for row in rows[:end] if (names := _read_headings(row.cells, table))]
    # The best line of a header names the labels, and has the most distinct headings.
    header = max(
        headers, key=lambda x: (bool(find_label_key(x.cells)), len(set(x.cells))), default=Row(0, [])
    )
    usual_length, _ = Counter(map(len, images)).most_common(1)[0]
    num_columns = min(usual_length, max(map(_count_filled, [header.cells, *images])))
    headings = _align_headings(path, header, images, num_columns)
    header_lines = [row.line for row in headers]
    titles = [
        row.line
        for row in rows[:end]
        if not (headings and row.line in header_lines) and (is_image(row.cells) or not is_comment(row.cells))
    ]
    if titles:
        left_out.append(f"{describe_lines(titles, path)} above the table")
    return Head(
        body=replace(table, first_line=rows[end].line),
        num_columns=num_columns,
        headings=headings,
        header_rows=[row.cells for row in rows if row.line in header_lines],
        left_out=left_out,
    )


def describe_lines(numbers: Sequence[int], path: Path) -> str:
    """Returns "line 7 of a.csv", or "line 7 and 2 more of a.csv"."""
    others = f" and {len(numbers) - 1:,} more" if len(numbers) > 1 else ""
    return f"line {numbers[0]}{others} of {path.name}"


def _find_first_numbers(table: Table) -> tuple[Table, int]:
    """Returns the reading that has a row like an image, and the index of that row."""
    for reading in table.list_readings():
        for index, (_, cells) in enumerate(reading.peek(_MAX_LEADING_ROWS)):
            # In "3,70 80 82", the blanks lie within a cell.
            has_other_delimiter = reading.delimiter == BLANKS and any("," in x or ";" in x for x in cells)
            if is_image(cells) and not is_comment(cells) and not has_other_delimiter:
                return reading, index
    expected = f"a table of pixels, with {MIN_PIXELS} numbers or more in a line and one in each cell"
    for row in table.peek()[-1:]:
        raise table.make_error(row.line, expected)
    raise ValueError(f"{table.path}: expected {expected}, got no rows")


def _count_numeric_header_rows(rows: Sequence[Sequence[str]]) -> int:
    """Returns how many of two rows of numbers head the columns, as pandas' 0, 1, 2, ... does."""
    first, second = map(_list_numbers, [*rows, []][:2])
    side = math.isqrt(len(first))
    positions = [(row - first[0], column - second[0]) for row, column in zip(first, second, strict=False)]
    if side >= MIN_SIDE and positions == [divmod(index, side) for index in range(len(first))]:
        return 2  # a MultiIndex of pandas
    # Where the next row counts up too, both are images of a gradient.
    return int("label" in map(str.lower, rows[0]) or (_counts_up(first) and not _counts_up(second)))


def _list_numbers(cells: Sequence[str]) -> list[float]:
    return [float(x.replace(",", ".")) for x in cells if x.replace(",", ".").replace(".", "", 1).isdecimal()]


def _counts_up(numbers: Sequence[float]) -> bool:
    """Returns whether most numbers are consecutive, in any order, and hardly any repeats."""
    steps = [after - before for before, after in pairwise(sorted(numbers))]
    return 2 * steps.count(1) > len(steps) and steps.count(0) <= _MAX_REPEATED_NUMBERS


def _read_headings(cells: list[str], table: Table) -> list[str]:
    """Returns the cells of a row above the images, up to the last filled one; nothing if it is no header."""
    if is_comment(cells):  # as numpy.savetxt writes a header
        if is_image(cells) and not _counts_up(_list_numbers(cells)):
            return []
        first_cell = cells[0].removeprefix("#").strip()
        cells = [first_cell, *cells[1:]] if first_cell or table.delimiter != BLANKS else cells[1:]
    if len(cells) < MIN_PIXELS:
        return []
    if 2 * cells.count("") < len(cells):
        return cells[: _count_filled(cells)]
    # A spreadsheet fills a title up with empty cells, and so it does a header that names only the labels.
    return cells if any(cell.lower() in ("label", "class", "target") for cell in cells) else []


def _count_filled(cells: Sequence[str]) -> int:
    """Returns the number of cells without the empty ones at the end."""
    return max((index + 1 for index, cell in enumerate(cells) if cell), default=0)


def _align_headings(path: Path, header: Row, images: Sequence[Sequence[str]], num_columns: int) -> list[str]:
    """Returns a heading for each column; nothing if the header does not say which columns it names."""
    headings = header.cells
    if len(headings) >= num_columns and not any(headings[num_columns:]):
        return headings[:num_columns]
    if len(headings) > num_columns and math.isqrt(num_columns) ** 2 == num_columns:
        problem = f"{len(headings)} headings for rows of {num_columns} cells; name each column once"
        raise TableError(path, header.line, problem)
    has_row_names = len({cells[0] for cells in images}) == len(images)
    if len(headings) == num_columns - 1 and has_row_names:  # R's write.table gives these no heading.
        return ["", *headings]
    return []
