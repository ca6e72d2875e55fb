"""Checks the files that a site's table names, and indexes exactly those."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NoReturn

from dance.data.common.case_files import remove_extension
from dance.data.common.class_names import clean_class_name, find_twin_spellings
from dance.data.common.folder_tree import is_dicom
from dance.data.common.pages import Page, allow_large_images
from dance.data.scans.formats import ignore_flaws, is_volume
from dance.data.scans.slices import Scan, Slice
from dance.data.scans.survey import list_slices, survey_listed_scans
from dance.data.sites.folder_index import FolderIndex, IndexedImage, build_index
from dance.data.sites.layout import FOLDER_OPTIONS, Layout
from dance.data.sites.mask_survey import MaskSurvey
from dance.data.sites.notes import Notes
from dance.data.sites.picture_survey import PictureSurvey
from dance.data.sites.screening import separate_patients
from dance.data.sites.site_table import HELD_OUT, SKIP, TEST, Row, parse_table
from dance.data.sites.structures import Outline, find_format
from dance.errors import DanceError


class TableSurvey:
    """Has the interface of a `FolderSurvey`. Raises DanceError with the number of a row that is wrong."""

    def __init__(self, path: str, value_range: tuple[float, float] | None, layout: Layout) -> None:
        layout.check()
        for name in FOLDER_OPTIONS:
            if getattr(layout, name) is not None:
                raise ValueError(
                    f"--{name.replace('_', '-')}: {path} is a table, which says that; edit it instead"
                )
        self._path = os.path.abspath(os.path.expanduser(path))
        self.root = os.path.dirname(self._path)
        self._value_range = value_range
        self._notes = Notes(self._path)
        all_rows, other_headings = parse_table(self._path)
        if other_headings:
            self._notes.warnings.append(f"these columns are not read: {', '.join(other_headings)}")
        self._rows = [row for row in all_rows if row.split != SKIP]
        self._num_skipped = len(all_rows) - len(self._rows)
        self._first_rows = self._check_rows()
        self.pictures = PictureSurvey(value_range, self._notes)
        with allow_large_images(), ignore_flaws():
            self._scans = self._read_files(layout)
            self.masks = self._open_masks(layout, all_rows)

    @property
    def damaged(self) -> Sequence[str]:
        return ()

    def describe_unread_masks(self) -> list[str]:
        return ["name them in the column `masks`"]

    def make_index(
        self, has_labels: bool, known_classes: Collection[str] = (), *, screens: bool = True
    ) -> FolderIndex:
        """``known_classes`` matter only to the guesses about a folder."""
        splits: dict[IndexedImage, str] = {}
        rows_by_page: dict[Page | Slice, Row] = {}
        for row in self._rows:
            if has_labels and not row.class_name and row.split != TEST:
                self._refuse(row, "it has no class; fill the column `class`, or train without --labels")
            for page in self._list_pages(row):
                if page in rows_by_page:
                    self._refuse(row, f"row {rows_by_page[page].number} has the same image; remove one")
                rows_by_page[page] = row
                splits[IndexedImage(page, row.class_name if has_labels else "")] = row.split
        if all(split in (HELD_OUT, TEST) for split in splits.values()):
            raise DanceError(f"{self._path}: no row is for training; give some the split `train`")
        with allow_large_images(), ignore_flaws():
            masks = self.masks.read(self._first_rows.keys(), are_scans=bool(self._scans))
            for image, text in self.masks.failures.items():
                self._refuse(self._first_rows[image], text)
            make = build_index(self._scans, self.pictures, self._value_range, masks)
        held_out = frozenset(image for image, split in splits.items() if split == HELD_OUT)
        index = make(
            train=[image for image, split in splits.items() if split != TEST],
            test=[image for image, split in splits.items() if split == TEST],
            left_out=(f"{self._num_skipped:,} rows with the split `skip`",) * bool(self._num_skipped),
            warnings=tuple(dict.fromkeys([*self._notes.warnings, *self._list_doubts(has_labels)])),
            patients={path: row.patient for path, row in self._first_rows.items() if row.patient},
            held_out=held_out if self._rows[0].split else None,
            is_table=True,
        )
        if not screens:
            return index
        index = separate_patients(index)
        notes = Notes(self.root)
        notes.skip_all({image.page.path: reason for image, reason in index.set_aside.items()})
        return replace(index, left_out=(*index.left_out, *notes.list_left_out()))

    def _refuse(self, row: Row, text: str) -> NoReturn:
        raise DanceError(f"{self._path}, row {row.number}: {text}")

    def _check_rows(self) -> dict[str, Row]:
        """Returns the first row of each file."""
        if not self._rows:
            raise DanceError(f"{self._path}: it has no images; add a row with the path of each")
        has_splits = any(row.split for row in self._rows)
        first_rows: dict[str, Row] = {}
        for row in self._rows:
            if has_splits and not row.split:
                self._refuse(row, "it has no split, as other rows do; write train, held-out, test or skip")
            first = first_rows.setdefault(row.path, row)
            if first is row and not os.path.isfile(row.path):
                self._refuse(
                    row, f"{row.path} is no file; a path is absolute, or begins at the table's folder"
                )
            for name in ("channel", "modality", "patient", "masks"):
                if getattr(row, name) != getattr(first, name):
                    self._refuse(
                        row, f"row {first.number} has the same file, but differs in the column `{name}`"
                    )
        return first_rows

    def _read_files(self, layout: Layout) -> dict[str, Scan]:
        rows = list(self._first_rows.values())
        has_scans = self._is_scan(rows[0])
        for row in rows:
            if self._is_scan(row) != has_scans:
                self._refuse(
                    row, f"a site has pictures or scans, and row {rows[0].number} has the other kind"
                )
            if row.channel and not is_volume(row.path):
                self._refuse(row, "only NIfTI files have channels; choose pages or frames in `slices`")
        scans = {}
        if has_scans:
            modality = layout.modality and layout.modality.upper()
            options = {
                x.path: (layout.channel if x.channel is None else x.channel, x.modality or modality)
                for x in rows
            }
            scans = survey_listed_scans(options, self._notes)
        else:
            self.pictures.read(list(self._first_rows))
        for row in rows:
            if row.path not in (scans or self.pictures.pages):
                self._refuse(row, self._notes.explain(row.path) + "; or give it the split `skip`")
        return scans

    def _is_scan(self, row: Row) -> bool:
        try:
            return is_volume(row.path) or is_dicom(row.path)
        except OSError as error:
            self._refuse(row, f"{row.path} cannot be read ({error.strerror})")

    def _list_pages(self, row: Row) -> Sequence[Page | Slice]:
        known_numbers: Collection[int]
        if self._scans:
            scan = self._scans[row.path]
            known_numbers, pages = range(scan.num_frames), list_slices(scan, row.slices)
        else:
            known_numbers = [page.number for page in self.pictures.pages[row.path]]
            pages = [Page(row.path, number) for number in row.slices or known_numbers]  # type: ignore[misc]
        if unknown_numbers := [number for number in row.slices or () if number not in known_numbers]:
            self._refuse(
                row, f"it has no slice {unknown_numbers[0]}; they count from 0 to {max(known_numbers)}"
            )
        return pages

    def _open_masks(self, layout: Layout, all_rows: Sequence[Row]) -> MaskSurvey:
        words: dict[int, str] = {}
        for row in all_rows:
            for code, word in row.mask_values.items():
                if words.setdefault(code, word) != word:
                    self._refuse(row, f"an earlier row calls this value {words[code]!r}, and not {word!r}")
        masks = {}
        outlines = {}
        names_structures: dict[str, bool] = {}  # by file
        for row in self._first_rows.values():
            files = self._list_mask_files(row)
            for file in files:
                if file.path not in names_structures:
                    names_structures[file.path] = find_format(file.path) is not None
            if len(files) == 1 and not (files[0].name or names_structures[files[0].path]):
                masks[row.path] = files[0].path
            elif files:
                outlines[row.path] = tuple(
                    Outline(x.path) if names_structures[x.path] else _name(x) for x in files
                )
            if masks and outlines:
                self._refuse(
                    row, "some rows have masks with values, and others with names; write NAME=PATH in all"
                )
        return MaskSurvey(masks, layout, self._notes, outlines, words)

    def _list_mask_files(self, row: Row) -> list[Outline]:
        files = []
        for outline in row.masks:
            if os.path.isdir(outline.path):
                names = sorted(name for name in os.listdir(outline.path) if not name.startswith("."))
                names = [name for name in names if is_volume(name) or not is_volume(row.path)]
                files += [_name(Outline(os.path.join(outline.path, name))) for name in names]
            else:
                files.append(outline)
        for file in files:
            if not os.path.isfile(file.path):
                self._refuse(row, f"the mask {file.path} is no file")
        return files

    def _list_doubts(self, has_labels: bool) -> list[str]:
        texts = []
        if has_labels and (twins := find_twin_spellings(sorted({row.class_name for row in self._rows}))):
            texts.append(f"{twins[0]!r} and {twins[1]!r} are two classes; if they are one, spell it one way")
        if declaring := [self._first_rows[x.path] for x in self._scans.values() if x.declares_text]:
            texts.append(f"row {declaring[0].number} takes in a file that declares burned-in text")
        return texts


def _name(outline: Outline) -> Outline:
    return Outline(
        outline.path, outline.name or clean_class_name(remove_extension(os.path.basename(outline.path)))
    )
