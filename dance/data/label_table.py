"""Labels of images in a table beside them, as Kaggle and medical archives have them (train.csv)."""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

from dance.base.read_text import LARGEST_TABLE, blocks_of_lines, read_text
from dance.data.arrays import letters
from dance.data.folder_layout import PictureFiles
from dance.data.images import classes_of, counted
from dance.errors import DanceError

_ENDINGS = (".csv", ".tsv", ".txt")
_DELIMITERS = ",;\t| "
# Tables lie in the folder that was named, in one between it and the images, or in one of these.
_FOLDERS = ("labels", "annotations", "metadata", "csv")
# Names of the column with labels, the surest first, also as in ClassId; then any name that ends with one.
_COLUMNS = ("label", "labels", "class", "category", "target", "diagnosis", "dx", "breed", "species")
# The only other column may be something else: numbers of lines (which have no name in spreadsheets, and
# "Unnamed: 0" in those of pandas), parts, captions; and what has another value for nearly every image.
_NO_LABELS = ("", "index", "unnamed", "split", "partition", "fold", "set", "subset", "caption", "text")
_FEW = 20
# Sub-folders with such names are pieces of one set, not classes.
_PIECE = re.compile(r"(.*[-_ ])?(part|images?|imgs?|batch|fold|chunk|split)[-_ ]*\d+", re.IGNORECASE)
# Number of lines that tell which column names the files, and which character divides columns.
_SAMPLE = 2000
# Of more tables each is about a single image.
_MOST = 20


def with_table(path: Path, pictures: PictureFiles) -> PictureFiles:
    """Returns the images with labels from a table in `path`, if their folders give none.

    Images without a label are then left out. Raises DanceError for a table that gives an image two labels, or
    has odd characters in them.
    """
    if not all(_PIECE.fullmatch(name) for name in pictures.class_names):
        return pictures
    found, left_out = _labels_of(path, [file for part in pictures.parts for file in part])
    labelled = [[file for file in part if file in found] for part in pictures.parts]
    missing = len(pictures.parts[0]) - len(labelled[0])
    if 2 * missing > len(pictures.parts[0]):
        return replace(pictures, left_out=(*pictures.left_out, *left_out))
    if missing:
        left_out.append(f"{counted(missing, 'image')} without a label")
    classes = classes_of([[found[file] for file in part] or None for part in labelled])
    return PictureFiles(
        parts=[some or part for some, part in zip(labelled, pictures.parts, strict=True)],
        labels=[None if numbers is None else numbers.tolist() for numbers in classes.parts],
        class_names=classes.names or tuple(map(str, range(classes.count))),
        left_out=(*(text for text in pictures.left_out if text[2:] not in _ENDINGS), *left_out),
    )


def _labels_of(path: Path, files: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Returns the label of each file that has one in the tables below `path`, and what was not read."""
    labels: dict[str, str] = {}
    left_out: list[str] = []
    tables: list[_Table] = []
    places = _places(path, files)
    index = _index(files) if places else {}
    for place in places:
        try:
            tables += _read(place, index)
        except (ValueError, csv.Error) as error:  # noqa: PERF203
            if not place.lower().endswith(".txt"):
                left_out.append(str(error).removeprefix(f"{os.path.dirname(place)}{os.sep}"))
    for table in sorted(tables, key=lambda table: -len(table.rows)):  # train.csv and test.csv
        if labels.keys() & table.rows.keys():
            continue
        own = _labels(table)
        name = os.path.basename(table.path)
        if own is None:
            left_out.append(f"{name} (no label column found; name one label)")
            continue
        labels |= own
        if table.strays:
            left_out.append(f"{counted(table.strays, 'line')} of {name} without an image")
    return labels, left_out


def _places(path: Path, files: Sequence[str]) -> list[str]:
    """Returns files that may be tables, not those with made-up labels for a competition's answer."""
    folders = {path, *(path / name for name in _FOLDERS)}
    for folder in {os.path.dirname(file) for file in files}:
        folders |= {above for above in (Path(folder), *Path(folder).parents) if path in above.parents}
    found = sorted(entry.path for folder in folders if folder.is_dir() for entry in os.scandir(folder))
    tables = [
        place
        for place in found
        if place.lower().endswith(_ENDINGS) and "submission" not in os.path.basename(place).lower()
    ]
    texts = {place for place in tables if place.lower().endswith(".txt")}
    if len(texts) > _MOST:  # one beside each image
        tables = [place for place in tables if place not in texts]
    return tables if len(tables) <= _MOST else []


def _index(files: Sequence[str]) -> dict[str, str]:
    """Returns each file by all names that tables may have for it; "" where several files share a name."""
    index: dict[str, str] = {}
    for file in files:
        for name in _forms(file):
            if index.setdefault(name, file) != file:
                index[name] = ""
    return index


def _find(index: dict[str, str], cell: str) -> str | None:
    return next((index[name] for name in _forms(cell) if index.get(name)), None)


def _forms(name: str) -> list[str]:
    """Returns a file's name with folder and extension, without, and as a number without zeros."""
    parts = name.strip().replace("\\", "/").lower().split("/")
    stem = os.path.splitext(parts[-1])[0]
    number = str(int(stem)) if stem.isdecimal() and len(stem) < 40 else ""
    return [form for form in ("/".join(parts[-2:]), parts[-1], stem, number) if form]


@dataclass(kw_only=True)
class _Table:
    """A table that names images in one of its columns; rows by image, strays: rows without one."""

    path: str
    column: int
    header: list[str] = field(default_factory=list)
    rows: dict[str, list[list[str]]] = field(default_factory=dict)
    strays: int = 0

    @property
    def first_rows(self) -> dict[str, list[str]]:
        return {file: rows[0] for file, rows in self.rows.items()}


def _read(path: str, index: dict[str, str]) -> list[_Table]:
    """Returns a table; none, if the file names no images. Raises ValueError for one that is no text."""
    lines = [f"{line}\n" for block in blocks_of_lines(path) for line in block]
    best, delimiter, column = 0, "", 0
    for each in _DELIMITERS:
        sample = list(islice(csv.reader(lines, delimiter=each, skipinitialspace=True), _SAMPLE))
        for place in range(max(map(len, sample), default=0)):
            found = {_find(index, row[place]) for row in sample if len(row) > max(place, 1)} - {None}
            if len(found) > best:
                best, delimiter, column = len(found), each, place
    if not best:
        return []
    table = _Table(path=path, column=column)
    above: list[list[str]] = []
    for row in csv.reader(lines, delimiter=delimiter, skipinitialspace=True):
        cell = row[column].strip() if len(row) > column else ""
        if file := _find(index, cell):
            table.rows.setdefault(file, []).append(row)
        elif table.rows or re.fullmatch(r".*\.(jpe?g|png|tiff?|bmp|gif|webp|dcm)", cell, re.IGNORECASE):
            table.strays += any(row)
        else:
            above.append(row)
    # Titles stand above the names of columns, and are fewer.
    table.header = max(
        above,
        key=lambda row: (not {*map(letters, row)}.isdisjoint(_COLUMNS), sum(map(bool, row))),
        default=[],
    )
    return [table]


def _labels(table: _Table) -> dict[str, str] | None:
    """Returns the label of each image that has one; None where no column is clearly theirs."""
    column = _label_column(table)
    if column is None:
        return _one_hot(table)
    found = {
        file: [row[column].strip() for row in rows if len(row) > column] for file, rows in table.rows.items()
    }
    if any(re.search("[\udc80-\udcff]", label) for labels in found.values() for label in labels):
        read_text(table.path, LARGEST_TABLE)  # raises an error with the line and the remedy
    for file, labels in found.items():
        if len(set(labels)) > 1:
            raise DanceError(
                f"{table.path}: {os.path.basename(file)} has two labels, "
                f"{' and '.join(map(repr, [*dict.fromkeys(labels)][:2]))}; keep one line for each image"
            )
    return {file: labels[0] for file, labels in found.items() if any(labels)}


def _label_column(table: _Table) -> int | None:
    rows = table.first_rows.values()
    width = max(map(len, rows))
    header = list(map(letters, table.header)) or [""] * width
    for fits in (str.__eq__, str.endswith):
        for word in _COLUMNS:
            for column, name in enumerate(header):
                if column != table.column and fits(name.removesuffix("id"), word):
                    return column
    known = {k for k, name in enumerate(header) if table.header and name in _NO_LABELS}
    others = set(range(width)) - known - {table.column}
    if len(others) != 1:
        return None
    column = others.pop()
    values = [row[column] for row in rows if len(row) > column]
    return None if len(values) >= _FEW and len(set(values)) > len(values) / 2 else column


def _one_hot(table: _Table) -> dict[str, str] | None:
    """Returns labels from a column for each class, with a 1 at the one that it is."""
    bits = {"0": False, "0.0": False, "1": True, "1.0": True}
    rows = {file: [bits.get(cell.strip()) for cell in row] for file, row in table.first_rows.items()}
    columns = [
        k
        for k in range(len(table.header))
        if k != table.column and all(len(row) > k and row[k] is not None for row in rows.values())
    ]
    labels = {file: [table.header[k].strip() for k in columns if row[k]] for file, row in rows.items()}
    if len(columns) < 2 or any(len(ones) != 1 for ones in labels.values()):
        return None
    return {file: ones[0] for file, ones in labels.items()}
