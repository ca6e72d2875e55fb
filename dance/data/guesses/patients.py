"""Finds patients in paths, and keeps their names from becoming classes, which other sites would learn."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dance.data.common.case_files import remove_extension
from dance.data.guesses.folder_layout import TEST_NAMES, TRAIN_NAMES
from dance.data.guesses.named_columns import read_column
from dance.data.scans.formats import is_volume
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.table_rows import ASIDE, TEST, Row, separate_patients
from dance.errors import DanceError

_MIN_PATIENTS = 3
_MAX_PATIENT_IMAGES = 500
_MAX_CLASSES = 10  # more subfolders than this count as patients, whatever their names
_NUMBERED_NAME = re.compile(r"\d.|.\d")  # a single digit usually names a class
_WORDS = "pat|patient|pt|pid|mrn|sub|subj|subject|case|participant|person|record|donor"
_RECORD_NAME = re.compile(
    rf"(.*[-_ ])?({_WORDS})[-_ #]*\d+\w*|(p|id)[-_ ]*(0\d|\d\d\d)\d*|tcga[-_]\w\w[-_]\w{{4}}.*", re.IGNORECASE
)
_LONG_NUMBER = re.compile(r"(?!(19|20)\d\d(0[1-9]|1[0-2])$)[1-9]\d{5,}")  # but no month, such as 202401
_SERIAL_NAME = re.compile(r"[a-z]{0,3}[-_ ]?\d{3,}|(p|id)[-_ ]?\d+", re.IGNORECASE)
_FINDING = re.compile(
    r"benign|malignant|(ab)?normal|healthy|tumou?r|cancer|pos(itive)?|neg(ative)?", re.IGNORECASE
)
_CLINICAL_FINDING = re.compile(r"benign|malignant|tumou?r|cancer|pos(itive)?|neg(ative)?", re.IGNORECASE)
_CONTRAST = re.compile(r"(.*\d.*)[-_ ][^\W\d_][^-_ ]*")  # a last word, as in P001_t1
_PATIENT_HEADING = re.compile(rf"({_WORDS}) ?(id|no|nr|number|name|code)?")


def match_patients(paths: Sequence[str], pattern: str, notes: Notes) -> dict[str, str]:
    """Returns the patient in each path below the folder. The file's name counts before its folders."""
    regex = re.compile(pattern)
    patients = {}
    for path in paths:
        match = regex.search(Path(path).name) or regex.search(notes.shorten(path))
        if match and match[min(1, regex.groups)]:
            patients[path] = match[min(1, regex.groups)]
    unknown = [path for path in paths if path not in patients]
    if not patients:
        raise DanceError(
            f"{notes.root}: --patient-pattern {pattern!r} finds nothing in {notes.name_files(unknown)}; "
            "it is a regular expression, such as 'P[0-9]+', or '^([^_]+)_' for all before an underscore"
        )
    if unknown:
        notes.warnings.append(
            f"{notes.name_files(unknown)}: the pattern finds no patient; each counts as its own"
        )
    return patients


def may_be_patients(folder_names: Collection[str], num_images: int) -> bool:
    """A few large folders are rather years or batches."""
    num_numbered = sum(bool(_NUMBERED_NAME.search(name)) for name in folder_names)
    are_small = num_images <= _MAX_PATIENT_IMAGES * len(folder_names)
    return len(folder_names) > _MAX_CLASSES or (num_numbered >= _MIN_PATIENTS and are_small)


def name_patients_by_folders(rows: Sequence[Row], *, screens: bool) -> list[Row]:
    """Takes subfolders or the names of files for patients. ``screens`` keeps them out of the test split."""
    cases = _find_cases([row for row in rows if row.split != ASIDE])
    if cases:
        rows = [replace(row, patient=cases.get(row.path, "")) for row in rows]
        return separate_patients(rows) if screens else list(rows)
    if screens and any(row.split == TEST for row in rows):
        patients = find_patient_folders([row for row in rows if row.split != ASIDE])
        rows = [replace(row, patient=patients.get(row.path, "")) for row in rows]
        if not _are_rather_classes(rows):
            rows = separate_patients(rows)
    train = find_patient_folders([row for row in rows if row.is_trained_on])
    test = find_patient_folders([row for row in rows if row.split == TEST])
    taken_names = set(train.values())
    patients = train | {
        path: f"{TEST}/{name}" if name in taken_names else name for path, name in test.items()
    }
    return [row if row.split == ASIDE else replace(row, patient=patients.get(row.path, "")) for row in rows]


def _find_cases(rows: Sequence[Row]) -> dict[str, str]:
    """Returns the patients if most files are named like t1/P001 or P001_t1; or nothing."""
    cases = {row.path: case for row in rows if (case := _name_case(row.path))}
    if 2 * len(cases) <= len(rows):
        return {}
    are_records = all(_RECORD_NAME.fullmatch(cases.get(row.path, "")) for row in rows if row.is_trained_on)
    rows = [row for row in rows if row.path in cases]
    trained = [row for row in rows if row.is_trained_on]
    for row in () if are_records else rows:  # splits and classes may number different patients alike
        class_name = row.class_name if cases[row.path].isdecimal() else ""
        cases[row.path] = os.path.join(row.split, class_name, cases[row.path])
    num_cases = len({cases[row.path] for row in trained})
    if not _MIN_PATIENTS <= num_cases < len(trained):
        return {}
    folders = find_patient_folders(trained)
    names = set(folders.values())
    span_folders = len({(cases[path], name) for path, name in folders.items()}) > num_cases
    are_few_words = len(names) <= _MAX_CLASSES and len({re.sub(r"\d+", "", name) for name in names}) > 1
    are_contrasts = span_folders and len(names) < num_cases and (are_records or are_few_words)
    return cases if not folders or (are_contrasts and not all(map(_is_record_name, names))) else {}


def _name_case(path: str) -> str:
    """A picture needs the name of a record, since classes may number their pictures alike."""
    stem = remove_extension(os.path.basename(path))
    starts = (stem[: match.start()] for match in re.finditer(r"[-_ ]|$", stem))
    case = match[1] if (match := _CONTRAST.fullmatch(stem)) else stem
    is_numbered_volume = is_volume(path) and re.search(r"\d", case)
    return next(filter(_RECORD_NAME.fullmatch, starts), case if is_numbered_volume else "")


def find_patient_folders(rows: Sequence[Row]) -> dict[str, str]:
    """Returns each file's folder at the first depth whose folders may be patients; or nothing."""
    if not rows:
        return {}
    root = os.path.commonpath([os.path.dirname(row.path) for row in rows])
    folders = {
        row.path: [
            name for name in os.path.relpath(row.path, root).split(os.sep)[:-1] if name != row.class_name
        ]
        for row in rows
    }
    has_volumes = any(map(is_volume, folders))
    num_images = len(rows) if has_volumes else sum(sum(map(len, row.slices)) or 1 for row in rows)
    for depth in range(max(map(len, folders.values()))):
        patients = {path: names[depth] for path, names in folders.items() if len(names) > depth}
        if may_be_patients(set(patients.values()), num_images):
            return patients
    return {}


def _are_rather_classes(rows: Sequence[Row]) -> bool:
    """Without labels, the folders of many classes count as patients, but then all are on both sides."""
    trained = {row.patient or row.path for row in rows if row.is_trained_on}
    tested = {row.patient or row.path for row in rows if row.split == TEST}
    return trained == tested and not all(map(_is_record_name, trained))


def _is_record_name(name: str) -> bool:
    return bool(_RECORD_NAME.fullmatch(name) or _SERIAL_NAME.fullmatch(name))


def check_classes_are_no_patients(
    classes: Mapping[str, str],
    patients: Mapping[str, str],
    left_out: Sequence[str],
    notes: Notes,
) -> None:
    """Raises DanceError if the classes of these files are evidently patients, and warns if they may be."""
    names = sorted(set(classes.values()))
    level = _find_level(classes, notes)
    inner_names = _list_inner_folders(classes, level, notes)
    are_alike = len(names) > _MAX_CLASSES or len({re.sub(r"\d+", "", name) for name in names}) == 1
    has_inner_classes = (
        2 <= len(inner_names) <= len(names) / 2 and are_alike and may_be_patients(names, len(classes))
    )
    # Classes may well share subfolders such as left and right, so the names must tell too.
    are_many = len(names) > _MAX_CLASSES
    if all(map(_SERIAL_NAME.fullmatch, names)):
        do_names_tell = are_many or any(map(_FINDING.fullmatch, inner_names))
    else:
        do_names_tell = are_many and any(map(_CLINICAL_FINDING.fullmatch, inner_names))
    # A few long numbers may be the codes of diagnoses.
    num_long = sum(bool(_LONG_NUMBER.fullmatch(name)) for name in names)
    num_records = sum(bool(_RECORD_NAME.fullmatch(name)) for name in names) + are_many * num_long
    if (
        (has_inner_classes and do_names_tell)
        or num_records >= max(_MIN_PATIENTS, len(names) / 20)
        or _have_one_patient_each(classes, patients)
        or _have_one_patient_each(classes, _find_listed_patients(list(classes), patients, notes))
    ):
        remedies = ["name the table's column of classes with --label-column"]
        if inner_names and level:
            remedies.append(f"pass --label-level {level + 1} for classes such as {min(inner_names)!r}")
        if level:
            remedies.append(f"pass --label-level {level} if these are classes")
        remedies.append(f"give the classes in {TABLE}")
        causes = "".join(f"; left out: {text}" for text in left_out if "(" in text)
        raise DanceError(
            f"{notes.root}: the classes would be {len(names):,} names such as {names[0]!r}, which look like "
            f"patients, and other sites would learn them{causes}; {', '.join(remedies)}, or drop --labels"
        )
    if level and (has_inner_classes or are_many or num_long >= _MIN_PATIENTS):
        notes.warnings.append(
            f"other sites learn the names of {len(names):,} classes, such as {names[0]!r}; if these are "
            f"patients, stop, and pass --label-column or --label-level {level + 1}"
        )


def _find_listed_patients(paths: Sequence[str], patients: Mapping[str, str], notes: Notes) -> dict[str, str]:
    with suppress(DanceError):  # Such a column may well be absent or faulty.
        return read_column(notes.root, paths, patients, _PATIENT_HEADING, "")
    return {}


def _find_level(classes: Mapping[str, str], notes: Notes) -> int | None:
    """Returns the level of the folders that gave the classes; None if a table gave them."""
    path, name = next(iter(classes.items()))
    folders = Path(notes.shorten(path)).parts[:-1]
    return folders.index(name) + 1 if name in folders else None


def _list_inner_folders(classes: Mapping[str, str], level: int | None, notes: Notes) -> set[str]:
    """Returns the folders within the classes, if all images lie in such, and none is numbered."""
    if level is None:
        return set()
    folders = [Path(notes.shorten(path)).parts[level:-1] for path in classes]
    names = {parts[0] for parts in folders if parts and parts[0].lower() not in (*TRAIN_NAMES, *TEST_NAMES)}
    return names if all(folders) and not any(map(_NUMBERED_NAME.search, names)) else set()


def _have_one_patient_each(classes: Mapping[str, str], patients: Mapping[str, str]) -> bool:
    pairs = {(name, patients.get(path)) for path, name in classes.items()}
    num_patients = len({patient for _, patient in pairs if patient})
    return _MIN_PATIENTS <= num_patients == len(pairs) == len(set(classes.values()))
