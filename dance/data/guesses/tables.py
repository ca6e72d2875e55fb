"""Matches the rows of a table to images, folders or patients: finds its header and its key column.

The cells of the *key column* are *aliases* of paths, such as cats/007.png, 007.png, 007 or 7.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from unicodedata import normalize

from dance.base.read_text import add_error_context
from dance.base.tables import Row, unescape
from dance.data.common.case_files import remove_extension
from dance.data.common.key_names import keep_letters
from dance.data.common.label_text import clean_label, is_missing
from dance.data.guesses.table_files import LABEL_HEADINGS, Cells, Reading, is_label_heading, sample_rows

# The headings of row numbers: none in spreadsheets, "Unnamed: 0" in pandas, "X" in R.
ROW_NUMBER_HEADINGS = ("", "index", "unnamed", "x", "row", "nr", "no")
MAX_TITLE_ROWS = 20
_PATH_HEADING = re.compile(r".*(file|filename|path|image|img|imageid|imgid)|name|id")
_IMAGE_NAME = re.compile(r".*\.(jpe?g|png|tiff?|bmp|gif|webp|dcm)", re.IGNORECASE)
_PADDED_INTEGER = re.compile(r"^0*(\d+)(?:[.,]0+)?$")  # 007, 7.0 or 7,0
_INTEGER_AS_FLOAT = re.compile(r"^(-?\d+)[.,]0+$")
_MAX_PATH_PARTS = 4  # This many of the last parts of a path are compared.


class UnclearTableError(ValueError):
    """A table could be read in several ways; the message has the cause and the remedy."""


@dataclass(frozen=True)
class Table:
    """The rows of a table, by what each names. ``header`` is empty if there is none."""

    key_column: int
    header: Cells
    rows: Mapping[str, list[Cells]]
    num_unmatched_rows: int

    @property
    def has_names(self) -> bool:
        """Whether the keys are more than bare numbers, which row numbers and ages match by chance."""
        return not all(re.fullmatch(r"[\d.,]+", cell) for cell in self.list_cells(self.key_column))

    def list_cells(self, column: int) -> list[str]:
        """Returns a cell of the first row of each key."""
        return [get_cell(rows[0], column) for rows in self.rows.values()]

    def list_values(self, key: str, column: int) -> list[str]:
        """Returns the distinct values of a key, without missing ones, and with 3.0 written as 3."""
        cells = [_INTEGER_AS_FLOAT.sub(r"\1", clean_label(get_cell(row, column))) for row in self.rows[key]]
        return [cell for cell in dict.fromkeys(cells) if not is_missing(cell)]

    def spread(self, files_by_key: Mapping[str, Iterable[str]]) -> Table:
        """Gives the rows of a folder or a patient to each of its files."""
        return replace(
            self, rows={file: self.rows[key] for key in sorted(self.rows) for file in files_by_key[key]}
        )

    def check_row_lengths(self) -> None:
        if any(any(rows[0][len(self.header) :]) for rows in self.rows.values()):
            raise UnclearTableError("rows have more cells than the header; quote cells with delimiters")


def get_cell(cells: Cells, column: int) -> str:
    """A table of dance has '007 for 007. A cell such as 'cat' is of another writer."""
    cell = cells[column] if column < len(cells) else ""
    return cell if cell.startswith("'") and cell.endswith("'") else unescape(cell)


def index_aliases(paths: Iterable[str]) -> dict[str, str]:
    """Returns the path of each alias that only one has."""
    paths_by_alias: dict[str, str] = {}
    for path in paths:
        for alias in _list_aliases(path):
            paths_by_alias[alias] = "" if alias in paths_by_alias else path
    return {alias: path for alias, path in paths_by_alias.items() if path}


def find_path(cell: str, aliases: Mapping[str, str]) -> str | None:
    return next((aliases[alias] for alias in _list_aliases(cell) if alias in aliases), None)


@lru_cache(maxsize=1 << 14)  # The cells of wide tables repeat.
def _list_aliases(path: str) -> list[str]:
    """Returns the ends of a path with and without extension, longest first, then its number without zeros."""
    parts = normalize("NFC", path.strip().replace("\\", "/").lower()).split("/")[-_MAX_PATH_PARTS:]
    ends = ["/".join(parts[start:]) for start in range(len(parts))]
    aliases = [alias for end in ends for alias in (end, remove_extension(end))]
    return list(filter(None, dict.fromkeys([*aliases, _PADDED_INTEGER.sub(r"\1", aliases[-1])])))


def select_files_for_table(table_path: str, files: Collection[str]) -> list[str]:
    """If names repeat, returns the files of the folders that a table's path names, as train.csv does."""
    if len(set(map(os.path.basename, files))) == len(files):
        return []
    root = os.path.join(os.path.dirname(os.path.commonprefix(list(files))), "")  # noqa: RUF071 - keeps ./
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", os.path.relpath(table_path, root or ".")).lower()
    words = {*name.split(os.sep), *re.split(r"[\W_]+", name)}
    return [file for file in files if file.removeprefix(root).partition(os.sep)[0].lower() in words]


def match_table(readings: Sequence[Reading], aliases: Mapping[str, str]) -> Table | None:
    """Returns the table under the reading and the column that best name the paths; None if none does.

    Raises UnclearTableError if equally good columns name different paths, and TableError for a wrong quote.
    """
    candidates = []
    for reading in readings:
        rows = sample_rows(reading)
        for column in range(max((len(row.cells) for row in rows), default=0)):
            sample = _group_rows(rows, column, aliases)
            if sample.rows and keep_letters(get_cell(sample.header, column)) not in LABEL_HEADINGS:
                candidates.append((sample, reading))
    if not candidates:
        with add_error_context(""):  # A wrong quote may hide the images, but the table may also be another.
            list(islice(readings[0], MAX_TITLE_ROWS))
        return None
    least = max(len(sample.rows) for sample, _ in candidates) / 2
    candidates = [(sample, reading) for sample, reading in candidates if len(sample.rows) >= least]
    best, best_reading = max(candidates, key=lambda pair: (_rank_keys(pair[0]), len(pair[0].rows)))
    for rival, reading in candidates:
        if reading is best_reading and _rank_keys(rival) == _rank_keys(best) and rival.rows != best.rows:
            numbers = f"{best.key_column + 1} and {rival.key_column + 1}"
            raise UnclearTableError(f"columns {numbers} name different images; call only the right one file")
    names_images = any(_IMAGE_NAME.fullmatch(cell) for rows in best.rows.values() for cell in rows[0])
    if _are_row_numbers(best) and (best.num_unmatched_rows or names_images):
        raise UnclearTableError("only its row numbers match the images; add a column file with their names")
    return _group_rows(best_reading, best.key_column, aliases)


def _are_row_numbers(table: Table) -> bool:
    headings = table.header[table.key_column :][:1]
    return not table.has_names and any(keep_letters(heading) in ROW_NUMBER_HEADINGS for heading in headings)


def _rank_keys(table: Table) -> tuple[bool, bool, bool]:
    heading = keep_letters(get_cell(table.header, table.key_column))
    return table.has_names, not _are_row_numbers(table), bool(_PATH_HEADING.fullmatch(heading))


def _group_rows(rows: Iterable[Row], column: int, aliases: Mapping[str, str]) -> Table:
    """The header is that row above the first match which has a heading of labels, or else the most cells."""
    rows_by_path: dict[str, list[Cells]] = {}
    titles = []
    num_unmatched_rows = 0
    for _, cells in rows:
        key = get_cell(cells, column) if cells[1:] else ""  # A row needs a path and a label.
        if path := find_path(key, aliases):
            rows_by_path.setdefault(path, []).append(cells)
        elif rows_by_path or key.isdecimal() or _IMAGE_NAME.fullmatch(key):
            num_unmatched_rows += 1
        else:
            titles.append(cells)
    header = max(
        titles[:MAX_TITLE_ROWS], key=lambda x: (any(map(is_label_heading, x)), sum(map(bool, x))), default=[]
    )
    if header and _lacks_first_heading(header, [rows[0] for rows in rows_by_path.values()], column):
        header = ["", *header]
    return Table(column, header, rows_by_path, num_unmatched_rows)


def _lacks_first_heading(header: Cells, rows: Sequence[Cells], key_column: int) -> bool:
    """R's `write.table` has no heading for the names of its rows, which are numbers or the files."""
    if any(len(row) != len(header) + 1 for row in rows) or not any(row[-1] for row in rows):
        return False
    are_files = key_column == 0 and not _PATH_HEADING.fullmatch(keep_letters(header[0]))
    return are_files or all(row[0].isdecimal() for row in rows)
