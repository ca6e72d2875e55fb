"""Image labels from a table next to the images (train.csv), as in Kaggle and medical datasets."""

from __future__ import annotations

import csv
import os
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from dance.base.read_text import LARGEST_TABLE, read_text
from dance.data.arrays import letters
from dance.data.folder_layout import PictureFiles
from dance.data.folder_tree import LEDGER
from dance.data.images import classes_of, counted
from dance.data.tables import LABELS, ROW_NUMBERS, UNREAD, Index, Table, UnclearTableError, readings, table_in
from dance.errors import DanceError

_ENDINGS = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".xlsx", ".xls", ".ods", *UNREAD)
# Tables are searched in the given folder, in those between it and the images, and in these sub-folders.
_FOLDERS = ("labels", "annotations", "metadata", "csv")
# The only other column is not a label if it has such a name, or mostly unique values in _FEW or more rows.
_NO_LABELS = (*ROW_NUMBERS, "split", "partition", "fold", "set", "subset", "usage", "caption", "text")
_FEW = 20
# Sub-folders with such names are shards of one dataset, not classes.
_PIECE = re.compile(r"(.*[-_ ])?(part|images?|imgs?|batch|fold|chunk|split)[-_ ]*\d+", re.IGNORECASE)
_HELD_OUT = re.compile(r"(?<![a-z])(val|test)", re.IGNORECASE)
_STYLEGAN = re.compile(r".*/\d{5}/img\d{8}\.\w+")
# Missing values of R, pandas, databases and spreadsheets. "None" is left alone: it is a common diagnosis.
_MISSING = re.compile(r"|n/?a|n\.a\.|nan|null|<na>|\\n|[-?.\u2013\u2014]|#n/a|#nv|#[\w/]+[!?]", re.IGNORECASE)
_MOST = 20  # with more tables than this, each is assumed to describe a single image


def with_table(path: Path, pictures: PictureFiles) -> PictureFiles:
    """Returns the images with labels from a table in `path`, unless their folders are classes.

    Images without a label are then left out. Raises DanceError for a table that gives an image two labels, or
    has odd characters in them.
    """
    if _STYLEGAN.fullmatch(pictures.parts[0][0]):
        pictures = replace(pictures, labels=[None] * len(pictures.parts), class_names=())
    folders = {
        file: "" if labels is None else pictures.class_names[labels[k]]
        for part, labels in zip(pictures.parts, pictures.labels, strict=True)
        for k, file in enumerate(part)
    }
    found, left_out = _labels_of(path, folders)
    labelled = [[file for file in part if file in found] for part in pictures.parts]
    missing = len(pictures.parts[0]) - len(labelled[0])
    if 2 * missing > len(pictures.parts[0]):
        left_out += [f"the labels of a table that has only {len(labelled[0]):,} images"] if found else []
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


def _labels_of(path: Path, folders: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Returns the labels in the tables below `path`, and what was skipped. ``folders``: class by file."""
    places = _places(path, [*folders])
    index = Index(folders if places else ())
    repeat = bool(places) and len({*map(os.path.basename, folders)}) < len(folders)  # as in train/ and test/
    may_be_classes = not all(not name or _PIECE.fullmatch(name) for name in {*folders.values()})
    left_out: list[str] = []
    tables: list[tuple[str, Table]] = []
    for place in places:
        try:
            if table := _table(place, Index(_meant(place, folders), index) if repeat else index, folders):
                tables.append((place, table))
            elif not may_be_classes and place.lower().endswith((".csv", ".tsv")):
                left_out.append(f"{os.path.basename(place)} (no row names one image; list their paths)")
        except UnclearTableError as error:  # noqa: PERF203
            left_out.append(f"{os.path.basename(place)} ({error})")
        except (ValueError, csv.Error) as error:
            if not place.lower().endswith(".txt"):
                left_out.append(str(error).removeprefix(f"{os.path.dirname(place)}{os.sep}"))
    labels: dict[str, str] = {}
    used: list[tuple[str, Table]] = []
    for place, table in sorted(tables, key=lambda each: (-len(each[1].rows), not _names_labels(each[1]))):
        name = os.path.basename(place)
        before = next((each for each in used if not each[1].rows.keys().isdisjoint(table.rows)), None)
        if before and _names_labels(before[1]) and not _names_labels(table):
            continue
        if (
            before and _HELD_OUT.search(name) and not _HELD_OUT.search(before[0])
        ):  # of images that are not read
            continue
        try:
            own = _labels(place, table, strict=may_be_classes and not _has_only_labels(name, table))
            if may_be_classes and not _replaces_folders(table, own, folders):
                continue
        except (DanceError, ValueError) as error:
            if before:
                continue
            if not may_be_classes and not isinstance(error, UnclearTableError):
                raise
            left_out.append(f"{name} ({str(error).removeprefix(place).lstrip(':, ')})")
            continue
        if before:
            if _agree(labels, own):
                continue
            return {}, [*left_out, f"{before[0]} and {name} (their labels differ; keep only the right one)"]
        labels |= own
        used.append((name, table))
        if may_be_classes:
            left_out.append(f"sub-folders as classes ({name} has the labels)")
        if table.strays:
            left_out.append(f"{counted(table.strays, 'line')} of {name} without an image")
    # Merge hand-typed labels that differ only in case, except short ones such as the letters A and a.
    usual = {label.casefold(): label for label, _ in reversed(Counter(labels.values()).most_common())}
    return {file: usual[each.casefold()] if each[2:] else each for file, each in labels.items()}, left_out


def _meant(place: str, files: Collection[str]) -> list[str]:
    """Returns the files of the sub-folders that a table's path names, as train.csv and train/a.csv do."""
    root = os.path.dirname(os.path.commonprefix([*files]))  # noqa: RUF071 - keeps a leading ./
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", os.path.relpath(place, root)).lower()
    tops = {file: file[len(root) + 1 :].partition(os.sep)[0].lower() for file in files}
    named = {*words.split(os.sep), *re.split(r"[\W_]+", words)}
    return [file for file, top in tops.items() if top in named]


def _names_labels(table: Table) -> bool:
    return any(letters(name).removesuffix("id").endswith(LABELS) for name in table.header)


def _agree(one: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Returns whether two tables give common images equal labels, or equal classes under other names."""
    pairs = {(one[file].casefold(), other[file].casefold()) for file in one.keys() & other.keys()}
    if {*one.values()}.isdisjoint(other.values()):
        return len(pairs) == len(dict(pairs)) == len({label for _, label in pairs})
    return all(a == b for a, b in pairs)


def _places(path: Path, files: Sequence[str]) -> list[str]:
    """Returns files that may be tables, except the sample submissions of competitions."""
    folders = {path, *(path / name for name in _FOLDERS)}
    for folder in {os.path.dirname(file) for file in files}:
        folders |= {above for above in (Path(folder), *Path(folder).parents) if path in above.parents}
    tables = sorted(
        entry.path
        for folder in folders
        if folder.is_dir()
        for entry in os.scandir(folder)
        if (name := entry.name.lower()).endswith(_ENDINGS)
        and not (name.startswith((".", "~$")) or name.endswith(LEDGER) or "submission" in name)
    )
    for ending in (".txt", ".json", UNREAD):  # one beside each image, or shards
        others = [place for place in tables if not place.lower().endswith(ending)]
        tables = others if len(tables) - len(others) > _MOST else tables
    return tables if len(tables) <= _MOST else []


def _table(place: str, index: Index, folders: Mapping[str, str]) -> Table | None:
    """Returns the rows of a table by file. It may name files, or their folders, such as those of patients."""
    ways = readings(place)
    by_file = table_in(ways, index)
    if by_file is not None and 2 * len(by_file.rows) > len(folders):
        return by_file
    by_folder = table_in(ways, Index({*folders.values()}))
    if by_folder is None:
        return by_file
    rows = {file: by_folder.rows[folder] for file, folder in folders.items() if folder in by_folder.rows}
    single: dict[str, list[list[str]]] = {}  # where rows also name the file within the folder
    for folder, own in by_folder.rows.items():
        for row in own:
            for cell in filter(re.compile(r"[^\d\s.,]").search, row):
                if (file := index.find(f"{folder}/{cell}")) and folders[file] == folder:
                    single.setdefault(file, []).append(row)
    rows = single or rows
    return by_file if by_file and len(by_file.rows) >= len(rows) else replace(by_folder, rows=rows)


def _has_only_labels(name: str, table: Table) -> bool:
    """Returns whether a table has no column names, and its file name says that it holds labels."""
    return table.header in ([], ["file", "value"]) and "label" in name.lower()


def _replaces_folders(table: Table, labels: Mapping[str, str], folders: Mapping[str, str]) -> bool:
    """Returns whether a table overrides the folders, because these are numbered or are another column."""
    pairs = {(folders[file], label) for file, label in labels.items() if folders[file]}
    if len(pairs) == len(dict(pairs)) == len({label for _, label in pairs}):
        return False  # both give the same classes
    are_numbered = all(re.search(r"\d", folder) for folder, _ in pairs)
    if are_numbered or all(folders[file] in map(str.strip, table.rows[file][0]) for file in labels):
        return True
    raise UnclearTableError("its labels differ from the sub-folders; to use them, move all images into one")


def _labels(place: str, table: Table, *, strict: bool) -> dict[str, str]:
    """Returns the label of each image that has one. ``strict``: its column must be named as such."""
    column = _named_column(table)
    if column is None and not strict:
        column = _only_column(table)
    if column is None:
        return _one_hot(table)
    found = {}
    for file, rows in table.rows.items():
        cells = (re.sub(r"^(-?\d+)[.,]0+$", r"\1", row[column].strip()) for row in rows if len(row) > column)
        own = [*dict.fromkeys(cell for cell in cells if not _MISSING.fullmatch(cell))]
        if own[1:]:
            raise DanceError(
                f"{place}: {os.path.basename(file)} has two labels, {own[0]!r} and {own[1]!r}; keep one line "
                "for each image"
            )
        if own:
            found[file] = own[0]
    distinct = dict.fromkeys(found.values())
    for label in distinct:
        if re.search("[\udc80-\udcff]", label):
            read_text(place, LARGEST_TABLE)  # raises an error with the line and the remedy
        if re.fullmatch(r"-?\d*[.,]\d+", label):
            raise UnclearTableError(f"the label {label} is a measurement, not a class")
        parts = [part.strip() for part in re.split("[,;+]", label)]
        if re.search(r"\||^[\[(].*,.*[\])]$", label) or (
            parts[1:] and all(map(distinct.__contains__, parts))
        ):
            raise UnclearTableError(f"{label[:40]!r} is several labels; keep one for each image")
    return found


def _named_column(table: Table) -> int | None:
    header = [letters(name).removesuffix("id") for name in table.header]
    rows = [own[0] for own in table.rows.values()]
    for pattern in (*LABELS, *(f".*{word}" for word in LABELS)):
        columns = [k for k, name in enumerate(header) if k != table.column and re.fullmatch(pattern, name)]
        if not columns:
            continue
        if any(any(row[len(header) :]) for row in rows):
            raise UnclearTableError("rows have more cells than the header; quote cells with delimiters")
        # Several columns may be equivalent, as class and class_id do.
        cells = {tuple(row[k] for k in columns) for row in rows if len(row) > columns[-1]}
        if any(len({*values}) < len(cells) for values in zip(*cells, strict=True)):
            names = " and ".join(table.header[k].strip() for k in columns)
            raise UnclearTableError(f"{names} differ; name only the right one label")
        return columns[0]
    return None


def _only_column(table: Table) -> int | None:
    rows = [own[0] for own in table.rows.values()]
    known = {k for k, name in enumerate(table.header) if letters(name) in _NO_LABELS}
    others = {k for row in rows for k, cell in enumerate(row) if cell.strip()} - known - {table.column}
    if len(others) != 1:
        return None
    column = others.pop()
    values = [row[column] for row in rows if len(row) > column]
    return None if len(values) >= _FEW and len(set(values)) > len(values) / 2 else column


def _one_hot(table: Table) -> dict[str, str]:
    """Returns labels from one-hot columns, one for each class."""
    bits = dict.fromkeys(("0", "0.0", "0,0", "false"), False) | dict.fromkeys(
        ("1", "1.0", "1,0", "true"), True
    )
    rows = {file: [bits.get(cell.strip().lower()) for cell in own[0]] for file, own in table.rows.items()}
    columns = [
        k
        for k in range(len(table.header))
        if k != table.column and all(len(row) > k and row[k] is not None for row in rows.values())
    ]
    labels = {file: [table.header[k].strip() for k in columns if row[k]] for file, row in rows.items()}
    if len(columns) < 2 or any(len(ones) != 1 for ones in labels.values()):
        raise UnclearTableError("no label column found; name one label")
    return {file: ones[0] for file, ones in labels.items()}
