"""Reads a table from delimited text or JSON as rows of strings.

The delimiter of a text file, or the part of a JSON file that is the table, is not known in advance. So a file
has several parsings, and the caller chooses the one that names its images.
"""

from __future__ import annotations

import csv
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, zip_longest
from pathlib import Path
from typing import Any

from dance.base.read_text import read_line_blocks
from dance.data.common.key_names import keep_letters

Row = list[str]

# The usual names of a column of labels, the most reliable first.
LABEL_HEADINGS = ("label", "labels", "class", "category", "target", "diagnosis", "dx", "breed", "species")
UNSUPPORTED_SUFFIXES = (".parquet", ".feather", ".rds", ".rdata", ".csv.gz", ".tsv.gz", ".csv.zip")
# The header of JSON pairs, such as {"a.png": "cat"}, which name no columns.
PAIR_HEADER = ["file", "value"]
# This many rows decide the delimiter and the columns of a table.
NUM_SAMPLE_ROWS = 2000
_DELIMITERS = ",;\t| "
_MAX_JSON_BYTES = 100 * 10**6


@dataclass(frozen=True)
class _DelimitedRows:
    """The rows of a text under one delimiter. They are parsed lazily, and can be iterated repeatedly."""

    lines: Sequence[str]
    delimiter: str

    def __iter__(self) -> Iterator[Row]:
        return csv.reader(self.lines, delimiter=self.delimiter, skipinitialspace=True)


def read_parsings(path: str) -> Sequence[Iterable[Row]]:
    """Returns the rows of a file under each possible parsing. Raises ValueError if it is unreadable."""
    if path.lower().endswith(UNSUPPORTED_SUFFIXES):
        raise ValueError(f"{path}: tables of this format are not read; save it as plain CSV")
    if path.lower().endswith((".json", ".jsonl")):
        try:
            return _list_json_parsings(_load_json(path))
        except (OSError, ValueError, RecursionError) as error:
            raise ValueError(f"{path}: cannot be read as JSON ({error}); save the labels as CSV") from None
    lines = [f"{line}\n" for line in chain.from_iterable(read_line_blocks(path))]
    return [_DelimitedRows(lines, delimiter) for delimiter in _DELIMITERS]


def is_label_heading(name: str) -> bool:
    return keep_letters(name) in LABEL_HEADINGS


def _load_json(path: str) -> object:
    """Returns the content of a JSON file; for JSON Lines, the list of the values in its lines."""
    if os.path.getsize(path) > _MAX_JSON_BYTES:
        raise ValueError(f"over {_MAX_JSON_BYTES // 10**6} MB")
    body = Path(path).read_bytes()
    text = body.decode(json.detect_encoding(body))
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return [json.loads(line) for line in text.split("\n") if line.strip()]


def _list_json_parsings(document: object) -> list[list[Row]]:
    """Returns the whole document as a table, and then its members: those named like labels, or else all."""
    parsings = [_convert_json_table(document)]
    if isinstance(document, dict) and len(document) < NUM_SAMPLE_ROWS:
        keys = [key for key in document if is_label_heading(key)]
        if not keys:
            keys = list(document)
        parsings += [_convert_json_table(document[key], key) for key in keys]
    return parsings


def _convert_json_table(value: object, key: str = "") -> list[Row]:
    """Returns the header and rows of a JSON value. `key` is its name in the enclosing object, if any."""
    pair_header = ["file", key] if is_label_heading(key) else PAIR_HEADER
    if isinstance(value, dict):
        rows = _convert_object(value, pair_header)
    elif isinstance(value, list):
        rows = _convert_list(value, pair_header)
    else:
        rows = []
    return [list(map(_format_cell, row)) for row in rows]


def _convert_object(table: dict[str, Any], pair_header: Row) -> list[list[Any]]:
    """Returns the rows of an object in one of the orientations of pandas' `to_json`, or of {file: label}."""
    if isinstance(table.get("data"), list) and ("columns" in table or "index" in table):
        return _convert_split_orientation(table)
    if any(is_label_heading(key) for key in table):
        return _convert_columns(table)
    if all(isinstance(record, dict) for record in table.values()):  # {row name: {column: cell}}
        return _convert_records([{"": row_name, **record} for row_name, record in table.items()])
    return [pair_header, *map(list, table.items())]


def _convert_list(items: list[Any], pair_header: Row) -> list[list[Any]]:
    """Returns the rows of a list of records, of [file, label] pairs, or of rows."""
    if all(isinstance(item, dict) for item in items):
        return _convert_records(items)
    if all(isinstance(item, list) and len(item) == 2 for item in items):
        return [pair_header, *items]
    return [item for item in items if isinstance(item, list)]


def _convert_split_orientation(table: dict[str, Any]) -> list[list[Any]]:
    """Returns the rows of {"columns": ..., "index": ..., "data": ...}, with the index as first column."""
    if "columns" in table:
        header = table["columns"]
        rows = table["data"]
    else:  # a Series, which has one cell per row
        header = [table.get("name") or "value"]
        rows = [[cell] for cell in table["data"]]
    row_names = [None]  # The header has no row name.
    if isinstance(table.get("index"), list):
        row_names += table["index"]
    named_rows = zip_longest(row_names, [header, *rows])
    return [[row_name, *row] for row_name, row in named_rows if isinstance(row, list)]


def _convert_columns(table: dict[str, Any]) -> list[list[Any]]:
    """Returns the rows of {column: [cells]} or {column: {row name: cell}}, with the row names first."""
    dict_columns = [column for column in table.values() if isinstance(column, dict)]
    row_names = list(dict_columns[0]) if dict_columns else []
    header = [""]
    columns = [row_names]
    for heading, column in table.items():
        if isinstance(column, dict):
            header.append(heading)
            columns.append([column.get(row_name) for row_name in row_names])
        elif isinstance(column, list):
            header.append(heading)
            columns.append(column)
    rows = [list(row) for row in zip_longest(*columns)]
    return [header, *rows]


def _convert_records(records: list[dict[str, Any]]) -> list[list[Any]]:
    """Returns the rows of [{column: cell}, ...]. The keys of the first records are the header."""
    keys = chain.from_iterable(records[:NUM_SAMPLE_ROWS])
    header = list(dict.fromkeys(keys))
    rows = [list(map(record.get, header)) for record in records]
    return [header, *rows]


def _format_cell(value: object) -> str:
    """Returns a JSON value as text. A list is joined by "|", and null and objects are empty."""
    if isinstance(value, list):
        return "|".join(map(_format_cell, value))
    if value is None or isinstance(value, dict):
        return ""
    return str(value)
