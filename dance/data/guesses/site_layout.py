"""Gives each image of a site its split, its class and its patient."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from dance.data.common.case_files import TEST_FOLDERS, split_words
from dance.data.common.class_names import (
    clean_class_name,
    match_spellings,
    unify_spellings,
)
from dance.data.common.folder_tree import Folder, describe_left_out, select_files
from dance.data.guesses.folder_layout import (
    TEST_NAMES,
    TRAIN_NAMES,
    Arrangement,
    leave_out_masks,
    list_image_files,
    list_site_files,
)
from dance.data.guesses.label_columns import FRACTION, SEVERAL_LABELS, check_classes
from dance.data.guesses.label_table import apply_label_tables, counts_tables
from dance.data.guesses.named_columns import read_column
from dance.data.guesses.patients import check_classes_are_no_patients, match_patients
from dance.data.sites.layout import Layout
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.table_rows import TEST, TRAIN, Row, SiteTable
from dance.errors import DanceError

# Beside one of these, a folder is a group of the data, and no split.
_OPPOSITES = {"valid": ("invalid", "Invalid")}
_CONTROLS = ("control", "Control", "CONTROL")  # likewise for `test`, unless `train` lies there too


def guess_set_table(tree: Folder, had_labels: bool | None) -> SiteTable:
    """Returns the rows of a folder that is loaded whole. A resumed run knows whether it had labels."""
    files = apply_label_tables(tree.path, list_image_files(tree), had_labels)
    rows = [Row(path=path, split=TRAIN, class_name=name) for path, name in files.train.items()]
    rows += [Row(path=path, split=TEST, class_name=name) for path, name in files.test.items()]
    return SiteTable(rows, files.left_out, class_names=files.class_names)


def arrange_site(
    tree: Folder,
    layout: Layout,
    has_labels: bool,
    known_patients: Mapping[str, str],
    notes: Notes,
    known_classes: Collection[str],
) -> tuple[Arrangement, Mapping[str, str]]:
    """Also returns the patients. Raises DanceError for missing or ambiguous classes, or an idle option."""
    tree = select_files(tree, set(tree.iterate_images()))  # a copy, since folders are removed from it
    leave_out_masks(tree)
    paths = list(tree.iterate_images())
    patients = known_patients
    if layout.patient_pattern is not None:
        patients = match_patients(paths, layout.patient_pattern, notes)
    read = partial(read_column, tree.path, paths, patients)
    if layout.patient_column is not None:
        patients = unify_spellings(read(layout.patient_column, "--patient-column"))
        _check_all_have_patients(paths, patients, notes)
    if has_labels and layout.label_level is not None:
        files = _label_by_level(tree, layout.label_level, notes)
    elif has_labels and layout.label_column is not None:
        classes = read(layout.label_column, "--label-column")
        files = _label_by_column(_split_files(tree, False), classes, notes)
    elif has_labels:
        files = _label_by_default(tree, notes)
        if not set(map(clean_class_name, files.train.values())) <= set(known_classes):
            check_classes_are_no_patients(files.train, patients, files.left_out, notes)
        _check_table_is_used(files, notes)
    else:
        files = _split_files(tree, False)
    files = _split_by_names(files, notes)
    _warn_of_inner_tests(tree, files, notes)
    train = {path: clean_class_name(name) for path, name in files.train.items()}
    test = {path: clean_class_name(name) for path, name in files.test.items()}
    spellings = match_spellings(test.values(), set(train.values()))
    test = {path: spellings.get(name, name) for path, name in test.items()}
    return Arrangement(train, test, files.left_out), patients


def _split_files(tree: Folder, has_labels: bool) -> Arrangement:
    files = list_site_files(tree, has_labels=has_labels)
    if has_labels:
        files = apply_label_tables(tree.path, files, None)
    inner_tests = {
        path: name
        for path, name in files.train.items()
        if _is_for_tests(tree, path, name) and not _is_test_group(tree, path)
    }
    if len(inner_tests) == len(files.train):
        return files
    train = {path: name for path, name in files.train.items() if path not in inner_tests}
    return replace(files, train=train, test={**files.test, **inner_tests})


def _split_by_names(files: Arrangement, notes: Notes) -> Arrangement:
    """Without a test folder, testA_1.png is a test image if all others are named like train_1.png."""
    train = {}
    test = {}
    for path, name in files.train.items():
        words = set(split_words(notes.shorten(path)))
        if not words.isdisjoint((*TRAIN_NAMES, "trainval")):
            train[path] = name
        elif not words.isdisjoint(TEST_NAMES):
            test[path] = name
        else:
            return files
    keeps_classes = set(test.values()) <= set(train.values())
    return replace(files, train=train, test=test) if keeps_classes and not files.test else files


def _list_folders(tree: Folder, path: str) -> list[str]:
    return path.removeprefix(os.path.join(tree.path, "")).split(os.sep)[:-1]


def _is_for_tests(tree: Folder, path: str, class_name: str) -> bool:
    """Below a folder `train`, one such as `test` is a class, also in a run without labels."""
    folders = _list_folders(tree, path)
    names = {folder.lower() for folder in folders if folder != class_name}
    for depth, folder in enumerate(folders):
        opposites = _OPPOSITES.get(folder.lower(), ())
        if any(Path(tree.path, *folders[:depth], name).is_dir() for name in opposites):
            return False
    return names.isdisjoint(TRAIN_NAMES) and not names.isdisjoint(
        (*TEST_NAMES, *map(str.lower, TEST_FOLDERS))
    )


def _is_test_group(tree: Folder, path: str) -> bool:
    folders = _list_folders(tree, path)
    for depth, folder in enumerate(folders):
        if folder.lower() == "test":
            parent = Path(tree.path, *folders[:depth])
            if any((parent / name).is_dir() for name in _CONTROLS):
                return not any(name.lower() in TRAIN_NAMES for name in os.listdir(parent))
    return False


def _warn_of_inner_tests(tree: Folder, files: Arrangement, notes: Notes) -> None:
    """Without a folder `train`, one such as DRUG/test may also be a group of an experiment."""
    groups = [
        path
        for path in files.train
        if _is_inner_test(_list_folders(tree, path)) and _is_test_group(tree, path)
    ]
    if groups:
        notes.warnings.append(
            f"{notes.name_files(groups)}: trained on, since their folder `test` lies beside `control`; "
            f"if they are test images, set their split in {TABLE}"
        )
    inner_tests = [path for path in files.test if _is_inner_test(_list_folders(tree, path))]
    has_train = any(x.lower() in TRAIN_NAMES for path in files.train for x in _list_folders(tree, path))
    if inner_tests and not has_train:
        notes.warnings.append(
            f"{notes.name_files(inner_tests)}: in a test folder, and so not trained on; if that is a group "
            f"of your data, set their split in {TABLE}"
        )


def _is_inner_test(folders: Sequence[str]) -> bool:
    return any(name.lower() in TEST_NAMES for name in folders[1:])


def _label_by_default(tree: Folder, notes: Notes) -> Arrangement:
    files = _split_files(tree, True)
    if not any(files.train.values()):
        causes = "".join(f"; left out: {text}" for text in files.left_out if not counts_tables(text))
        raise DanceError(
            f"{tree.path}: the images have no classes{causes}; put each into a subfolder of its class, add a "
            "table with the columns `file` and `label` or name its --label-column, or train without --labels"
        )
    unlabelled = [path for path, name in files.test.items() if not name]
    if not unlabelled:
        return files
    folders = _list_folders(tree, unlabelled[0])
    first_path, first_class = next(iter(files.train.items()))
    is_beside_classes = _list_folders(tree, first_path)[: len(folders)] == [*folders[:-1], first_class]
    if is_beside_classes and len(set(files.train.values())) == 1:  # as `control` beside `test`
        return _label_by_level(tree, len(folders), notes)
    remedy = f"; if it is a class, pass --label-level {len(folders)}" if is_beside_classes else ""
    notes.warnings.append(f"the images in {folders[-1]} have no class, and are not used{remedy}")
    return files


def _check_table_is_used(files: Arrangement, notes: Notes) -> None:
    """Without its table, a folder's classes may be mere parts of an archive."""
    for text in files.left_out:
        if SEVERAL_LABELS in text:
            notes.warnings.append(
                f"the classes are subfolders such as {min(files.train.values())!r}, and not those of {text}; "
                f"if that is wrong, give each image one class in {TABLE}"
            )


def _label_by_level(tree: Folder, level: int, notes: Notes) -> Arrangement:
    train = {}
    test = {}
    for path in tree.iterate_images():
        folders = _list_folders(tree, path)
        if len(folders) < level:
            notes.skip(path, "outside of the classes' folders")
        elif _is_for_tests(tree, path, folders[level - 1]):
            test[path] = folders[level - 1]
        else:
            train[path] = folders[level - 1]
    if not train:
        example = notes.shorten(next(tree.iterate_images()))
        raise DanceError(
            f"{tree.path}: --label-level {level}: no training image lies so deep; one is {example}"
        )
    return Arrangement(train, test, describe_left_out(tree.count_left_out()))


def _label_by_column(files: Arrangement, classes: Mapping[str, str], notes: Notes) -> Arrangement:
    classes = unify_spellings(classes)
    try:  # a named column may well have grades such as 0.5
        check_classes({name for name in classes.values() if not FRACTION.fullmatch(name)})
    except ValueError as error:
        raise DanceError(f"{notes.root}: --label-column: {error}") from error
    for path in (*files.train, *files.test):
        if path not in classes:
            notes.skip(path, "without a class in the table")
    train, test = (
        {path: classes[path] for path in split if path in classes} for split in (files.train, files.test)
    )
    if not train:
        raise DanceError(
            f"{notes.root}: --label-column: the table has only images of the test folder; add the others"
        )
    return Arrangement(train, test, [text for text in files.left_out if not counts_tables(text)])


def _check_all_have_patients(paths: Collection[str], patients: Mapping[str, str], notes: Notes) -> None:
    unknown = [path for path in paths if path not in patients]
    if unknown:
        notes.warnings.append(
            f"{notes.name_files(unknown)}: the table has no patient; each counts as its own"
        )
