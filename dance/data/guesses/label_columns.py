"""Finds the labels in a table: a column named like them, its only column, or one-hot columns.

A column's *doubt* is how strongly it seems to list splits or folds, which are no classes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from enum import IntEnum

from dance.data.common.case_files import split_words
from dance.data.common.images import shorten_name
from dance.data.common.key_names import keep_letters
from dance.data.common.label_text import clean_label
from dance.data.guesses.table_files import LABEL_HEADINGS
from dance.data.guesses.tables import ROW_NUMBER_HEADINGS, Table, UnclearTableError, get_cell

SEVERAL_LABELS = "is several labels"
FRACTION = re.compile(r"-?\d*[.,]\d+")
_LIST = re.compile(r"\||^[\[(].*,.*[\])]$")  # a|b, [a, b] or (a, b)
_ZERO, _ONE = (re.compile(pattern, re.IGNORECASE) for pattern in ("0([.,]0)?|false", "1([.,]0)?|true"))
_OTHER_HEADINGS = (*ROW_NUMBER_HEADINGS, "usage", "caption", "text")
_MIN_ROWS_TO_JUDGE = 20  # From this many rows on, a column of mostly unique values has no labels.

_LISTS_SPLITS = "it lists splits, not classes; if they are classes, name their column label"
_SPLIT = "(train(ing)?|test(ing)?|val(id(ation|ate)?)?|dev|eval(uation)?|holdout|heldout)"
_DIVISION = "(split|partition|k?fold|subset)s?"
_SPLIT_NAME = re.compile(f"(public|private|rest)?{_SPLIT}+(set|data)?|{_DIVISION}")
_OTHER_PARTS = ("extra", "unlabeled", "unlabelled", "unused", "none", "ignore", "query", "gallery")
_SPLIT_HEADING = re.compile(
    f"(data|dataset|cv|official|strat|{_SPLIT}*)({_DIVISION}|set)(id|idx|index|name|no|num|number)?"
    f"|(is|in|for){_SPLIT}(image|img|set)?"
)
_MAX_SPLITS = 3  # training, validation and test; only folds are more
_VAGUE_HEADINGS = ("", "value", "code", "flag", "group", "part", "phase", "mode", "id", "k", "n", "cv")
_CODE = re.compile(r"-?\d|10|true|false|yes|no", re.IGNORECASE)


class Doubt(IntEnum):
    NONE = 0
    WEAK = 1  # Its heading or its file is named like splits.
    STRONG = 2  # Its values agree.
    CERTAIN = 3  # It is headed split, fold or the like.


def read_labels(
    name: str, table: Table, tolerance: Doubt, notes: list[str], *, needs_heading: bool
) -> dict[str, str]:
    """Returns the label of each image that has one, and appends a doubtful choice of columns to ``notes``.

    Raises UnclearTableError if the table has no classes, and ValueError if it gives an image two.
    """
    column = _find_column_by_heading(table)
    if column is None and not needs_heading:
        column = _find_only_column(name, table, tolerance, notes)
    if column is None:
        return _read_one_hot_labels(table, tolerance)
    labels = {}
    for file in table.rows:
        values = table.list_values(file, column)
        if values[1:]:
            both = f"{values[0]!r} and {values[1]!r}"
            raise ValueError(f"{os.path.basename(file)} has two labels, {both}; keep one line for each image")
        if values:
            labels[file] = values[0]
    check_classes(dict.fromkeys(labels.values()))
    return labels


def check_classes(labels: Collection[str]) -> None:
    for label in labels:
        if FRACTION.fullmatch(label):
            raise UnclearTableError(f"the label {label} is a measurement, not a class")
        parts = [part.strip() for part in re.split("[,;+]", label)]
        if _LIST.search(label) or (parts[1:] and all(part in labels for part in parts)):
            raise UnclearTableError(f"{label[:40]!r} {SEVERAL_LABELS}; keep one for each image")


def is_one_to_one(combinations: Collection[tuple[str, ...]]) -> bool:
    """Returns whether each element of these distinct tuples determines the others: no position repeats."""
    return all(len(set(values)) == len(combinations) for values in zip(*combinations, strict=True))


def list_label_columns(table: Table) -> list[int]:
    """Returns the columns with the most reliable of `LABEL_HEADINGS`, or else with one such as true_label."""
    headings = {column: keep_letters(x).removesuffix("id") for column, x in enumerate(table.header)}
    headings.pop(table.key_column, None)
    for pattern in (*LABEL_HEADINGS, *(f".*{heading}" for heading in LABEL_HEADINGS)):
        if columns := [column for column, heading in headings.items() if re.fullmatch(pattern, heading)]:
            return columns
    return []


def _find_column_by_heading(table: Table) -> int | None:
    """Several columns must give the same classes, as `class` and `class_id` do."""
    columns = list_label_columns(table)
    if not columns:
        return None
    table.check_row_lengths()
    if not is_one_to_one({x for x in zip(*map(table.list_cells, columns), strict=True) if all(x)}):
        headings = " and ".join(table.header[column] for column in columns)
        raise UnclearTableError(f"{headings} differ; name only the right one label")
    return columns[0]


def _find_only_column(name: str, table: Table, tolerance: Doubt, notes: list[str]) -> int | None:
    """Returns the one column that may hold labels, if all others are empty or known to hold none."""
    columns = {column for rows in table.rows.values() for column, cell in enumerate(rows[0]) if cell}
    columns -= {column for column, x in enumerate(table.header) if keep_letters(x) in _OTHER_HEADINGS}
    columns.discard(table.key_column)
    doubts = {column: _doubt_column(table, column, name if len(columns) == 1 else "") for column in columns}
    candidates = [column for column in columns if doubts[column] <= tolerance]
    if columns and not candidates:
        raise UnclearTableError(_LISTS_SPLITS)
    if len(candidates) != 1:
        return None
    cells = table.list_cells(candidates[0])
    if len(cells) >= _MIN_ROWS_TO_JUDGE and len(set(cells)) > len(cells) / 2:
        return None
    if others := [column for column in columns if tolerance < doubts[column] < Doubt.CERTAIN]:
        splits, classes = (
            shorten_name(get_cell(table.header, x)) or x + 1 for x in (min(others), *candidates)
        )
        notes.append(
            f"column {splits} of {name} (it is taken for splits, and column {classes} for the classes; to be "
            "sure, name the right one label)"
        )
    return candidates[0]


def _doubt_column(table: Table, column: int, file_name: str) -> Doubt:
    heading = keep_letters(get_cell(table.header, column))
    if heading in ("split", "partition", "fold", "set", "subset"):
        return Doubt.CERTAIN
    values = {value for key in table.rows for value in table.list_values(key, column)}
    if _are_split_names(values):
        return Doubt.STRONG
    are_codes = all(map(_CODE.fullmatch, values))
    all_headings = [text for other, text in enumerate(table.header) if other != table.key_column]
    if _SPLIT_HEADING.fullmatch(heading) or (heading and _are_split_names(all_headings)):
        may_be_source = re.match("(data)?(sub)?set", heading)  # as `dataset_id` is
        return Doubt.STRONG if are_codes and not may_be_source else Doubt.WEAK
    if are_codes and _is_split_file(file_name, len(values - {"-1"})):
        return Doubt.STRONG if heading in _VAGUE_HEADINGS else Doubt.WEAK
    return Doubt.NONE


def _is_split_file(name: str, num_codes: int) -> bool:
    """A file that names one split, such as train_split.txt or fold1.txt, has the labels of that split."""
    if re.search(rf"label|class|{_DIVISION}[-_ ]?\d", name.lower()):
        return False
    words = list(filter(str.isalpha, split_words(name)))
    splits = [word for word in words if re.fullmatch(_SPLIT, word) and not word.startswith("eval")]
    if len(splits) == 1:
        return words[0] == "is"
    pattern = (
        "k?folds?|(split|partition)s?|(sub)?sets|test"
        if num_codes <= _MAX_SPLITS or "cv" in words
        else "k?folds?"
    )
    return any(re.fullmatch(pattern, word) for word in words)


def _are_split_names(values: Collection[str]) -> bool:
    """A train among vehicles is a class."""
    names = set(map(keep_letters, values)).difference(_OTHER_PARTS)
    return bool(names) and all(map(_SPLIT_NAME.fullmatch, names))


def _read_one_hot_labels(table: Table, tolerance: Doubt) -> dict[str, str]:
    """Returns the heading of the one column of zeros and ones in which each image has a one."""
    columns = [
        column
        for column in range(len(table.header))
        if column != table.key_column
        and all(_ZERO.fullmatch(x) or _ONE.fullmatch(x) for x in table.list_cells(column))
    ]
    labels = {}
    for file, (row, *_) in table.rows.items():
        headings = [table.header[column] for column in columns if _ONE.fullmatch(row[column])]
        if len(columns) < 2 or len(headings) != 1:
            raise UnclearTableError("no label column found; name one label")
        labels[file] = clean_label(headings[0])
    if tolerance < Doubt.STRONG and _are_split_names(set(labels.values())):
        raise UnclearTableError(_LISTS_SPLITS)
    return labels
