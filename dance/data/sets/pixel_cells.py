"""Parses the rows of a table of pixels into numbers, and keeps the text of the few columns that have any.

NumPy parses a block of rows at a time. Only a block that it refuses is parsed cell by cell, which finds the
fault or the new column of text.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import shorten_name
from dance.data.sets.pixel_lines import Head, Line, TableError, is_comment, is_row, parse_number, split_cells

_BLOCK_CELLS = 1 << 18
_MAX_TEXT_COLUMNS = 32
_MAX_EXACT_INTEGER = 2**24  # of float32
_SWAP_MARKS = str.maketrans(",.", ".,")
_QUOTED_DECIMAL_COMMA = re.compile(r',(?=\d+")')
_END_COMMENT = re.compile(r"(?<=\d) *#.*")


@dataclass(frozen=True, kw_only=True)
class Cells:
    """The contents of a table.

    Attributes:
        values: (rows, columns), uint8 or float32, with NaN for a cell that is no number.
        texts: The cells that `values` cannot hold, by column and row.
        headings: One for each column; empty without a header.
        line_numbers: The line of each row in the file.
        commented_lines: The lines that would be rows without the # at their start.
    """

    values: NDArray[Any]
    texts: dict[int, dict[int, str]]
    headings: Sequence[str]
    line_numbers: Sequence[int]
    commented_lines: Sequence[int]

    def get_heading(self, column: int) -> str:
        return self.headings[column] if self.headings else ""

    def list_texts(self, column: int) -> list[str]:
        """Returns all cells of a column as text, with 3.0 written as 3."""
        texts = self.texts.get(column, {})
        values = self.values[:, column].tolist()
        return [texts.get(row, f"{value:.9g}") for row, value in enumerate(values)]

    def describe_column(self, column: int) -> str:
        """Returns "column 3", or "column 3 ('age')"."""
        return _describe_column(self.headings, column)


def read_cells(head: Head, lines: Iterable[Line]) -> Cells:
    """Parses the lines from the first row on. Raises TableError for one that is no row of this table."""
    parser = _Parser(head)
    blocks = [narrow_to_bytes(parser.parse(rows)) for rows in parser.group_rows(lines)]
    return Cells(
        values=np.concatenate(blocks),
        texts=parser.texts,
        headings=head.headings,
        line_numbers=parser.line_numbers,
        commented_lines=parser.commented_lines,
    )


def narrow_to_bytes(values: NDArray[Any]) -> NDArray[Any]:
    """Returns the values as uint8 if they all fit, and otherwise unchanged."""
    with np.errstate(invalid="ignore"):
        integers = values.astype(np.uint8, copy=False)
    return integers if integers is values or np.array_equal(integers, values) else values


def make_cell_error(line_number: int, column_name: str, cell: str) -> TableError:
    """Returns the error for a pixel that is no finite number."""
    found = repr(shorten_name(cell)) if cell else "empty"
    return TableError(line_number, f"{column_name} is {found}; give the pixel a number, or delete the line")


def _describe_column(headings: Sequence[str], column: int) -> str:
    if headings and headings[column]:
        return f"column {column + 1} ({shorten_name(headings[column])!r})"
    return f"column {column + 1}"


def _needs_text(value: float) -> bool:
    """Returns whether float32 cannot stand for a cell: it is no number, or a long one such as an id."""
    return not abs(value) < _MAX_EXACT_INTEGER


class _Parser:
    """Parses blocks of rows in order, and collects all of `Cells` but the values."""

    def __init__(self, head: Head) -> None:
        self.texts: dict[int, dict[int, str]] = {}
        self.line_numbers: list[int] = []
        self.commented_lines: list[int] = []
        self._head = head
        self._swaps_marks = head.has_decimal_commas and head.delimiter != ","
        first_cells = split_cells(head.first_row, head.delimiter)[: head.num_columns]
        columns = [column for column, cell in enumerate(first_cells) if _needs_text(parse_number(cell))]
        if len(columns) <= _MAX_TEXT_COLUMNS:
            self.texts = {column: {} for column in columns}

    def group_rows(self, lines: Iterable[Line]) -> Iterator[list[Line]]:
        """Yields blocks of rows, without comments and repeated headers."""
        rows = []
        for line in lines:
            if line.text in self._head.header_texts:
                continue
            if "#" in line.text:
                if is_comment(line):
                    if is_row(line):
                        self.commented_lines.append(line.number)
                    continue
                line = self._remove_end_comment(line)
            rows.append(line)
            if len(rows) * self._head.num_columns >= _BLOCK_CELLS:
                yield rows
                rows = []
        if rows:
            yield rows

    def parse(self, rows: Sequence[Line]) -> NDArray[np.float32]:
        """Returns the values of the next rows."""
        start = len(self.line_numbers)
        self.line_numbers.extend(row.number for row in rows)
        try:
            return self._parse_with_numpy(rows, start)
        except ValueError:
            values = [self._parse_row(row, index) for index, row in enumerate(rows, start)]
        with np.errstate(over="ignore"):
            return np.array(values, np.float32)

    def _remove_end_comment(self, line: Line) -> Line:
        shorter_line = Line(line.number, _END_COMMENT.sub("", line.text))
        cells = split_cells(shorter_line, self._head.delimiter)
        is_whole_row = len(cells) == self._head.num_columns and not math.isnan(parse_number(cells[-1]))
        return shorter_line if is_whole_row else line

    def _parse_with_numpy(self, rows: Sequence[Line], start: int) -> NDArray[np.float32]:
        """Raises ValueError unless all rows have the table's length, and text only in the known columns."""
        texts_by_column: dict[int, list[str]] = {column: [] for column in self.texts}
        converters: dict[int | str, Callable[[str], float]] = {
            column: self._make_converter(texts) for column, texts in texts_by_column.items()
        }
        values: NDArray[np.float32] = np.loadtxt(
            [self._prepare_for_numpy(row.text) for row in rows],
            np.float32,
            comments=None,
            delimiter=self._head.delimiter,
            converters=converters,
            ndmin=2,
            encoding=None,  # Converters of NumPy 1 would get bytes.
            quotechar='"',
        )
        if values.shape != (len(rows), self._head.num_columns):
            raise ValueError("the rows have another length")
        for column, texts in texts_by_column.items():
            for index, value in enumerate(values[:, column].tolist()):
                if _needs_text(value):
                    self.texts[column][start + index] = texts[index]
        return values

    def _prepare_for_numpy(self, text: str) -> str:
        """Returns a row with decimal points, and without surplus delimiters at its end."""
        delimiter = self._head.delimiter
        if delimiter == "," and self._head.has_decimal_commas and not self.texts:
            text = _QUOTED_DECIMAL_COMMA.sub(".", text)
        text = text.rstrip(" ")
        if delimiter is not None and text.endswith(delimiter):
            num_surplus = text.count(delimiter) + 1 - self._head.num_columns
            text = text.removesuffix(delimiter * num_surplus)
        return text.translate(_SWAP_MARKS) if self._swaps_marks else text

    def _make_converter(self, texts: list[str]) -> Callable[[str], float]:
        """Returns a function that parses a cell for NumPy, and appends its text to `texts`."""

        def convert(cell: str) -> float:
            if cell.startswith(" ") and '"' in cell:
                raise ValueError("NumPy does not know quotes after a space")
            if self._swaps_marks:
                cell = cell.translate(_SWAP_MARKS)
            texts.append(cell.strip())
            return parse_number(cell)

        return convert

    def _parse_row(self, row: Line, index: int) -> list[float]:
        """Returns the values of one row, and keeps its texts. `index` counts the rows of the whole table."""
        cells = split_cells(row, self._head.delimiter)
        self._check_length(row, cells)
        cells = cells[: self._head.num_columns]
        values = list(map(parse_number, cells))
        for column in np.flatnonzero(np.isnan(values)).tolist():
            if column not in self.texts and len(self.texts) >= _MAX_TEXT_COLUMNS:
                raise make_cell_error(
                    row.number, _describe_column(self._head.headings, column), cells[column]
                )
            self.texts.setdefault(column, {})
        for column, texts in self.texts.items():
            if _needs_text(values[column]):
                texts[index] = cells[column]
        return values

    def _check_length(self, row: Line, cells: Sequence[str]) -> None:
        num_columns = self._head.num_columns
        if len(cells) >= num_columns and not any(cells[num_columns:]):
            return
        remedy = "complete the line, or delete it"
        if len(cells) > num_columns:
            remedy = "delete the surplus cells, or quote a cell that contains the delimiter"
        raise TableError(
            row.number,
            f"the table has {num_columns} columns, but {shorten_name(row.text)!r} has {len(cells)}; {remedy}",
        )
