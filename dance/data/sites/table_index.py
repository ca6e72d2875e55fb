"""Checks the files that the rows of a site's table name, and indexes exactly those."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, islice

from dance.data.common.class_names import find_twin_spellings
from dance.data.common.folder_tree import is_dicom
from dance.data.common.images import format_count
from dance.data.common.pages import Page
from dance.data.scans.formats import is_volume
from dance.data.scans.slices import CT, CT_WINDOW, Slice
from dance.data.sites.folder_index import HOUNSFIELD, FolderIndex, IndexedImage
from dance.data.sites.mask_survey import Masks
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.site_files import SiteFiles
from dance.data.sites.structures import Outline, name_like_file
from dance.data.sites.table_rows import (
    ASIDE,
    HELD_OUT,
    SKIP,
    TEST,
    UNPLACED,
    UNUSED,
    Row,
    SiteTable,
    separate_patients,
)
from dance.errors import DanceError

_MAX_LISTED_FILES = 20


class _RowError(Exception):
    def __init__(self, row: Row, problem: str) -> None:
        super().__init__(f"row {row.number}: {problem}")


def index_table(table: SiteTable, files: SiteFiles, *, has_labels: bool, screens: bool) -> FolderIndex:
    """Raises DanceError with the number of a wrong row. Only with ``screens`` does it separate patients."""
    rows = [row for row in table.rows if row.split not in UNUSED]
    if not any(row.is_trained_on for row in rows):
        problem = "no row is for training; give some the split `train`"
        raise DanceError(f"{files.notes.root}: {problem if rows else 'it has no images; add their paths'}")
    try:
        _check_files(rows, files)
        rows = separate_patients(rows) if screens else rows
        images = _list_images(rows, files, has_labels)
        used_rows = [row for row in rows if row.split != ASIDE]
        pages = {(page.path, page.number) for (page, _), row in images.items() if row.split != ASIDE}
        skipped = {row.path for row in (*table.rows, *rows) if row.split in (SKIP, ASIDE)}
        masks, faults = _read_masks(used_rows, files, _join_mask_values(table.rows), pages, skipped)
    except _RowError as error:
        raise DanceError(f"{files.notes.root}, {error}") from None
    scans = [files.scans[row.path] for row in used_rows if row.path in files.scans]
    is_ct = any(scan.modality == CT for scan in scans)
    ct_window = (files.value_range or CT_WINDOW) if is_ct else None
    value_range = ct_window if scans else files.pictures.find_range()
    held_out = frozenset(image for image, row in images.items() if row.split == HELD_OUT)
    doubts = _list_doubts(used_rows, files, has_labels) if screens else []
    unplaced = {x: text for x, text in (_list_unplaced(table.rows) | faults).items() if x not in skipped}
    fault_texts = [f"{files.notes.shorten(x)}: {faults[x]}" for x in islice(faults, _MAX_LISTED_FILES)]
    return FolderIndex(
        train=[image for image, row in images.items() if row.split not in (TEST, ASIDE)],
        test=[image for image, row in images.items() if row.split == TEST],
        held_out=held_out if all(row.split for row in rows) else None,
        set_aside={image: row.note for image, row in images.items() if row.split == ASIDE},
        patients={row.path: row.patient for row in rows if row.patient},
        channels=3 if any(scan.has_colour for scan in scans) else files.pictures.channels,
        value_range=value_range,
        unit=HOUNSFIELD if is_ct else "",
        masks=masks.masks,
        mask_classes=masks.meanings.classes,
        mask_names=masks.meanings.names,
        ignored_codes=masks.meanings.ignored,
        outlines=masks.outlines,
        unoutlined=frozenset(x for x in pages if x[0] in masks.masks and x[1] not in masks.numbers[x[0]]),
        unplaced=unplaced,
        has_background=masks.has_background,
        refusal=_explain_refusal(unplaced, masks, files.notes),
        earlier_patients=table.earlier_patients,
        earlier_mask_classes=masks.earlier_classes,
        left_out=(*_count_rows_aside(rows, files.notes.root), *table.left_out, *fault_texts),
        warnings=tuple(dict.fromkeys([*files.notes.warnings, *table.warnings, *doubts])),
    )


def _check_files(rows: Sequence[Row], files: SiteFiles) -> None:
    """Decodes the images, unless that has been done."""
    first_rows: dict[str, Row] = {}
    has_scans = _is_scan(rows[0], files)
    for row in rows:
        first = first_rows.setdefault(row.path, row)
        for name in ("channel", "modality", "patient", "masks"):
            if getattr(row, name) != getattr(first, name):
                raise _RowError(
                    row, f"row {first.number} has the same file, but differs in the column `{name}`"
                )
        if _is_scan(row, files) != has_scans:
            raise _RowError(row, f"a site has pictures or scans, and row {rows[0].number} has the other kind")
        if row.channel and not is_volume(row.path):
            raise _RowError(row, "only NIfTI files have channels; choose pages or frames in `slices`")
    if not has_scans:
        files.pictures.read(first_rows)
    elif new_rows := [row for row in first_rows.values() if row.path not in files.scans]:
        channel, modality = files.layout.channel, files.layout.modality
        files.scan_survey.describe(
            {x.path: (channel if x.channel is None else x.channel, x.modality or modality) for x in new_rows}
        )
        files.scan_survey.finish()
    for path, row in first_rows.items():
        if not files.list_usual_numbers(path):
            raise _RowError(row, f"{files.notes.explanations[path]}; or give it the split `skip`")


def _is_scan(row: Row, files: SiteFiles) -> bool:
    if row.path in files.scans or row.path in files.pictures.pages:
        return row.path in files.scans
    if not os.path.isfile(row.path):
        raise _RowError(row, f"{row.path} is no file; a path is absolute, or begins at the table's folder")
    try:
        return is_volume(row.path) or is_dicom(row.path)
    except OSError as error:
        raise _RowError(row, f"{row.path} cannot be read ({error.strerror})") from None


def _list_images(rows: Sequence[Row], files: SiteFiles, has_labels: bool) -> dict[IndexedImage, Row]:
    rows_by_page: dict[Page | Slice, Row] = {}
    for row in rows:
        if has_labels and not row.class_name and row.split not in (TEST, ASIDE):
            raise _RowError(row, "it has no class; fill the column `class`, or train without --labels")
        for page in _iterate_pages(row, files):
            if page in rows_by_page:
                raise _RowError(row, f"row {rows_by_page[page].number} has the same image; remove one")
            rows_by_page[page] = row
    return {
        IndexedImage(page, row.class_name if has_labels else ""): row for page, row in rows_by_page.items()
    }


def _iterate_pages(row: Row, files: SiteFiles) -> Iterator[Page | Slice]:
    """Stops at the first number that the file lacks, so a wide range costs nothing."""
    scan = files.scans.get(row.path)
    usual_numbers = files.list_usual_numbers(row.path)
    known_numbers: Collection[int] = range(scan.num_frames) if scan else set(usual_numbers)
    for number in chain.from_iterable(row.slices or [usual_numbers]):
        if number not in known_numbers:
            raise _RowError(row, f"it has no slice {number}; they count from 0 to {max(known_numbers)}")
        yield scan.make_slice(number) if scan else Page(row.path, number)


def _join_mask_values(rows: Sequence[Row]) -> dict[int, str]:
    words: dict[int, str] = {}
    for row in rows:
        for code, word in row.mask_values.items():
            if words.setdefault(code, word) != word:
                raise _RowError(row, f"an earlier row calls this value {words[code]!r}, and not {word!r}")
    return words


def _read_masks(
    rows: Sequence[Row],
    files: SiteFiles,
    words: Mapping[int, str],
    pages: Collection[tuple[str, int]],
    skipped: Collection[str],
) -> tuple[Masks, dict[str, str]]:
    """Also returns why a SEG, RTSTRUCT or COCO file is not wholly placed. Another mask must fit its row."""
    rows_by_path = {row.path: row for row in rows}
    named_masks = {
        path: outlines for path, row in rows_by_path.items() if (outlines := _list_mask_files(row))
    }
    masks, faults = files.masks.place(named_masks, skipped)
    for path, outlines in masks.items():
        for file in () if path in skipped else outlines:
            if numbers := [x.number for x in file.parts if x.rows and (path, x.number) not in pages]:
                image = f"the slice {numbers[0]} of {files.notes.shorten(path)}"
                faults.setdefault(file.path, f"it outlines {image}, which the column `slices` leaves out")
    failures = files.masks.check(masks)
    for path, failure in failures.items():
        if not all(file.parts for file in masks[path]):
            raise _RowError(rows_by_path[path], f"{masks[path][0].path}: not a mask of its image ({failure})")
        faults = {file.path: f"{failure}, for {files.notes.shorten(path)}" for file in masks[path]} | faults
    masks = {path: outlines for path, outlines in masks.items() if path not in failures}
    files.masks.check(masks)  # the structures may be fewer now
    return files.masks.read(masks, words), faults


def _list_unplaced(rows: Sequence[Row]) -> dict[str, str]:
    """A row with this split holds until another row names its file, or that file's folder."""
    masks = {file.path for row in rows for file in row.masks}
    notes = {row.path: row.note for row in rows if row.split == UNPLACED}
    return {path: note for path, note in notes.items() if masks.isdisjoint((path, os.path.dirname(path)))}


def _explain_refusal(unplaced: Mapping[str, str], masks: Masks, notes: Notes) -> str:
    if not masks.has_background and not unplaced:
        return (
            f"{notes.root}: no image has all structures outlined, so none shows the background; choose fewer "
            "with --structures, join them with --binary-masks, or if those without outlines are absent, "
            f"write 0=background into the `mask values` of {TABLE}"
        )
    if not unplaced:
        return ""
    path, reason = next(iter(unplaced.items()))
    remedy = "To exclude them, give the file a row of its own with the split `skip`."
    if os.path.isdir(notes.root):
        remedy = (
            f"Train on {TABLE}. To exclude them, change the file's split there from `unplaced` to `skip`."
        )
    return (
        f"{notes.root}: annotations in {format_count(len(unplaced), 'file')} lie on no image, such as in "
        f"{notes.shorten(path)} ({reason}). {remedy} To place them, name the file in the column `masks` of "
        "exactly its images"
    )


def _list_mask_files(row: Row) -> tuple[Outline, ...]:
    """A folder has a file for each organ."""
    files = []
    for outline in row.masks:
        if os.path.isdir(outline.path):
            names = sorted(name for name in os.listdir(outline.path) if not name.startswith("."))
            names = [name for name in names if is_volume(name) or not is_volume(row.path)]
            files += [name_like_file(os.path.join(outline.path, name)) for name in names]
        else:
            files.append(outline)
    for file in files:
        if not os.path.isfile(file.path):
            raise _RowError(row, f"the mask {file.path} is no file")
    return tuple(files)


def _count_rows_aside(rows: Sequence[Row], origin: str) -> list[str]:
    notes = Notes(origin if os.path.isdir(origin) else os.path.dirname(origin))
    for path, reason in {row.path: row.note for row in rows if row.split == ASIDE}.items():
        notes.skip(path, reason)
    return notes.list_left_out()


def _list_doubts(rows: Sequence[Row], files: SiteFiles, has_labels: bool) -> list[str]:
    texts = []
    if has_labels and (twins := find_twin_spellings(sorted({row.class_name for row in rows}))):
        texts.append(f"{twins[0]!r} and {twins[1]!r} are two classes; if they are one, spell it one way")
    if declaring := [row for row in rows if row.path in files.scans and files.scans[row.path].declares_text]:
        texts.append(f"row {declaring[0].number} takes in a file that declares burned-in text")
    return texts
