"""Reads the header and the rows of a table of pixels."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path

from dance.base.numbers import is_number
from dance.base.tables import ERROR_CELL, Row, Table, TableError, read_table
from dance.data.common.key_names import find_label_key
from dance.data.sets.pixels import MIN_SIDE

MIN_PIXELS = MIN_SIDE**2
SEPARATOR = "\0"
"""No cell contains it."""
_MAX_REPEATED_NUMBERS = 2  # in a header: those of an index and of the labels


@dataclass
class Rows:
    """The images of a table.

    Attributes:
        width: The number of columns.
        headings: One for each column; None without a header.
        texts: The cells of each row, joined by `SEPARATOR`. Lists of cells would take ten times the memory.
        lines: The line of each row in the file.
        skipped_lines: Those of titles, of headers that look like images, and of images behind a #.
    """

    path: Path
    width: int
    headings: list[str] | None
    texts: list[str] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    skipped_lines: list[int] = field(default_factory=list)

    def list_cells(self, column: int) -> list[str]:
        return [text.split(SEPARATOR, column + 1)[column] for text in self.texts]

    def get_heading(self, column: int) -> str:
        return self.headings[column] if self.headings else ""

    def describe_column(self, column: int) -> str:
        """Returns "column 3", or "column 3 ('age')"."""
        heading = self.get_heading(column)
        return f"column {column + 1} ({heading[:40]!r})" if heading else f"column {column + 1}"

    def make_error(self, row: int, problem: str) -> TableError:
        return TableError(self.path, self.lines[row], problem)


def has_rows(path: Path) -> bool:
    """Returns whether a file is text whose first rows include an image."""
    try:
        table = read_table(path)
    except ValueError:
        return False
    return any(_is_image(row.cells) for row in table.peek())


def read_rows(path: Path) -> Rows:
    """Raises ValueError unless the rows below the titles and the header have one length."""
    table = read_table(path)
    head = table.peek()
    images = [row for row in head if _is_image(row.cells) and not _is_comment(row.cells)]
    if images and _counts_up(images[0].cells) and not any(_counts_up(row.cells) for row in images[1:2]):
        del images[0]  # pandas' header; where the next row counts up too, both are gradients
    if not images:
        expected = f"a table of pixels, with {MIN_PIXELS} numbers or more in a line and one in each cell"
        raise (
            table.make_error(head[-1].line, expected) if head else ValueError(f"{path}: expected {expected}")
        )
    width, _ = Counter(len(row.cells) for row in images).most_common(1)[0]
    side = math.isqrt(width)
    if any(SEPARATOR.join([*map(str, range(side))] * side) in SEPARATOR.join(x.cells) for x in images[1:2]):
        raise table.make_error(images[1].line, "a header of one line, not of coordinates")

    above = [row for row in head if row.line < images[0].line]
    header = max(filter(_may_be_header, above), key=lambda row: len(set(row.cells)), default=None)
    rows = Rows(path, width, _read_headings(table, header, images, width) if header else None)
    for row in above:
        if _is_image(row.cells) or not (row is header or _is_comment(row.cells)):
            rows.skipped_lines.append(row.line)
    for line, cells in replace(table, first_line=images[0].line):
        if _is_comment(cells):
            rows.skipped_lines += [line] if _is_image(cells) else []
        elif header is None or cells != header.cells:
            if len(cells) < width or any(cells[width:]):
                problem = f"the table has {width} columns, but this row has {len(cells)}"
                raise TableError(
                    path, line, f"{problem}; correct or delete it, and quote cells with a delimiter"
                )
            rows.texts.append(SEPARATOR.join(cells[:width]))
            rows.lines.append(line)
    return rows


def _is_comment(cells: Sequence[str]) -> bool:
    return cells[0].startswith("#") and not (ERROR_CELL.fullmatch(cells[0]) and len(cells) >= MIN_PIXELS)


def _is_image(cells: Sequence[str]) -> bool:
    return len(cells) >= MIN_PIXELS and 2 * sum(map(is_number, cells[:MIN_PIXELS])) > MIN_PIXELS


def _counts_up(cells: Sequence[str]) -> bool:
    """Returns whether most cells are consecutive numbers, in any order, and hardly any repeats."""
    numbers = sorted(float(cell) for cell in cells if cell.replace(".", "", 1).isdecimal())
    steps = [after - before for before, after in pairwise(numbers)]
    return 2 * steps.count(1) > len(cells) and steps.count(0) <= _MAX_REPEATED_NUMBERS


def _may_be_header(row: Row) -> bool:
    """A spreadsheet fills a title up with empty cells, and so it does a header that names only the labels."""
    if len(row.cells) < MIN_PIXELS or (_is_image(row.cells) and not _counts_up(row.cells)):
        return False
    return 2 * row.cells.count("") < len(row.cells) or bool(
        find_label_key(x for x in row.cells if x.isalpha())
    )


def _read_headings(table: Table, header: Row, images: Sequence[Row], width: int) -> list[str]:
    """Returns a heading for each column. numpy.savetxt puts a # before them."""
    headings = [header.cells[0].removeprefix("#").strip(), *header.cells[1:]]
    if header.cells[0] == "#" and len(headings) > width:
        del headings[0]
    if len(headings) == width - 1 and not any(row.cells[-1] for row in images):
        headings.append("")
    elif len(headings) == width - 1 and len({row.cells[0] for row in images}) == len(images):
        headings.insert(0, "")  # R's names of rows
    if len(headings) < width or any(headings[width:]):
        problem = f"{len(headings)} headings for rows of {width} cells; name each column once"
        raise TableError(table.path, header.line, problem)
    return headings[:width]
