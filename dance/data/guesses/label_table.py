"""Labels the images of a folder from tables beside them, or decides that its subfolders are the classes."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from dance.base.tables import TableError
from dance.data.common.images import format_count
from dance.data.common.label_text import clean_label
from dance.data.common.labels import sort_labels, unify_case
from dance.data.guesses.folder_layout import Arrangement
from dance.data.guesses.label_columns import Doubt, is_one_to_one, list_label_columns, read_labels
from dance.data.guesses.table_files import (
    MAX_TABLES,
    PAIR_HEADER,
    TABLE_SUFFIXES,
    find_table_paths,
    list_readings,
)
from dance.data.guesses.tables import (
    Table,
    UnclearTableError,
    find_path,
    index_aliases,
    match_table,
    select_files_for_table,
)
from dance.errors import DanceError

# Subfolders with such names are shards of one dataset, not classes.
_SHARD_NAME = re.compile(r"(.*[-_ ])?(part|images?|imgs?|batch|fold|chunk|split)[-_ ]*\d+", re.IGNORECASE)
_STYLEGAN_PATH = re.compile(r".*/\d{5}/img\d{8}\.\w+")
_HELD_OUT_NAME = re.compile(r"(?<![a-z])(val|test)", re.IGNORECASE)


def apply_label_tables(root: str, files: Arrangement, had_labels: bool | None) -> Arrangement:
    """Returns the images with the labels of the tables, if these have half of the training images or more.

    Raises DanceError for a faulty table, unless the subfolders can serve as classes. A column that may list
    splits has the classes only if nothing else gives any. A resumed run knows whether its images had labels,
    and gets the first tolerance that gives it the same.
    """
    if _STYLEGAN_PATH.fullmatch(next(iter(files.train))):  # Its numbered subfolders are shards.
        files = Arrangement(dict.fromkeys(files.train, ""), dict.fromkeys(files.test, ""), files.left_out)
    tables = _LabelTables(root, files)
    wants_labels = had_labels is not False
    strict_files = tables.apply(Doubt.NONE)
    if any(strict_files.train.values()) == wants_labels:
        return strict_files
    for tolerance in [Doubt.WEAK] if had_labels is None else [Doubt.WEAK, Doubt.STRONG]:
        with suppress(DanceError):  # A faulty table then remains a list of splits.
            new_files = tables.apply(tolerance)
            if any(new_files.train.values()) == wants_labels:
                reason = (
                    "as in the resumed run" if had_labels else "if it lists splits, name its column split"
                )
                note = f"{tables.used_names} as a list of splits (it is taken for classes; {reason})"
                note = note if wants_labels else "the labels of a table (the resumed run has none)"
                return replace(new_files, left_out=(*new_files.left_out, note))
    return strict_files


class _LabelTables:
    """The tables of one folder that name its images."""

    def __init__(self, root: str, files: Arrangement) -> None:
        self.used_names = ""  # of the tables that last gave the labels
        self._files = files
        self._folders = {**files.train, **files.test}  # by image, the subfolder that so far is its class
        self._has_class_folders = any(x and not _SHARD_NAME.fullmatch(x) for x in set(self._folders.values()))
        self._notes: list[str] = []  # on the files that were probably meant as labels
        paths = find_table_paths(root, self._folders)
        self._aliases = index_aliases(self._folders if paths else ())
        tables = [(path, table) for path in paths if (table := self._open(path))]
        tables.sort(key=lambda pair: (len(pair[1].rows), bool(list_label_columns(pair[1]))), reverse=True)
        self._tables = dict(tables)

    def apply(self, tolerance: Doubt) -> Arrangement:
        """Images without a label are left out, but a test split without any stays whole."""
        files = self._files
        notes = list(self._notes)
        labels = self._join_labels(tolerance, notes)
        train, test = ({x: labels[x] for x in split if x in labels} for split in (files.train, files.test))
        if 2 * len(train) < len(files.train):
            notes += [f"the labels of a table that has only {len(train):,} images"] * bool(labels)
            return replace(files, left_out=(*files.left_out, *notes))
        if num_unlabelled := len(files.train) - len(train):
            notes.append(f"{format_count(num_unlabelled, 'image')} without a label")
        left_out = [text for text in files.left_out if not counts_tables(text)]
        class_names = sort_labels(set(labels.values()))
        return Arrangement(train, test or dict.fromkeys(files.test, ""), (*left_out, *notes), class_names)

    def _open(self, path: str) -> Table | None:
        name = os.path.basename(path)
        try:
            table = self._match(path)
        except UnclearTableError as error:
            self._notes.append(f"{name} ({error})")
            return None
        except ValueError as error:
            is_text = name.lower().endswith(".txt")  # which may well be prose
            if isinstance(error, TableError) and not (is_text or self._has_class_folders):
                raise DanceError(str(error)) from None
            if not is_text or isinstance(error, TableError):
                self._notes.append(name + str(error).removeprefix(path))
            return None
        if table is None and not self._has_class_folders and name.lower().endswith((".csv", ".tsv")):
            self._notes.append(f"{name} (no row names one image; list their paths)")
        return table

    def _match(self, path: str) -> Table | None:
        """A row names a file, or a folder such as a patient's, or both in two cells."""
        readings = list_readings(path)
        aliases = self._aliases | index_aliases(select_files_for_table(path, self._folders))
        by_file = match_table(readings, aliases)
        if by_file is not None and len(by_file.rows) > len(self._folders) / 2:
            return by_file
        files_by_folder = defaultdict(list)
        for file, folder in self._folders.items():
            files_by_folder[folder].append(file)
        by_folder = match_table(readings, index_aliases(files_by_folder))
        if by_folder is None:
            return by_file
        rows_by_file = defaultdict(list)
        for folder, rows in by_folder.rows.items():
            for row in rows:
                names = [cell for cell in row if re.search(r"[^\d\s.,]", cell)]  # Numbers match by chance.
                for file in filter(None, (find_path(f"{folder}/{name}", aliases) for name in names)):
                    if self._folders[file] == folder:
                        rows_by_file[file].append(row)
        table = replace(by_folder, rows=rows_by_file) if rows_by_file else by_folder.spread(files_by_folder)
        return by_file if by_file is not None and len(by_file.rows) >= len(table.rows) else table

    def _join_labels(self, tolerance: Doubt, notes: list[str]) -> dict[str, str]:
        """Returns the labels of the largest tables that share no image; nothing if another disagrees."""
        labels: dict[str, str] = {}
        used_paths: list[str] = []
        for path, table in self._tables.items():
            name = os.path.basename(path)
            earlier = next(
                (x for x in used_paths if not table.rows.keys().isdisjoint(self._tables[x].rows)), None
            )
            if earlier is not None:
                if self._contradicts(path, earlier, labels, tolerance):
                    names = f"{os.path.basename(earlier)} and {name}"
                    notes.append(f"{names} (their labels differ; keep only the right one)")
                    return {}
                continue
            try:
                new_labels = self._read_labels(path, tolerance, notes)
            except ValueError as error:
                if not (self._has_class_folders or isinstance(error, UnclearTableError)):
                    raise DanceError(f"{path}: {error}") from None
                notes.append(f"{name} ({error})")
                continue
            if new_labels is None:
                continue
            if self._has_class_folders:
                notes.append(f"sub-folders as classes ({name} has the labels)")
            if table.num_unmatched_rows:
                notes.append(f"{format_count(table.num_unmatched_rows, 'line')} of {name} without an image")
            labels |= new_labels
            used_paths.append(path)
        self.used_names = ", ".join(map(os.path.basename, used_paths))
        return dict(zip(labels, unify_case(labels.values()), strict=True))

    def _read_labels(self, path: str, tolerance: Doubt, notes: list[str]) -> dict[str, str] | None:
        """Returns None if they repeat the subfolders. They override numbered ones, and listed ones."""
        name, table = os.path.basename(path), self._tables[path]
        is_named_as_labels = table.header in ([], PAIR_HEADER) and "label" in name.lower()
        needs_heading = self._has_class_folders and not is_named_as_labels
        labels = read_labels(name, table, tolerance, notes, needs_heading=needs_heading)
        if not self._has_class_folders:
            return labels
        pairs = {(self._folders[file], label) for file, label in labels.items() if self._folders[file]}
        if is_one_to_one(pairs):
            return None
        are_listed = (clean_label(self._folders[x]) in map(clean_label, table.rows[x][0]) for x in labels)
        if all(re.search(r"\d", folder) for folder, _ in pairs) or all(are_listed):
            return labels
        raise UnclearTableError(
            "its labels differ from the sub-folders; to use them, move all images into one"
        )

    def _contradicts(self, path: str, earlier: str, labels: Mapping[str, str], tolerance: Doubt) -> bool:
        """Returns whether a table is as credible as an earlier one, and gives their images other classes."""
        if list_label_columns(self._tables[earlier]) and not list_label_columns(self._tables[path]):
            return False
        if _HELD_OUT_NAME.search(os.path.basename(path)) and not _HELD_OUT_NAME.search(
            os.path.basename(earlier)
        ):
            return False  # It describes other images of the same names, which are not read.
        try:
            new_labels = self._read_labels(path, tolerance, []) or {}
        except ValueError:
            return False
        pairs = {(labels[x].casefold(), new_labels[x].casefold()) for x in labels.keys() & new_labels.keys()}
        if set(labels.values()).isdisjoint(new_labels.values()):  # They may be the same under other names.
            return not is_one_to_one(pairs)
        return any(old_label != new_label for old_label, new_label in pairs)


def counts_tables(note: str) -> bool:
    """Returns whether a note on skipped files, such as "1 .csv", counts so few tables that they were read."""
    digits, _, file_type = note.partition(" ")
    return file_type in TABLE_SUFFIXES and digits.isdecimal() and int(digits) <= MAX_TABLES
