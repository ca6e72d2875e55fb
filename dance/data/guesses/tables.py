"""Matches the rows of a table to image files or folders: finds its header, and the column that names them.

That column is the *path column*. Its cells are *aliases* of paths, such as cats/007.png, 007.png, 007 or 7.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, islice
from typing import NamedTuple
from unicodedata import normalize

from dance.data.common.key_names import keep_letters
from dance.data.guesses.table_files import LABEL_HEADINGS, NUM_SAMPLE_ROWS, Row, is_label_heading

# The headings of row numbers: none in spreadsheets, "Unnamed: 0" in pandas, "X" in R.
ROW_NUMBER_HEADINGS = ("", "index", "unnamed", "x", "row", "nr", "no")
_PATH_HEADING = re.compile(r".*(file|filename|path|image|img|imageid|imgid)|name|id")
_IMAGE_NAME = re.compile(r".*\.(jpe?g|png|tiff?|bmp|gif|webp|dcm)", re.IGNORECASE)
_EXTENSION = re.compile(r"(\.nii)?\.[a-z][a-z0-9]{1,4}$")
_PADDED_INTEGER = re.compile(r"0*(\d+)(?:[.,]0+)?")  # 007, 7.0 or 7,0
_NUMBER = re.compile(r"[\d.,]+")
# Under the wrong delimiter, a whole line such as "cat,train/1.png" ends like a path.
_CELLS_BEFORE_PATH = re.compile("[,;\t|].*/")
_MAX_HEADER_ROWS = 20  # This many rows are searched for the header.
_MAX_PATH_PARTS = 4  # This many of the last parts of a path are compared.


class UnclearTableError(ValueError):
    """A table could be read in several ways; the message has the cause and the remedy."""


class PathIndex:
    """Looks up a path by any of its aliases. An alias that several paths share finds nothing.

    Args:
        primary_index: An index that is asked before this one.
    """

    def __init__(self, paths: Iterable[str], primary_index: PathIndex | None = None) -> None:
        self._primary_index = primary_index
        self._path_by_alias: dict[str, str | None] = {}
        for path in paths:
            for alias in _list_aliases(path):
                if alias not in self._path_by_alias:
                    self._path_by_alias[alias] = path
                elif self._path_by_alias[alias] != path:
                    self._path_by_alias[alias] = None

    def find(self, cell: str) -> str | None:
        """Returns the path that shares the longest unambiguous alias with a cell, or None."""
        if self._primary_index is not None:
            path = self._primary_index.find(cell)
            if path is not None:
                return path
        for alias in _list_aliases(cell):
            path = self._path_by_alias.get(alias)
            if path is not None:
                return path
        return None


@lru_cache(maxsize=1 << 14)  # The cells of wide tables repeat.
def _list_aliases(path: str) -> list[str]:
    """Returns the ends of a path with and without extension, longest first, then its number without zeros."""
    path = normalize("NFC", path.strip().replace("\\", "/").lower())
    parts = path.split("/")[-_MAX_PATH_PARTS:]
    aliases = []
    for start in range(len(parts)):
        tail = "/".join(parts[start:])
        aliases += [tail, _EXTENSION.sub("", tail)]
    stem = aliases[-1]
    match = _PADDED_INTEGER.fullmatch(stem)
    if match:
        aliases.append(match[1])
    return [alias for alias in dict.fromkeys(aliases) if alias]


@dataclass(frozen=True, kw_only=True)
class Table:
    """The rows of a table, grouped by the path that each names. `header` is empty if there is none."""

    path_column: int
    header: Row
    rows_by_path: dict[str, list[Row]]
    num_unmatched_rows: int

    @property
    def first_rows(self) -> list[Row]:
        """The first row of each path."""
        return [rows[0] for rows in self.rows_by_path.values()]

    @property
    def path_heading(self) -> str | None:
        """The lower-case letters of the path column's heading; None if the header does not reach it."""
        if self.path_column >= len(self.header):
            return None
        return keep_letters(self.header[self.path_column])


class _Evidence(NamedTuple):
    """The signs that a column is the path column. Tuples compare in this order, strongest sign first."""

    has_names: bool  # not only numbers
    is_not_row_numbers: bool
    has_right_delimiter: bool
    has_path_heading: bool


class _Candidate(NamedTuple):
    """A possible path column: `sample` has the first rows of `parsing`, grouped by that column."""

    parsing: Iterable[Row]
    sample: Table
    evidence: _Evidence
    num_paths: int


def match_table(parsings: Sequence[Iterable[Row]], index: PathIndex) -> Table | None:
    """Returns the table under the parsing and column that best name the paths of `index`; None if none does.

    Names rank above bare numbers, which row numbers and measurements match by chance. Raises
    UnclearTableError if equally ranked columns name different paths.
    """
    candidates = _list_candidates(parsings, index)
    if not candidates:
        return None
    max_paths = max(candidate.num_paths for candidate in candidates)
    candidates = [candidate for candidate in candidates if candidate.num_paths >= max_paths / 2]
    winner = max(candidates, key=lambda candidate: (candidate.evidence, candidate.num_paths))
    _check_unambiguous(winner, candidates)
    return _group_rows(winner.parsing, winner.sample.path_column, index)


def _list_candidates(parsings: Sequence[Iterable[Row]], index: PathIndex) -> list[_Candidate]:
    """Returns every column of every parsing that names a path and is not headed like labels."""
    candidates = []
    for parsing in parsings:
        rows = list(islice(parsing, NUM_SAMPLE_ROWS))
        num_columns = max(map(len, rows), default=0)
        for column in range(num_columns):
            sample = _group_rows(rows, column, index)
            if sample.rows_by_path and sample.path_heading not in LABEL_HEADINGS:
                candidates.append(
                    _Candidate(parsing, sample, _assess_column(sample), len(sample.rows_by_path))
                )
    return candidates


def _assess_column(table: Table) -> _Evidence:
    """Returns the signs that the table's rows were grouped by the right column."""
    cells = [row[table.path_column].strip() for row in table.first_rows]
    heading = table.path_heading
    has_names = not all(_NUMBER.fullmatch(cell) for cell in cells)
    return _Evidence(
        has_names=has_names,
        is_not_row_numbers=has_names or heading not in ROW_NUMBER_HEADINGS,
        has_right_delimiter=not any(_CELLS_BEFORE_PATH.search(cell) for cell in cells),
        has_path_heading=heading is not None and _PATH_HEADING.fullmatch(heading) is not None,
    )


def _check_unambiguous(winner: _Candidate, candidates: Sequence[_Candidate]) -> None:
    """Raises UnclearTableError if an equally good column disagrees, or row numbers may match by chance."""
    for rival in candidates:
        is_tied = rival.parsing is winner.parsing and rival.evidence == winner.evidence
        if is_tied and rival.sample.rows_by_path != winner.sample.rows_by_path:
            numbers = f"{winner.sample.path_column + 1} and {rival.sample.path_column + 1}"
            raise UnclearTableError(f"columns {numbers} name different images; call only the right one file")
    if winner.evidence.is_not_row_numbers:
        return
    cells = chain.from_iterable(winner.sample.first_rows)
    names_other_images = any(_IMAGE_NAME.fullmatch(cell.strip()) for cell in cells)
    if winner.sample.num_unmatched_rows or names_other_images:
        raise UnclearTableError("only its row numbers match the images; add a column file with their names")


def _group_rows(rows: Iterable[Row], column: int, index: PathIndex) -> Table:
    """Groups the rows by the path that `column` names. The header is among the rows above the first match."""
    rows_by_path: dict[str, list[Row]] = {}
    leading_rows = []
    num_unmatched_rows = 0
    min_cells = max(column + 1, 2)  # A row needs a path and a label.
    for row in rows:
        cell = row[column].strip() if len(row) >= min_cells else ""
        path = index.find(cell)
        if path is not None:
            rows_by_path.setdefault(path, []).append(row)
        elif rows_by_path or cell.isdecimal() or _IMAGE_NAME.fullmatch(cell):  # a data row without an image
            if any(row):
                num_unmatched_rows += 1
        else:
            leading_rows.append(row)

    header = []
    if rows_by_path and leading_rows:
        header = max(leading_rows[:_MAX_HEADER_ROWS], key=_score_header)
        first_rows = [path_rows[0] for path_rows in rows_by_path.values()]
        if _lacks_first_heading(header, first_rows, column):
            header = ["", *header]
    return Table(
        path_column=column, header=header, rows_by_path=rows_by_path, num_unmatched_rows=num_unmatched_rows
    )


def _score_header(row: Row) -> tuple[bool, int]:
    """Returns a sort key: a header has a heading of labels, and more cells than the titles above it."""
    nonempty_cells = [cell for cell in row if cell]
    return any(map(is_label_heading, row)), len(nonempty_cells)


def _lacks_first_heading(header: Row, rows: Sequence[Row], path_column: int) -> bool:
    """Detects R's `write.table`, which has no heading for its row names. These are numbers or the files."""
    if not header or any(len(row) != len(header) + 1 for row in rows):
        return False
    if not any(row[-1] for row in rows):  # The extra cell only comes from a delimiter at the end of the line.
        return False
    row_names_are_files = path_column == 0 and not _PATH_HEADING.fullmatch(keep_letters(header[0]))
    return row_names_are_files or all(row[0].isdecimal() for row in rows)
