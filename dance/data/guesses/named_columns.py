"""Reads a column that the user has named, from the tables in a folder of images."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from dance.base.tables import TableError
from dance.data.common.case_files import find_channels, remove_extension
from dance.data.common.label_text import clean_label
from dance.data.guesses.table_files import Cells, find_table_paths, list_readings, sample_rows
from dance.data.guesses.tables import (
    MAX_TITLE_ROWS,
    Table,
    index_aliases,
    match_table,
    select_files_for_table,
)
from dance.errors import DanceError

_MAX_NAMED_COLUMNS = 12


def read_column(
    root: str, files: Sequence[str], patients: Mapping[str, str], heading: str | re.Pattern[str], flag: str
) -> dict[str, str]:
    """Returns the value of each file that has one. Raises DanceError if no table tells, or two differ."""
    pattern = re.compile(re.escape(_normalize(heading))) if isinstance(heading, str) else heading
    values: dict[str, str] = {}
    problems = []
    for path in find_table_paths(root, files):
        name = os.path.basename(path)
        try:
            table, column = _open(
                path, pattern, _list_keys(root, select_files_for_table(path, files) or files, patients)
            )
        except TableError as error:
            raise DanceError(str(error)) from None
        except ValueError as error:
            problems.append(f"{name}: {str(error).removeprefix(path).lstrip(':, ')}")
            continue
        problems.append(f"{name}: the column is empty")  # told only if no value is found
        for file in table.rows:
            for value in table.list_values(file, column):
                if values.setdefault(file, value).casefold() != value.casefold():
                    raise DanceError(
                        f"{path}: {os.path.relpath(file, root)} has both {values[file]!r} and {value!r} as "
                        f"{table.header[column]}; keep one value for each image"
                    )
    if not values:
        causes = "; ".join(problems) or "the folder has no table, such as a .csv file"
        raise DanceError(f"{root}: {flag} {heading!r} cannot be read: {causes}")
    return values


def _open(
    path: str, heading: re.Pattern[str], all_keys: Iterator[Mapping[str, Sequence[str]]]
) -> tuple[Table, int]:
    """Returns the rows by file, and the column. Raises ValueError with the cause."""
    heads = [(reading, sample_rows(reading)[:MAX_TITLE_ROWS]) for reading in list_readings(path)]
    readings = [reading for reading, rows in heads if any(_find_columns(row.cells, heading) for row in rows)]
    if not readings:
        header = next((rows[0].cells for _, rows in heads if rows), [])
        raise ValueError(f"it has only the columns {', '.join(header[:_MAX_NAMED_COLUMNS])}")
    tables = [x.spread(keys) for keys in all_keys if (x := match_table(readings, index_aliases(keys)))]
    if not tables:
        raise ValueError("no column names the images, their folders or their patients; add one")
    table = max(tables, key=lambda table: (table.has_names, -max(map(len, table.rows.values()))))
    columns = _find_columns(table.header, heading)
    if len(columns) != 1:
        raise ValueError(f"its header has that column {len(columns)} times; give it one, in one row")
    table.check_row_lengths()
    return table, columns[0]


def _list_keys(
    root: str, files: Sequence[str], patients: Mapping[str, str]
) -> Iterator[Mapping[str, Sequence[str]]]:
    """Yields the files by each kind of name that a row may have: a file, a case, a patient or a folder."""
    yield {file: [file] for file in files}
    yield {remove_extension(file).rpartition("_")[0]: [file] for file in find_channels(files)}
    files_by_patient = defaultdict(list)
    files_by_folder = defaultdict(list)
    for file in files:
        if file in patients:
            files_by_patient[patients[file]].append(file)
        folder = os.path.dirname(file)
        while len(folder) > len(root):
            files_by_folder[folder].append(file)
            folder = os.path.dirname(folder)
    yield files_by_patient
    yield files_by_folder


def _normalize(heading: str) -> str:
    return re.sub(r"[\s_]+", " ", clean_label(heading)).casefold()


def _find_columns(cells: Cells, heading: re.Pattern[str]) -> list[int]:
    return [column for column, cell in enumerate(cells) if cells[1:] and heading.fullmatch(_normalize(cell))]
