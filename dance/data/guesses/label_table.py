"""Labels the images of a folder from tables beside them (train.csv), as in Kaggle and medical datasets.

This module finds the tables, and decides between them and the sub-folders, which may be classes too.
`folder_by_file` maps the path of each image to the name of that sub-folder, or to "" if it has none.
`left_out` collects notes for the user on everything that was skipped.
"""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from dance.data.common.folder_tree import LEDGER
from dance.data.common.images import format_count
from dance.data.common.label_text import clean_label
from dance.data.common.labels import index_classes, unify_case
from dance.data.guesses.folder_layout import ImageFiles
from dance.data.guesses.label_columns import has_label_heading, is_one_to_one, read_labels
from dance.data.guesses.split_lists import SplitRule
from dance.data.guesses.table_files import PAIR_HEADER, UNSUPPORTED_SUFFIXES, Row, read_parsings
from dance.data.guesses.tables import PathIndex, Table, UnclearTableError, match_table
from dance.errors import DanceError

_TABLE_SUFFIXES = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".xlsx", ".xls", ".ods", *UNSUPPORTED_SUFFIXES)
# Tables are searched in the given folder, in those between it and the images, and in these sub-folders.
_TABLE_FOLDERS = ("labels", "annotations", "metadata", "csv")
# With more tables than this, each is assumed to describe a single image.
_MAX_TABLES = 20
# Sub-folders with such names are shards of one dataset, not classes.
_SHARD_NAME = re.compile(r"(.*[-_ ])?(part|images?|imgs?|batch|fold|chunk|split)[-_ ]*\d+", re.IGNORECASE)
_STYLEGAN_PATH = re.compile(r".*/\d{5}/img\d{8}\.\w+")
_HELD_OUT_NAME = re.compile(r"(?<![a-z])(val|test)", re.IGNORECASE)
_CAMEL_CASE_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")
_NON_NUMERIC_CHARACTER = re.compile(r"[^\d\s.,]")


class _TableFile(NamedTuple):
    path: str
    table: Table

    @property
    def name(self) -> str:
        return os.path.basename(self.path)


def apply_label_tables(root: Path, files: ImageFiles, had_labels: bool | None) -> ImageFiles:
    """Returns the images with labels from the tables in `root`, unless their folders are classes.

    The tables must label at least half of the train split. Images without a label are then left out. Raises
    DanceError for a table that gives an image two labels, or has odd characters in them.

    A column that may list splits has the classes only if nothing else gives any, and if it is not certain to.
    A resumed run knows whether its images had labels, and gets the first rule that gives it the same.
    """
    if _STYLEGAN_PATH.fullmatch(files.splits[0][0]):  # StyleGAN's numbered sub-folders are shards.
        files = replace(files, labels=[None] * len(files.splits), class_names=())
    reader = _LabelReader(root, _map_files_to_folders(files))
    strict_files = _apply_rule(files, reader, SplitRule.SUSPECTED)
    wants_labels = had_labels is not False
    if _has_labels(strict_files) == wants_labels:
        return strict_files
    for rule in [SplitRule.CERTAIN] if had_labels is None else [SplitRule.CERTAIN, SplitRule.NONE]:
        with suppress(DanceError, ValueError):  # A faulty table then remains a list of splits.
            new_files = _apply_rule(files, reader, rule)
            if _has_labels(new_files) == wants_labels:
                return replace(
                    new_files, left_out=(*new_files.left_out, *_explain_choice(reader, had_labels))
                )
    return strict_files


def _has_labels(files: ImageFiles) -> bool:
    return files.labels[0] is not None


def _explain_choice(reader: _LabelReader, had_labels: bool | None) -> list[str]:
    """Returns the note on tables that are read against the suspicion that they list splits."""
    if had_labels is False:
        return ["the labels of a table (the resumed run has none)"]
    reason = "as in the resumed run" if had_labels else "if it lists splits, name its column split"
    return [f"{name} as a list of splits (it is taken for classes; {reason})" for name in reader.used_names]


def _apply_rule(files: ImageFiles, reader: _LabelReader, rule: SplitRule) -> ImageFiles:
    """Implements `apply_label_tables` for one rule."""
    train_files = files.splits[0]
    label_by_file = reader.read(rule)
    left_out = reader.left_out

    num_labelled = len([file for file in train_files if file in label_by_file])
    num_unlabelled = len(train_files) - num_labelled
    if num_unlabelled > num_labelled:
        if label_by_file:
            left_out.append(f"the labels of a table that has only {num_labelled:,} images")
        return replace(files, left_out=(*files.left_out, *left_out))
    if num_unlabelled:
        left_out.append(f"{format_count(num_unlabelled, 'image')} without a label")
    earlier_notes = [note for note in files.left_out if not _counts_few_tables(note)]
    return _label_splits(files.splits, label_by_file, (*earlier_notes, *left_out))


def _map_files_to_folders(files: ImageFiles) -> dict[str, str]:
    """Returns the name of each image's sub-folder, which so far is its class; "" if it has none."""
    folder_by_file = {}
    for split, labels in zip(files.splits, files.labels, strict=True):
        for index, file in enumerate(split):
            folder_by_file[file] = "" if labels is None else files.class_names[labels[index]]
    return folder_by_file


def _counts_few_tables(note: str) -> bool:
    """Returns whether a note on skipped files, such as "1 .csv", counts so few tables that they were read."""
    digits, _, file_type = note.partition(" ")
    return file_type in _TABLE_SUFFIXES and digits.isdecimal() and int(digits) <= _MAX_TABLES


def _label_splits(
    splits: Sequence[Sequence[str]], label_by_file: Mapping[str, str], left_out: tuple[str, ...]
) -> ImageFiles:
    """Returns the labelled images of each split with class indices. A split without any label stays whole."""
    files_by_split: list[Sequence[str]] = []
    labels_by_split: list[list[str] | None] = []
    for split in splits:
        labelled_files = [file for file in split if file in label_by_file]
        if labelled_files:
            files_by_split.append(labelled_files)
            labels_by_split.append([label_by_file[file] for file in labelled_files])
        else:
            files_by_split.append(split)
            labels_by_split.append(None)
    classes = index_classes(labels_by_split)
    return ImageFiles(
        splits=files_by_split,
        labels=[None if indices is None else indices.tolist() for indices in classes.labels_by_split],
        class_names=classes.names or tuple(map(str, range(classes.count))),
        left_out=left_out,
    )


class _LabelReader:
    """Reads and merges the labels of all tables of one dataset, and notes in `left_out` what it skips."""

    def __init__(self, root: Path, folder_by_file: Mapping[str, str]) -> None:
        self.left_out: list[str] = []
        self.used_names: list[str] = []  # of the tables that gave the labels
        self._rule = SplitRule.SUSPECTED
        self._folder_by_file = folder_by_file
        folder_names = set(folder_by_file.values()) - {""}
        self._has_class_folders = any(not _SHARD_NAME.fullmatch(name) for name in folder_names)
        self._table_files = self._open_tables(find_table_paths(root, folder_by_file))
        self._opening_notes = tuple(self.left_out)

    def read(self, rule: SplitRule) -> dict[str, str]:
        """Returns the label of each image that the tables have; nothing if they disagree."""
        self.left_out = list(self._opening_notes)
        self._rule = rule
        label_by_file: dict[str, str] = {}
        used_files: list[_TableFile] = []
        for table_file in sorted(self._table_files, key=_score_table, reverse=True):
            earlier_file = _find_overlap(table_file, used_files)
            if earlier_file is not None:
                if self._contradicts(table_file, earlier_file, label_by_file):
                    names = f"{earlier_file.name} and {table_file.name}"
                    self.left_out.append(f"{names} (their labels differ; keep only the right one)")
                    return {}
                continue
            new_labels = self._use_table(table_file)
            if new_labels is not None:
                label_by_file.update(new_labels)
                used_files.append(table_file)
        self.used_names = [table_file.name for table_file in used_files]
        return dict(zip(label_by_file, unify_case(label_by_file.values()), strict=True))

    def _open_tables(self, paths: Sequence[str]) -> list[_TableFile]:
        """Returns those of the files that are tables which name images."""
        if not paths:
            return []
        files = self._folder_by_file.keys()
        global_index = PathIndex(files)
        names_repeat = len({os.path.basename(file) for file in files}) < len(files)
        table_files = []
        for path in paths:
            index = global_index
            if names_repeat:  # With train/1.png and test/1.png, "1.png" in train.csv means the former.
                index = PathIndex(select_files_for_table(path, files), global_index)
            table = self._open_table(path, index)
            if table is not None:
                table_files.append(_TableFile(path, table))
        return table_files

    def _open_table(self, path: str, index: PathIndex) -> Table | None:
        """Returns the table in a file, or None. It leaves a note if the user probably meant it as labels."""
        name = os.path.basename(path)
        try:
            table = _match_images(path, index, self._folder_by_file)
        except UnclearTableError as error:
            self.left_out.append(f"{name} ({error})")
            return None
        except (ValueError, csv.Error) as error:
            if not name.lower().endswith(".txt"):
                self.left_out.append(str(error).removeprefix(f"{os.path.dirname(path)}{os.sep}"))
            return None
        if table is None and not self._has_class_folders and name.lower().endswith((".csv", ".tsv")):
            self.left_out.append(f"{name} (no row names one image; list their paths)")
        return table

    def _use_table(self, table_file: _TableFile) -> dict[str, str] | None:
        """Returns the labels of a table, or None if it is skipped, and leaves notes for the user.

        A faulty table is an error, unless the sub-folders can serve as classes instead.
        """
        name = table_file.name
        notes: list[str] = []
        try:
            label_by_file = self._read_labels(table_file, notes)
        except (DanceError, ValueError) as error:
            if not self._has_class_folders and not isinstance(error, UnclearTableError):
                raise
            reason = str(error).removeprefix(table_file.path).lstrip(":, ")
            self.left_out.append(f"{name} ({reason})")
            return None
        if label_by_file is None:
            return None
        self.left_out += notes
        if self._has_class_folders:
            self.left_out.append(f"sub-folders as classes ({name} has the labels)")
        num_unmatched_rows = table_file.table.num_unmatched_rows
        if num_unmatched_rows:
            self.left_out.append(f"{format_count(num_unmatched_rows, 'line')} of {name} without an image")
        return label_by_file

    def _read_labels(self, table_file: _TableFile, notes: list[str]) -> dict[str, str] | None:
        """Returns the labels of a table; None if they only repeat the classes of the sub-folders."""
        path, table = table_file
        if not self._has_class_folders:
            return read_labels(path, table, self._rule, notes, needs_heading=False)
        # To compete with the sub-folders, a column must be named as labels, or else a file without a header.
        is_named_as_labels = table.header in ([], PAIR_HEADER) and "label" in table_file.name.lower()
        label_by_file = read_labels(path, table, self._rule, notes, needs_heading=not is_named_as_labels)
        return label_by_file if _overrides_folders(table, label_by_file, self._folder_by_file) else None

    def _contradicts(
        self, table_file: _TableFile, earlier_file: _TableFile, label_by_file: Mapping[str, str]
    ) -> bool:
        """Returns whether a table that shares images with an earlier one is as credible, and disagrees."""
        if has_label_heading(earlier_file.table) and not has_label_heading(table_file.table):
            return False
        if _HELD_OUT_NAME.search(table_file.name) and not _HELD_OUT_NAME.search(earlier_file.name):
            return False  # It describes other images of the same names, which are not read.
        try:
            new_labels = self._read_labels(table_file, [])
        except (DanceError, ValueError):
            return False
        return new_labels is not None and not _labels_agree(label_by_file, new_labels)


def _score_table(table_file: _TableFile) -> tuple[int, bool]:
    """Returns a sort key: a better table names more images, and then has a column named like labels."""
    return len(table_file.table.rows_by_path), has_label_heading(table_file.table)


def _find_overlap(table_file: _TableFile, other_files: Sequence[_TableFile]) -> _TableFile | None:
    """Returns the first of the other tables that shares an image with this one."""
    for other_file in other_files:
        if not other_file.table.rows_by_path.keys().isdisjoint(table_file.table.rows_by_path):
            return other_file
    return None


def _labels_agree(old_labels: Mapping[str, str], new_labels: Mapping[str, str]) -> bool:
    """Returns whether two tables give common images equal labels, or equal classes under other names."""
    common_files = old_labels.keys() & new_labels.keys()
    pairs = {(old_labels[file].casefold(), new_labels[file].casefold()) for file in common_files}
    if set(old_labels.values()).isdisjoint(new_labels.values()):
        return is_one_to_one(pairs)
    return all(old_label == new_label for old_label, new_label in pairs)


def _overrides_folders(
    table: Table, label_by_file: Mapping[str, str], folder_by_file: Mapping[str, str]
) -> bool:
    """Returns whether a table overrides the sub-folders, because these are numbered or are another column.

    It returns False if both give the same classes, and raises UnclearTableError if they conflict.
    """
    pairs = {(folder_by_file[file], label) for file, label in label_by_file.items() if folder_by_file[file]}
    if is_one_to_one(pairs):
        return False
    if all(re.search(r"\d", folder) for folder, _ in pairs):
        return True
    for file in label_by_file:
        first_row = table.rows_by_path[file][0]
        if clean_label(folder_by_file[file]) not in map(clean_label, first_row):
            raise UnclearTableError(
                "its labels differ from the sub-folders; to use them, move all images into one"
            )
    return True


def find_table_paths(root: Path, image_files: Collection[str]) -> list[str]:
    """Returns the sorted paths of the files that may be tables of labels."""
    folders = {root, *(root / name for name in _TABLE_FOLDERS)}
    for image_folder in {os.path.dirname(file) for file in image_files}:
        folder = Path(image_folder)
        while root in folder.parents:
            folders.add(folder)
            folder = folder.parent
    paths = []
    for folder in folders:
        if folder.is_dir():
            paths += [entry.path for entry in os.scandir(folder) if _may_be_table(entry.name)]
    # Many files of one type are one per image, or shards. The tables of other types remain.
    for suffixes in (".txt", ".json", UNSUPPORTED_SUFFIXES):
        other_paths = [path for path in paths if not path.lower().endswith(suffixes)]
        if len(paths) - len(other_paths) > _MAX_TABLES:
            paths = other_paths
    return sorted(paths) if len(paths) <= _MAX_TABLES else []


def _may_be_table(name: str) -> bool:
    """Judges by the extension, but skips hidden and lock files, the privacy ledger and sample submissions."""
    name = name.lower()
    if name.startswith((".", "~$")) or name.endswith(LEDGER) or "submission" in name:
        return False
    return name.endswith(_TABLE_SUFFIXES)


def select_files_for_table(table_path: str, files: Collection[str]) -> list[str]:
    """Returns the files of the sub-folders that a table's path names, as train.csv and train/a.csv do."""
    root = os.path.dirname(os.path.commonprefix(list(files)))  # noqa: RUF071 - keeps a leading ./
    relative_path = _CAMEL_CASE_BOUNDARY.sub(" ", os.path.relpath(table_path, root)).lower()
    words = {*relative_path.split(os.sep), *re.split(r"[\W_]+", relative_path)}
    selection = []
    for file in files:
        top_folder, _, _ = file[len(root) + len(os.sep) :].partition(os.sep)
        if top_folder.lower() in words:
            selection.append(file)
    return selection


def _match_images(path: str, index: PathIndex, folder_by_file: Mapping[str, str]) -> Table | None:
    """Returns the rows of a table by image. They may name files, or folders, such as those of patients."""
    parsings = read_parsings(path)
    file_table = match_table(parsings, index)
    if file_table is not None and len(file_table.rows_by_path) > len(folder_by_file) / 2:
        return file_table
    folder_table = match_table(parsings, PathIndex(set(folder_by_file.values())))
    if folder_table is None:
        return file_table
    rows_by_folder = folder_table.rows_by_path
    rows_by_file = _match_within_folders(rows_by_folder, index, folder_by_file)
    if not rows_by_file:  # The rows of a folder then apply to all of its images.
        for file, folder in folder_by_file.items():
            if folder in rows_by_folder:
                rows_by_file[file] = rows_by_folder[folder]
    if file_table is not None and len(file_table.rows_by_path) >= len(rows_by_file):
        return file_table
    return replace(folder_table, rows_by_path=rows_by_file)


def _match_within_folders(
    rows_by_folder: Mapping[str, list[Row]], index: PathIndex, folder_by_file: Mapping[str, str]
) -> dict[str, list[Row]]:
    """Returns, by image, the rows that name a folder in one cell and an image in it in another."""
    rows_by_file: dict[str, list[Row]] = {}
    for folder, rows in rows_by_folder.items():
        for row in rows:
            for cell in filter(_NON_NUMERIC_CHARACTER.search, row):  # Bare numbers would match by chance.
                file = index.find(f"{folder}/{cell}")
                if file is not None and folder_by_file[file] == folder:
                    rows_by_file.setdefault(file, []).append(row)
    return rows_by_file
