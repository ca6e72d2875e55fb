"""Tables that name images or folders: their rows, from delimited text or JSON, and the column of names."""

from __future__ import annotations

import csv
import json
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any
from unicodedata import normalize

from dance.base.read_text import blocks_of_lines
from dance.data.arrays import letters

Rows = list[list[str]]

# Names of the label column, the most reliable first, also as in ClassId; then any name that ends with one.
LABELS = ("label", "labels", "class", "category", "target", "diagnosis", "dx", "breed", "species")
# Names of row numbers: none in spreadsheets, "Unnamed: 0" in pandas, "X" in R.
ROW_NUMBERS = ("", "index", "unnamed", "x", "row", "nr", "no")
UNREAD = (".parquet", ".feather", ".rds", ".rdata", ".csv.gz", ".tsv.gz", ".csv.zip")
_NAMES = re.compile(r".*(file|filename|path|image|img|imageid|imgid)|name|id")
_IMAGE = re.compile(r".*\.(jpe?g|png|tiff?|bmp|gif|webp|dcm)", re.IGNORECASE)
_DELIMITERS = ",;\t| "
_SAMPLE = 2000  # rows that decide the delimiter and the column of names
_TITLES = 20  # rows that are searched for the header
_DEPTH = 4  # parts of a path that are compared
_LARGEST_JSON = 100 * 10**6


class UnclearTableError(ValueError):
    """A table that could be read in several ways; the message has the cause and the remedy."""


class Index:
    """Looks up a path by any name that a table may use for it; ambiguous names find nothing.

    first: an index that is asked before this one.
    """

    def __init__(self, paths: Iterable[str], first: Index | None = None) -> None:
        self._paths: dict[str, str] = {}
        self._first = first
        for path in paths:
            for name in _forms(path):
                if self._paths.setdefault(name, path) != path:
                    self._paths[name] = ""

    def find(self, cell: str) -> str | None:
        found = self._first.find(cell) if self._first else None
        return found or next(filter(None, map(self._paths.get, _forms(cell))), None)


@lru_cache(maxsize=1 << 14)  # the cells of wide tables repeat
def _forms(name: str) -> list[str]:
    """Returns the ends of a path with and without extension, longest first, then its number without zeros."""
    path = normalize("NFC", name.strip().replace("\\", "/").lower())
    parts = path.split("/")[-_DEPTH:]
    ends = ["/".join(parts[k:]) for k in range(len(parts))]
    forms = [form for end in ends for form in (end, re.sub(r"\.[a-z][a-z0-9]{1,4}$", "", end))]
    if number := re.fullmatch(r"0*(\d+)(?:[.,]0+)?", forms[-1]):
        forms.append(number[1])
    return [form for form in dict.fromkeys(forms) if form]


@dataclass(frozen=True, kw_only=True)
class Table:
    """``rows``, grouped by the path that ``column`` names; ``strays`` counts the rows that match no path."""

    column: int
    header: list[str]
    rows: dict[str, Rows]
    strays: int


def readings(path: str) -> list[Iterable[list[str]]]:
    """Returns the rows of a file under each possible parsing. Raises ValueError if it is unreadable."""
    if path.lower().endswith(UNREAD):
        raise ValueError(f"{path}: tables of this format are not read; save it as plain CSV")
    if not path.lower().endswith((".json", ".jsonl")):
        lines = [f"{line}\n" for block in blocks_of_lines(path) for line in block]
        return [_Delimited(lines, each) for each in _DELIMITERS]
    try:
        if os.path.getsize(path) > _LARGEST_JSON:
            raise ValueError(f"over {_LARGEST_JSON // 10**6} MB")
        body = Path(path).read_bytes()
        text = body.decode(json.detect_encoding(body))
        try:
            value = json.loads(text)
        except json.JSONDecodeError:  # perhaps an object in each line
            value = [json.loads(line) for line in text.split("\n") if line.strip()]
        inner = [*value.items()] if isinstance(value, dict) and len(value) < _SAMPLE else []
        inner = [pair for pair in inner if letters(pair[0]) in LABELS] or inner
        return [_json_rows(value), *(_json_rows(each, name) for name, each in inner)]
    except (OSError, ValueError, RecursionError) as error:
        raise ValueError(f"{path}: cannot be read as JSON ({error}); save the labels as CSV") from None


@dataclass(frozen=True)
class _Delimited:
    lines: Sequence[str]
    delimiter: str

    def __iter__(self) -> Any:
        return csv.reader(self.lines, delimiter=self.delimiter, skipinitialspace=True)


def _json_rows(value: Any, name: str = "") -> Rows:
    """Returns a header and rows for each orientation of pandas, for pairs, and for labels by file."""
    pair = ["file", name if letters(name) in LABELS else "value"]
    rows: list[Any] = []
    if isinstance(value, dict) and isinstance(value.get("data"), list) and {"columns", "index"} & {*value}:
        header, index = value.get("columns", [value.get("name") or "value"]), value.get("index")
        data = [each if "columns" in value else [each] for each in value["data"]]  # of a Series
        names = zip_longest([None, *index] if isinstance(index, list) else (), [header, *data])
        rows = [[name, *row] for name, row in names if isinstance(row, list)]
    elif isinstance(value, dict) and any(letters(key) in LABELS for key in value):  # by column
        columns = {key: each for key, each in value.items() if isinstance(each, (dict, list))}
        keys = next((each for each in columns.values() if isinstance(each, dict)), {})
        cells = [[*map(each.get, keys)] if isinstance(each, dict) else each for each in columns.values()]
        rows = [["", *columns], *map(list, zip_longest(keys, *cells))]
    elif isinstance(value, dict) and all(isinstance(each, dict) for each in value.values()):
        return _json_rows([{"": key, **each} for key, each in value.items()])
    elif isinstance(value, dict):
        rows = [pair, *map(list, value.items())]
    elif isinstance(value, list) and all(isinstance(each, dict) for each in value):
        header = [*dict.fromkeys(key for each in value[:_SAMPLE] for key in each)]
        rows = [header, *([*map(each.get, header)] for each in value)]
    elif isinstance(value, list):
        rows = [pair, *value] if all(isinstance(each, list) and len(each) == 2 for each in value) else value
    return [[*map(_cell, row)] for row in rows if isinstance(row, list)]


def _cell(value: Any) -> str:
    if isinstance(value, list):
        return "|".join(map(_cell, value))
    return "" if value is None or isinstance(value, dict) else str(value)


def table_in(ways: Sequence[Iterable[list[str]]], index: Index) -> Table | None:
    """Returns the table keyed by the column that names paths of ``index``; None without one.

    Names rank above bare numbers, which row numbers and measurements match by chance. Raises
    UnclearTableError if equally ranked columns name different paths.
    """
    found = []
    for rows in ways:
        sample = [*islice(rows, _SAMPLE)]
        for column in range(max(map(len, sample), default=0)):
            table = _by_column(sample, column, index)
            name = letters(table.header[column]) if column < len(table.header) else "?"
            if table.rows and name not in LABELS:
                found.append((rows, table, name))
    most = max((len(table.rows) for _, table, _ in found), default=0)
    ranked = [(_rank(table, name), rows, table) for rows, table, name in found if 2 * len(table.rows) >= most]
    if not ranked:
        return None
    rank, rows, best = max(ranked, key=lambda each: each[0])
    for other_rank, other_rows, other in ranked:
        if other_rows is rows and other_rank[:-1] == rank[:-1] and other.rows != best.rows:
            numbers = f"{best.column + 1} and {other.column + 1}"
            raise UnclearTableError(f"columns {numbers} name different images; call only the right one file")
    cells = (cell.strip() for own in best.rows.values() for cell in own[0])
    if not rank[0] and not rank[1] and (best.strays or any(map(_IMAGE.fullmatch, cells))):
        raise UnclearTableError("only its row numbers match the images; add a column file with their names")
    return _by_column(rows, best.column, index)


def _rank(table: Table, name: str) -> tuple[bool, bool, bool, bool, int]:
    cells = [rows[0][table.column].strip() for rows in table.rows.values()]
    has_names = not all(re.fullmatch(r"[\d.,]+", cell) for cell in cells)
    is_whole = not any(re.search("[,;\t|].*/", cell) for cell in cells)  # not several cells and a path
    return has_names, has_names or name not in ROW_NUMBERS, is_whole, bool(_NAMES.fullmatch(name)), len(cells)


def _by_column(rows: Iterable[list[str]], column: int, index: Index) -> Table:
    named: dict[str, Rows] = {}
    above: Rows = []
    strays = 0
    for row in rows:
        cell = row[column].strip() if len(row) > max(column, 1) else ""
        if path := index.find(cell):
            named.setdefault(path, []).append(row)
        elif named or cell.isdecimal() or _IMAGE.fullmatch(cell):
            strays += any(row)
        else:
            above.append(row)

    def likely(row: list[str]) -> tuple[bool, int]:  # titles above a header have fewer cells
        return not {*map(letters, row)}.isdisjoint(LABELS), sum(map(bool, row))

    header = max(above[:_TITLES] if named else [], key=likely, default=[])
    first = [own[0] for own in named.values()]
    # R's write.table has no name for its column of row names, which are numbers or the files.
    are_files = column == 0 and bool(header) and not _NAMES.fullmatch(letters(header[0]))
    if header and all(len(row) == len(header) + 1 and (are_files or row[0].isdecimal()) for row in first):
        header = ["", *header] if any(row[-1] for row in first) else header
    return Table(column=column, header=header, rows=named, strays=strays)
