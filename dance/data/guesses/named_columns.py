"""Reads a column that the user has named, from the tables in a folder of images."""

from __future__ import annotations

import csv
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

from dance.data.common.case_files import find_channels, remove_extension
from dance.data.common.label_text import clean_label
from dance.data.guesses.label_columns import check_row_lengths, list_distinct_labels
from dance.data.guesses.label_table import find_table_paths, select_files_for_table
from dance.data.guesses.table_files import Row, read_parsings
from dance.data.guesses.tables import PathIndex, Table, match_table
from dance.errors import DanceError

_MAX_TITLE_ROWS = 20
_MAX_NAMED_COLUMNS = 12


class Tables:
    """The tables of a folder. A row may name a file, a folder above it, or one of the ``patients``."""

    def __init__(self, root: str, files: Sequence[str], patients: Mapping[str, str]) -> None:
        self._root = root
        self._files = files
        self._patients = patients
        self._paths = find_table_paths(Path(root), files)

    def read_column(self, flag: str, heading: str) -> dict[str, str]:
        """Returns the value of each file that has one. Raises DanceError if no table tells, or two differ."""
        problems: list[str] = []
        values = self._read(re.compile(re.escape(_normalize(heading))), problems)
        if not values:
            causes = "; ".join(problems) or "the folder has no table, such as a .csv file"
            raise DanceError(f"{self._root}: {flag} {heading!r} cannot be read: {causes}")
        return values

    def find_column(self, heading: re.Pattern[str]) -> dict[str, str]:
        """Like `read_column`, for a column that may well be absent or faulty."""
        try:
            return self._read(heading, [])
        except DanceError:
            return {}

    def _read(self, heading: re.Pattern[str], problems: list[str]) -> dict[str, str]:
        values: dict[str, str] = {}
        for path in self._paths:
            try:
                table, column = self._open(path, heading)
            except (ValueError, csv.Error) as error:
                problems.append(f"{os.path.basename(path)}: {str(error).removeprefix(path).lstrip(':, ')}")
                continue
            problems.append(
                f"{os.path.basename(path)}: the column is empty"
            )  # told only if no value is found
            for file, rows in table.rows_by_path.items():
                for value in list_distinct_labels(rows, column):
                    if values.setdefault(file, value).casefold() != value.casefold():
                        raise DanceError(
                            f"{path}: {os.path.relpath(file, self._root)} has both {values[file]!r} and "
                            f"{value!r} as {table.header[column].strip()}; keep one value for each image"
                        )
        return values

    def _open(self, path: str, heading: re.Pattern[str]) -> tuple[Table, int]:
        """Returns the rows by file, and the column. Raises ValueError with the cause."""
        parsings = read_parsings(path)
        first_rows = [list(islice(parsing, _MAX_TITLE_ROWS)) for parsing in parsings]
        fitting_parsings = [
            parsing
            for parsing, rows in zip(parsings, first_rows, strict=True)
            if any(_find_columns(row, heading) for row in rows)
        ]
        if not fitting_parsings:
            header = max((rows[0] for rows in first_rows if rows), key=len, default=[])
            raise ValueError(f"it has only the columns {', '.join(header[:_MAX_NAMED_COLUMNS])}")
        tables = []
        for files_by_key in self._list_keys(path):
            table = match_table(fitting_parsings, PathIndex(files_by_key))
            if table is not None:
                rows_by_file = {
                    file: rows
                    for key, rows in sorted(table.rows_by_path.items())
                    for file in files_by_key[key]
                }
                tables.append(replace(table, rows_by_path=rows_by_file))
        if not tables:
            raise ValueError("no column names the images, their folders or their patients; add one")
        best_table = max(tables, key=_rank_table)
        columns = _find_columns(best_table.header, heading)
        if len(columns) != 1:
            raise ValueError(f"its header has that column {len(columns)} times; give it one, in one row")
        check_row_lengths(best_table)
        return best_table, columns[0]

    def _list_keys(self, table_path: str) -> Iterator[Mapping[str, Sequence[str]]]:
        """Yields the files by each kind of name that a row may have."""
        files = self._files
        if len({os.path.basename(file) for file in files}) < len(files):  # as train/1.png and test/1.png
            files = select_files_for_table(table_path, files) or files
        yield {file: [file] for file in files}
        yield {remove_extension(file).rpartition("_")[0]: [file] for file in find_channels(files)}
        files_by_patient = defaultdict(list)
        files_by_folder = defaultdict(list)
        for file in files:
            if file in self._patients:
                files_by_patient[self._patients[file]].append(file)
            folder = os.path.dirname(file)
            while len(folder) > len(self._root):
                files_by_folder[folder].append(file)
                folder = os.path.dirname(folder)
        yield files_by_patient
        yield files_by_folder


def _normalize(heading: str) -> str:
    return re.sub(r"[\s_]+", " ", clean_label(heading)).casefold()


def _find_columns(row: Row, heading: re.Pattern[str]) -> list[int]:
    return [column for column, cell in enumerate(row) if len(row) > 1 and heading.fullmatch(_normalize(cell))]


def _rank_table(table: Table) -> tuple[bool, int]:
    """Names rank above bare numbers, which ages and row numbers match by chance; then fewer rows per file."""
    has_names = not all(row[table.path_column].strip().isdecimal() for row in table.first_rows)
    return has_names, -max(map(len, table.rows_by_path.values()))
