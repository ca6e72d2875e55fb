"""Finds the files in a folder that may be tables, and reads them as rows of text.

A *reading* is a file's rows under one delimiter, or one part of a JSON file.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any

from dance.base import tables
from dance.base.read_text import read_text
from dance.data.common.folder_tree import LEDGER
from dance.data.common.key_names import keep_letters

Cells = list[str]
Reading = tables.Table | list[tables.Row]

# The usual names of a column of labels, the most reliable first.
LABEL_HEADINGS = ("label", "labels", "class", "category", "target", "diagnosis", "dx", "breed", "species")
PAIR_HEADER = ["file", "value"]  # of JSON such as {"a.png": "cat"}, which names no columns
_UNREAD_SUFFIXES = (".parquet", ".feather", ".rds", ".rdata", ".csv.gz", ".tsv.gz", ".csv.zip")
TABLE_SUFFIXES = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".xlsx", ".xls", ".ods", *_UNREAD_SUFFIXES)
MAX_TABLES = 20  # More describe one image each.
_TABLE_FOLDERS = ("labels", "annotations", "metadata", "csv")
_NUM_SAMPLE_ROWS = 2000
_MAX_JSON_NBYTES = 100 * 10**6


def find_table_paths(root: str, images: Collection[str]) -> list[str]:
    """Searches the root, its folders such as `labels`, and those from there down to the images."""
    folders = {Path(root), *(Path(root, name) for name in _TABLE_FOLDERS)}
    for folder in map(Path, set(map(os.path.dirname, images))):
        folders.update(above for above in (folder, *folder.parents) if above.is_relative_to(root))
    paths = [
        x.path for folder in folders if folder.is_dir() for x in os.scandir(folder) if _may_be_table(x.name)
    ]
    # Many files of one type are one per image, or shards. The tables of other types remain.
    for suffixes in (".txt", ".json", _UNREAD_SUFFIXES):
        other_paths = [path for path in paths if not path.lower().endswith(suffixes)]
        if len(paths) - len(other_paths) > MAX_TABLES:
            paths = other_paths
    return sorted(paths) if len(paths) <= MAX_TABLES else []


def _may_be_table(name: str) -> bool:
    name = name.lower()
    is_other = name.startswith((".", "~$")) or name.endswith(LEDGER) or "submission" in name
    return name.endswith(TABLE_SUFFIXES) and not is_other


def list_readings(path: str) -> Sequence[Reading]:
    """Raises ValueError, which begins with the path, if the file cannot be read."""
    if path.lower().endswith(_UNREAD_SUFFIXES):
        raise ValueError(f"{path}: tables of this format are not read; save it as plain CSV")
    if not path.lower().endswith((".json", ".jsonl")):
        return tables.read_table(path).list_readings()
    text = read_text(path, _MAX_JSON_NBYTES)
    try:
        return [
            [tables.Row(line, list(map(_format_cell, row))) for line, row in enumerate(rows)]
            for rows in _tabulate_parts(_parse_json(text))
        ]
    except (ValueError, TypeError, RecursionError) as error:
        raise ValueError(f"{path}: cannot be read as JSON ({error}); save the labels as CSV") from None


def sample_rows(reading: Reading) -> list[tables.Row]:
    """Returns the first rows, which decide the columns. It forgives quotes, as a wrong delimiter needs."""
    try:
        return list(islice(reading, _NUM_SAMPLE_ROWS))
    except tables.TableError:
        assert isinstance(reading, tables.Table)
        return reading.peek()


def is_label_heading(name: str) -> bool:
    return keep_letters(name) in LABEL_HEADINGS


def _parse_json(text: str) -> object:
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return [json.loads(line) for line in text.split("\n") if line.strip()]


def _tabulate_parts(document: object) -> Iterator[Sequence[Sequence[object]]]:
    """Yields the whole document as a table, and then its members: those named like labels, or else all."""
    yield _tabulate(document, PAIR_HEADER)
    if isinstance(document, dict) and len(document) < _NUM_SAMPLE_ROWS:
        for key in list(filter(is_label_heading, document)) or document:
            yield _tabulate(document[key], ["file", key] if is_label_heading(key) else PAIR_HEADER)


def _tabulate(value: Any, pair_header: Cells) -> Sequence[Sequence[object]]:
    """Takes records, pairs, rows, and objects of columns, of records or of labels. Row names are first."""
    if isinstance(value, list) and all(isinstance(item, dict) for item in value):
        header = list(dict.fromkeys(chain.from_iterable(value[:_NUM_SAMPLE_ROWS])))
        return [header, *(list(map(record.get, header)) for record in value)]
    if isinstance(value, list):
        rows = [item for item in value if isinstance(item, list)]
        return [pair_header, *rows] if all(len(row) == 2 for row in rows) else rows
    if not isinstance(value, dict):
        return []
    if isinstance(value.get("data"), list) and value.keys() & {"columns", "index"}:  # pandas' "split"
        header = ["", *value.get("columns", [value.get("name") or "value"])]
        rows = [row if isinstance(row, list) else [row] for row in value["data"]]
        return [header, *([name, *row] for name, row in zip_longest(value.get("index", ()), rows))]
    if any(map(is_label_heading, value)):
        names = next((list(column) for column in value.values() if isinstance(column, dict)), [])
        columns = {key: list(map(x.get, names)) if isinstance(x, dict) else x for key, x in value.items()}
        columns = {"": names} | {key: column for key, column in columns.items() if isinstance(column, list)}
        return [list(columns), *zip_longest(*columns.values())]
    if all(isinstance(record, dict) for record in value.values()):
        return _tabulate([{"": name, **record} for name, record in value.items()], pair_header)
    return [pair_header, *value.items()]


def _format_cell(value: object) -> str:
    if isinstance(value, list):
        return "|".join(map(_format_cell, value))
    return "" if value is None or isinstance(value, dict) else str(value).replace("\0", "").strip()
