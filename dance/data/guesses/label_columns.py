"""Reads the label of each image from one table: from a column of labels, or from one-hot columns.

An `UnclearTableError` means that the table is skipped with a note, whereas a `DanceError` may end the
loading.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence

from dance.base.read_text import MAX_TABLE_NBYTES, read_text
from dance.data.common.images import shorten_name
from dance.data.common.key_names import keep_letters
from dance.data.common.label_text import clean_label
from dance.data.guesses.split_lists import SplitRule, are_split_names, is_split_file, lists_splits
from dance.data.guesses.table_files import LABEL_HEADINGS, Row
from dance.data.guesses.tables import ROW_NUMBER_HEADINGS, Table, UnclearTableError
from dance.errors import DanceError

_NON_LABEL_HEADINGS = (*ROW_NUMBER_HEADINGS, "usage", "caption", "text")
_LISTS_SPLITS = "it lists splits, not classes; if they are classes, name their column label"
# From this many rows on, a column of mostly unique values is not taken for labels.
MIN_ROWS_TO_JUDGE = 20
# Missing values of R, pandas, databases and spreadsheets. "None" is left alone: it is a common diagnosis.
_MISSING = re.compile(r"|n/?a|n\.a\.|nan|null|<na>|\\n|[-?.\u2013\u2014]|#n/a|#nv|#[\w/]+[!?]", re.IGNORECASE)
_INTEGER_AS_FLOAT = re.compile(r"^(-?\d+)[.,]0+$")  # 3.0 or 3,0
SEVERAL_LABELS = "is several labels"
FRACTION = re.compile(r"-?\d*[.,]\d+")
_LIST = re.compile(r"\||^[\[(].*,.*[\])]$")  # a|b, [a, b] or (a, b)
_UNDECODED_BYTE = re.compile("[\udc80-\udcff]")  # as errors="surrogateescape" leaves it
_ZEROS = ("0", "0.0", "0,0", "false")
_ONES = ("1", "1.0", "1,0", "true")


def read_labels(
    path: str, table: Table, rule: SplitRule, notes: list[str], *, needs_heading: bool
) -> dict[str, str]:
    """Returns the label of each image that has one. `path` is the table's file.

    Unless `needs_heading`, the only column besides the paths counts as labels even if it is not named so.
    A choice between columns is appended to `notes`.
    """
    column = _find_column_by_heading(table)
    if column is None and not needs_heading:
        column = _find_only_column(path, table, rule, notes)
    if column is None:
        return _read_one_hot_labels(table, rule)
    label_by_file = {}
    for file, rows in table.rows_by_path.items():
        labels = list_distinct_labels(rows, column)
        if len(labels) > 1:
            raise DanceError(
                f"{path}: {os.path.basename(file)} has two labels, {labels[0]!r} and {labels[1]!r}; keep one "
                "line for each image"
            )
        if labels:
            label_by_file[file] = labels[0]
    distinct_labels = dict.fromkeys(label_by_file.values())
    check_classes(path, distinct_labels)
    return label_by_file


def is_missing(cell: str) -> bool:
    return _MISSING.fullmatch(cell) is not None


def has_label_heading(table: Table) -> bool:
    """Returns whether a column is named like labels, such as "class", "ClassId" or "true_label"."""
    return any(heading.endswith(LABEL_HEADINGS) for heading in _normalize_header(table))


def _normalize_header(table: Table) -> list[str]:
    return [keep_letters(heading).removesuffix("id") for heading in table.header]


def list_distinct_labels(rows: Sequence[Row], column: int) -> list[str]:
    """Returns the labels in the rows of one image, without missing values, and with 3.0 written as 3."""
    cells = [clean_label(row[column]) for row in rows if len(row) > column]
    labels = [_INTEGER_AS_FLOAT.sub(r"\1", cell) for cell in cells]
    return [label for label in dict.fromkeys(labels) if not is_missing(label)]


def check_classes(path: str, labels: Collection[str]) -> None:
    """Raises an error if a label is wrongly encoded, a measurement, or a combination of several labels."""
    for label in labels:
        if _UNDECODED_BYTE.search(label):
            read_text(path, MAX_TABLE_NBYTES)  # Strict decoding raises an error with the line and the remedy.
        if FRACTION.fullmatch(label):
            raise UnclearTableError(f"the label {label} is a measurement, not a class")
        parts = [part.strip() for part in re.split("[,;+]", label)]
        joins_other_labels = len(parts) > 1 and all(part in labels for part in parts)
        if _LIST.search(label) or joins_other_labels:
            raise UnclearTableError(f"{label[:40]!r} {SEVERAL_LABELS}; keep one for each image")


def _find_column_by_heading(table: Table) -> int | None:
    """Returns the column with the most reliable of `LABEL_HEADINGS`, or else one whose heading ends so."""
    heading_by_column = dict(enumerate(_normalize_header(table)))
    heading_by_column.pop(table.path_column, None)
    suffix_patterns = [f".*{heading}" for heading in LABEL_HEADINGS]
    for pattern in (*LABEL_HEADINGS, *suffix_patterns):
        columns = [column for column, heading in heading_by_column.items() if re.fullmatch(pattern, heading)]
        if columns:
            check_row_lengths(table)
            _check_equivalent(table, columns)
            return columns[0]
    return None


def check_row_lengths(table: Table) -> None:
    for row in table.first_rows:
        extra_cells = row[len(table.header) :]
        if any(extra_cells):
            raise UnclearTableError("rows have more cells than the header; quote cells with delimiters")


def _check_equivalent(table: Table, columns: Sequence[int]) -> None:
    """Raises UnclearTableError unless the columns give the same classes, as `class` and `class_id` do."""
    combinations = set()
    for row in table.first_rows:
        if len(row) > max(columns):
            combinations.add(tuple(row[column] for column in columns))
    if not is_one_to_one(combinations):
        headings = " and ".join(table.header[column].strip() for column in columns)
        raise UnclearTableError(f"{headings} differ; name only the right one label")


def is_one_to_one(combinations: Collection[tuple[str, ...]]) -> bool:
    """Returns whether each element of these distinct tuples determines the others: no position repeats."""
    return all(len(set(values)) == len(combinations) for values in zip(*combinations, strict=True))


def _find_only_column(path: str, table: Table, rule: SplitRule, notes: list[str]) -> int | None:
    """Returns the one column that may hold labels, if all others are empty or known to hold none."""
    rows = table.first_rows
    columns: set[int] = set()
    for row in rows:
        columns.update(column for column, cell in enumerate(row) if cell.strip())
    columns.discard(table.path_column)
    for column, heading in enumerate(table.header):
        if keep_letters(heading) in _NON_LABEL_HEADINGS:
            columns.discard(column)
    split_columns = {column for column in columns if _is_split_column(table, column, rule)}
    if columns and columns == split_columns:
        raise UnclearTableError(_LISTS_SPLITS)
    columns -= split_columns
    if len(columns) != 1:
        return None
    column = columns.pop()
    heading = _get_heading(table, column)
    if not split_columns and is_split_file(path, heading, list_distinct_labels(rows, column), rule):
        raise UnclearTableError(_LISTS_SPLITS)
    cells = [row[column] for row in rows if len(row) > column]
    if len(cells) >= MIN_ROWS_TO_JUDGE and len(set(cells)) > len(cells) / 2:  # mostly unique
        return None
    doubtful_columns = [
        other for other in split_columns if not _is_split_column(table, other, SplitRule.NONE)
    ]
    if doubtful_columns:
        split_name = _name_column(table, min(doubtful_columns))
        notes.append(
            f"{split_name} of {os.path.basename(path)} (it is taken for splits, and "
            f"{_name_column(table, column)} for the classes; to be sure, name the right one label)"
        )
    return column


def _get_heading(table: Table, column: int) -> str:
    return table.header[column].strip() if column < len(table.header) else ""


def _name_column(table: Table, column: int) -> str:
    return f"column {shorten_name(_get_heading(table, column)) or column + 1}"


def _is_split_column(table: Table, column: int, rule: SplitRule) -> bool:
    headings = []
    if column < len(table.header):
        headings = [name for index, name in enumerate(table.header) if index != table.path_column]
    values = list_distinct_labels(table.first_rows, column)
    return lists_splits(_get_heading(table, column), headings, values, rule)


def _read_one_hot_labels(table: Table, rule: SplitRule) -> dict[str, str]:
    """Returns the heading of the one column of zeros and ones in which each image has a one."""
    columns = [column for column in range(len(table.header)) if _is_binary_column(table, column)]
    label_by_file = {}
    for file, row in zip(table.rows_by_path, table.first_rows, strict=True):
        hot_columns = [column for column in columns if row[column].strip().lower() in _ONES]
        if len(hot_columns) == 1:
            label_by_file[file] = clean_label(table.header[hot_columns[0]])
    if len(columns) < 2 or len(label_by_file) < len(table.rows_by_path):
        raise UnclearTableError("no label column found; name one label")
    if rule is not SplitRule.NONE and are_split_names(set(label_by_file.values())):
        raise UnclearTableError(_LISTS_SPLITS)
    return label_by_file


def _is_binary_column(table: Table, column: int) -> bool:
    if column == table.path_column:
        return False
    bits = _ZEROS + _ONES
    return all(len(row) > column and row[column].strip().lower() in bits for row in table.first_rows)
