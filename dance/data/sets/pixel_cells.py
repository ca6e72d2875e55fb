"""Parses the rows of a table of pixels into numbers, and keeps the text of the few columns that have any."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.numbers import Numbers, is_number
from dance.base.tables import TableError
from dance.data.common.images import shorten_name
from dance.data.sets.pixel_rows import Head, is_comment, is_image

_BLOCK_CELLS = 1 << 18
_MAX_TEXT_COLUMNS = 32
_MAX_EXACT_INTEGER = 2**24  # of float32
_MAX_KNOWN_CELLS = 1 << 17


@dataclass(kw_only=True)
class Cells:
    """The contents of a table.

    Attributes:
        values: (rows, columns), uint8 or float32, with NaN for a cell that is no number.
        texts: The cells that `values` cannot hold, such as names and long ids, by column and row.
        line_numbers: The line of each row in the file.
        commented_lines: The lines that would be rows without the # at their start.
    """

    head: Head
    values: NDArray[Any] = field(init=False)
    texts: dict[int, dict[int, str]] = field(default_factory=dict)
    line_numbers: list[int] = field(default_factory=list)
    commented_lines: list[int] = field(default_factory=list)

    @property
    def headings(self) -> list[str]:
        return self.head.headings

    def get_heading(self, column: int) -> str:
        return self.headings[column] if self.headings else ""

    def list_texts(self, column: int) -> list[str]:
        """Returns all cells of a column as text, with 3.0 written as 3."""
        texts = self.texts.get(column, {})
        values = self.values[:, column].tolist()
        return [texts.get(row, f"{value:.9g}") for row, value in enumerate(values)]

    def describe_column(self, column: int) -> str:
        """Returns "column 3", or "column 3 ('age')"."""
        heading = self.get_heading(column)
        return f"column {column + 1} ({shorten_name(heading)!r})" if heading else f"column {column + 1}"

    def make_error(self, row: int, problem: str) -> TableError:
        return TableError(self.head.body.path, self.line_numbers[row], problem)

    def make_pixel_error(self, row: int, column: int) -> TableError:
        """Returns the error for a pixel that is no finite number."""
        cell = self.texts[column][row]
        found = f"{self.describe_column(column)} is {repr(shorten_name(cell)) if cell else 'empty'}"
        return self.make_error(row, f"{found}; give the pixel a number, or delete the line")


class _KnownCells(dict[str, float]):
    """The values of the cells seen so far. Pixels repeat, so this is faster than numpy.loadtxt."""

    def __init__(self, numbers: Numbers) -> None:
        self._numbers = numbers

    def __missing__(self, cell: str) -> float:
        value = self._numbers.parse(cell)
        if len(self) < _MAX_KNOWN_CELLS:
            self[cell] = value
        return value

    def parse_row(self, cells: list[str]) -> NDArray[np.float32]:
        if len(self) == _MAX_KNOWN_CELLS and self._numbers.decimal_mark == ".":  # These pixels do not repeat.
            with suppress(ValueError):
                return np.fromiter(map(float, cells), np.float32, len(cells))
        return np.fromiter(map(self.__getitem__, cells), np.float32, len(cells))


def read_cells(head: Head) -> Cells:
    """Parses the rows of images. Raises TableError for a line that is no row of this table."""
    cells = Cells(head=head)
    rows = _parse_rows(cells)
    blocks = []
    while block := list(islice(rows, 1 + _BLOCK_CELLS // head.num_columns)):
        blocks.append(narrow_to_bytes(np.stack(block)))
    cells.values = np.concatenate(blocks)
    return cells


def narrow_to_bytes(values: NDArray[Any]) -> NDArray[Any]:
    """Returns the values as uint8 if they all fit, and otherwise unchanged."""
    with np.errstate(invalid="ignore"):
        integers = values.astype(np.uint8, copy=False)
    return integers if integers is values or np.array_equal(integers, values) else values


def _parse_rows(cells: Cells) -> Iterator[NDArray[np.float32]]:
    """Yields the values of each image, and enters all else in ``cells``."""
    head = cells.head
    known_cells = _KnownCells(_make_numbers(head))
    for line, texts in head.body:
        if texts in head.header_rows:
            continue
        if is_comment(texts):
            if is_image(texts):
                cells.commented_lines.append(line)
            continue
        row = len(cells.line_numbers)
        cells.line_numbers.append(line)
        try:
            texts = _trim_row(texts, head.num_columns)
            values = known_cells.parse_row(texts)
        except ValueError as error:
            raise cells.make_error(row, str(error)) from None
        (columns,) = np.nonzero(~(np.abs(values) < _MAX_EXACT_INTEGER))
        for column in columns.tolist():
            has_room = len(cells.texts) < _MAX_TEXT_COLUMNS or column in cells.texts
            if has_room or not np.isfinite(values[column]):
                cells.texts.setdefault(column, {})[row] = texts[column]
            if len(cells.texts) > _MAX_TEXT_COLUMNS:
                raise cells.make_pixel_error(row, column)
        yield values


def _make_numbers(head: Head) -> Numbers:
    """The two columns at each end may be an index or labels. Among large integers, 1.234 may be one too."""
    has_large_integers = any(
        x.isdecimal() and float(x) > 255 for row in head.body.peek() for x in row.cells[2:-2]
    )
    pixels = (cell for row in head.body for cell in row.cells[2:-2])
    return Numbers(pixels, may_group=has_large_integers)


def _trim_row(cells: list[str], num_columns: int) -> list[str]:
    """Returns a row without a comment and empty cells at its end. Raises ValueError for another length."""
    if len(cells) >= num_columns:
        last_cell, mark, _ = cells[num_columns - 1].partition("#")
        if mark and is_number(last_cell.strip()):
            return [*cells[: num_columns - 1], last_cell.strip()]
        if not any(cells[num_columns:]) or cells[num_columns].startswith("#"):
            return cells[:num_columns]
    raise ValueError(
        f"the table has {num_columns} columns, but this row has {len(cells)}; correct or delete it, and "
        "quote a cell that contains the delimiter"
    )
