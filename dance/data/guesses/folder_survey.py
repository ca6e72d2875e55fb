"""Tells what a folder's files are, by their names and pixels, and writes that as the rows of a table."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from dance.data.common.case_files import find_channels
from dance.data.common.folder_tree import Folder, describe_left_out, iterate_scans, scan_folder, select_files
from dance.data.guesses.folder_layout import leave_out_masks
from dance.data.guesses.mask_files import MaskFinder
from dance.data.guesses.outline_files import (
    describe_unread_formats,
    explain_unread,
    list_other_files,
    name_organs,
    names_structures,
    pair_structures,
    read_declared_names,
)
from dance.data.guesses.patients import find_patient_folders, name_patients_by_folders
from dance.data.guesses.scan_files import UNNAMED_MASK, choose_scans, find_patients
from dance.data.guesses.side_files import count_stacked_pages, find_icons, find_overlays, find_previews
from dance.data.guesses.site_layout import arrange_site
from dance.data.scans.formats import is_volume
from dance.data.scans.slices import CT
from dance.data.sites.layout import NO_MASKS, match_files
from dance.data.sites.mask_classes import IGNORE
from dance.data.sites.mask_survey import MaskFiles
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.site_files import SiteFiles
from dance.data.sites.structures import ALL, Outline
from dance.data.sites.table_rows import (
    ASIDE,
    SKIP,
    TEST,
    UNPLACED,
    Row,
    SiteTable,
    find_runs,
    separate_patients,
)
from dance.errors import DanceError

_MANY_PICTURES = 10  # fewer among scans are screenshots
_TAKE_IN = f"to take one in, change its split in {TABLE}"
_BURNED_IN = f"with burned-in text by its tag BurnedInAnnotation, which a generator can learn; {_TAKE_IN}"
_PHASE_MAP = f"with a phase map; {_TAKE_IN}"
_OTHER_KIND = "with outlines, beside masks that are pictures or volumes; a site takes one of these kinds"
_UNCHOSEN = "with a mask that --mask-files does not name"
_UNEXPLAINED = "it is taken for a mask, or lies outside of the classes"


class FolderSurvey:
    """Tells a folder's images from its masks and other files. It makes tables with and without labels."""

    def __init__(self, files: SiteFiles, *, wants_masks: bool) -> None:
        root = files.notes.root
        if not os.path.isdir(root):
            problem = "is a file" if os.path.exists(root) else "does not exist"
            raise DanceError(f"{root} {problem}; give a folder of images, or a table that ends in .csv")
        self._files = files
        self._layout = files.layout
        self._notes = files.notes
        self._wants_masks = wants_masks
        self._list_files(scan_folder(root))

    def guess_table(self, has_labels: bool, known_classes: Collection[str], *, screens: bool) -> SiteTable:
        """Returns a row for each image, and one with the reason for each picture or scan that is not used."""
        notes = Notes(self._notes.root)  # of this arrangement alone
        tags = find_patients(self._files.scans, notes)
        files, patients = arrange_site(self._tree, self._layout, has_labels, tags, notes, known_classes)
        self._finder.check_doubtful(files.train, self._candidates)
        rows = self._list_rows(files.train, "")
        if not rows:
            raise DanceError(f"{notes.root}: no image can be read; {self._notes.damaged[0]}")
        rows += self._list_rows(files.test, TEST)
        masks = self._check_masks([row.path for row in rows])
        patients, are_new = _join_contrasts(rows, patients, masks, notes)
        rows = [
            replace(row, patient=patients.get(row.path, ""), masks=masks.get(row.path, ())) for row in rows
        ]
        if screens:
            rows = separate_patients(self._screen(rows))
        if not patients:
            rows = name_patients_by_folders(rows, screens=screens)
        rows[0] = replace(rows[0], mask_values=self._find_mask_values(rows))
        if self._layout.channel and not self._has_channels:
            notes.warnings.append(
                f"--channel has no effect, since no file has several; choose among files with --skip-files, "
                f"or in {TABLE}"
            )
        _check_folders_have_masks(rows, notes)
        left_out = [*files.left_out, *notes.list_left_out(), *self._notes.list_left_out()]
        trained = [row for row in rows if row.is_trained_on and are_new]
        earlier_patients = {row.path: "" for row in trained} | find_patient_folders(trained)
        rows += self._explain_others(rows, notes)
        return SiteTable(rows, left_out, notes.warnings, earlier_patients=earlier_patients)

    def _list_rows(self, classes: Mapping[str, str], split: str) -> list[Row]:
        """Returns the rows of the files that can be read."""
        if not self._files.scans:
            self._files.pictures.read(classes)
        rows = []
        for path, name in classes.items():
            numbers = list(self._files.list_usual_numbers(path))
            row = Row(
                path=path, slices=() if numbers == [0] else find_runs(numbers), split=split, class_name=name
            )
            if is_volume(path):
                scan = self._files.scans[path]
                row = replace(row, channel=scan.channel, modality=CT if scan.modality == CT else "OTHER")
            if numbers:
                rows.append(row)
        return rows

    def _check_masks(self, images: Sequence[str]) -> MaskFiles:
        """Returns the masks that fit their images; none if their background is ambiguous."""
        survey = self._files.masks
        masks = {image: self._masks[image] for image in images if image in self._masks}
        if any(survey.names_structures(files[0].path) for files in masks.values()):
            return masks  # the index places them
        failures = survey.check(masks)
        for image, failure in failures.items():
            paths = [file.path for file in masks[image]]
            if self._unplaced.isdisjoint(paths):
                self._notes.reject(paths[0], f"{paths[0]}: not a mask of its image ({failure})")
            self._notes.explanations |= dict.fromkeys(paths, f"not a mask of its image ({failure})")
            self._unplaced.update(paths)
        masks = {image: files for image, files in masks.items() if image not in failures}
        if survey.have_values(masks):
            survey.infer(masks)
        return {} if survey.doubt else masks

    def _find_mask_values(self, rows: Sequence[Row]) -> dict[int, str]:
        """Returns the labels of a dataset.json, if they suit the masks."""
        masks = {row.path: row.masks for row in rows if row.masks and row.split != ASIDE}
        if not self._files.masks.have_values(masks):
            return {}
        background, meanings = self._files.masks.infer(masks)
        declared = read_declared_names(next(iter(masks.values()))[0].path)
        if background or not any(meanings.classes.get(code) for code in declared):
            return {}
        return dict.fromkeys(meanings.ignored, IGNORE) | declared

    def _screen(self, rows: Sequence[Row]) -> list[Row]:
        """Sets the scans aside that a generator should not learn."""
        scans = self._files.scans.values()
        has_magnitudes = any(not scan.is_phase for scan in scans)
        reasons = {scan.path: _PHASE_MAP for scan in scans if scan.is_phase and has_magnitudes}
        reasons |= {scan.path: _BURNED_IN for scan in scans if scan.declares_text}
        if all(row.path in reasons for row in rows if row.is_trained_on):
            raise DanceError(
                f"{self._notes.root}: the training images declare burned-in text, from which a generator can "
                "learn names; erase it and set BurnedInAnnotation to NO, or list the harmless files in a "
                "table with the column `path`, and give that in place of the folder"
            )
        return [replace(x, split=ASIDE, note=reasons[x.path]) if x.path in reasons else x for x in rows]

    def _explain_others(self, rows: Sequence[Row], notes: Notes) -> list[Row]:
        used = {row.path for row in rows}.union(file.path for row in rows for file in row.masks)
        reasons = self._notes.explanations | notes.explanations
        others = [path for path in self._all_paths if path not in used]
        splits = dict.fromkeys(self._unplaced if self._wants_masks else (), UNPLACED)
        return [Row(path=x, split=splits.get(x, SKIP), note=reasons.get(x, _UNEXPLAINED)) for x in others]

    def describe_unread_masks(self) -> list[str]:
        texts = [text for text in self._notes.warnings if "mask" in text]
        return [*texts, *self._unread_formats, f"--mask-files names masks, and so does {TABLE}"]

    def _list_files(self, tree: Folder) -> None:
        scans = set(iterate_scans(tree))
        paths = sorted([*tree.iterate_images(), *scans])
        self._all_paths = paths
        self._unread_formats = describe_unread_formats(tree)
        sidecars = list(list_other_files(tree))
        skipped = []
        if self._layout.skip_files is not None:
            skipped = match_files("--skip-files", self._layout.skip_files, [*sidecars, *paths], self._notes)
            paths = self._leave_out(paths, skipped, "that --skip-files names")
        companions = _find_companions(tree, paths)
        self._finder = MaskFinder(self._notes, self._layout.mask_files, scans)
        masks = self._finder.find(paths, companions)
        others = sorted(set(paths).difference(masks, companions))
        others = self._leave_out(others, find_icons(others, scans, self._notes), "with a viewer's icon")
        if self._layout.mask_files != NO_MASKS:
            overlays = find_overlays(others, self._notes, has_masks=bool(masks))
            others = self._leave_out(
                others, overlays, f"with an overlay, which --mask-files {NO_MASKS} keeps"
            )
        images = self._choose_kind(others, scans)
        if self._layout.mask_files != NO_MASKS:
            reason = f"named like a preview with painted outlines, which --mask-files {NO_MASKS} keeps"
            images = self._leave_out(images, find_previews(images, self._notes), reason)
        has_channel_files = bool(find_channels(images))
        images = self._choose_channel(images)
        if not scans.isdisjoint(images):
            images = choose_scans(images, self._files.scan_survey, self._layout, self._notes)
        self._has_channels = has_channel_files or any(scan.channel for scan in self._files.scans.values())
        self._tree = select_files(tree, {*images, *companions.difference(masks)})
        if not images:
            self._refuse_empty_folder()
        self._candidates = others
        self._find_annotations(images, masks, {*scans, *sidecars}.difference(images, skipped), skipped)

    def _find_annotations(
        self, images: Sequence[str], all_masks: Sequence[str], others: Collection[str], skipped: Sequence[str]
    ) -> None:
        """Pairs the annotations, and keeps those that have no image. ``others`` are no pictures."""
        unread = {
            path: f"it may be {text}"
            for path in (others if self._wants_masks else ())
            if (text := explain_unread(path, has_mask_word=bool(self._finder.find_hint(path))))
        }
        self._notes.explanations |= unread
        chosen = self._finder.choose([*all_masks, *unread])
        masks = [path for path in chosen if path not in unread]
        self._leave_out((), sorted(set(all_masks).difference(masks)), _UNCHOSEN)
        if not self._wants_masks or self._layout.mask_files is not None:
            others = set(masks).intersection(others)
        structure_files = sorted(filter(names_structures, others))
        masks = sorted(set(masks).difference(structure_files))
        self._masks = self._pair_masks(images, masks, structure_files)
        unnamed_masks = [x for x in others if self._notes.explanations.get(x, "").endswith(UNNAMED_MASK)]
        self._unplaced = {*structure_files, *unnamed_masks}
        self._unplaced.update(self._finder.drop_masks_of(skipped, images, masks))
        converted = [*skipped, *self._masks, *masks]  # an original may well lie beside its conversion
        self._unplaced.update(self._finder.drop_masks_of(converted, (), list(unread.keys() & chosen)))
        self._unplaced -= {file.path for files in self._masks.values() for file in files}
        self._all_paths = sorted({*self._all_paths, *structure_files, *skipped, *unread})

    def _pair_masks(
        self, images: Sequence[str], masks: Sequence[str], structure_files: Sequence[str]
    ) -> MaskFiles:
        choice = self._layout.structures
        masks_by_image = self._finder.match(images, masks, has_organs=choice is not None)
        if choice is not None and self._finder.are_organs(masks_by_image, wants_all=choice == ALL):
            outlines = name_organs(masks_by_image, choice)
        else:
            outlines = {image: (Outline(mask),) for image, mask in self._finder.pair(masks_by_image).items()}
        unpaired = set(masks).difference(file.path for files in outlines.values() for file in files)
        self._finder.note_unpaired(sorted(unpaired), images[0], masks_by_image)
        self._notes.take_back(set(structure_files))
        if not masks_by_image:
            return pair_structures(structure_files, images, self._notes)
        self._leave_out((), structure_files, _OTHER_KIND)
        return outlines

    def _leave_out(self, paths: Sequence[str], skipped: Sequence[str], reason: str) -> list[str]:
        for path in skipped:
            self._notes.skip(path, reason)
        return sorted(set(paths).difference(skipped))

    def _choose_kind(self, paths: Sequence[str], scans: Collection[str]) -> list[str]:
        """Returns the pictures or the scans. Pictures beside scans are usually conversions of these."""
        own_scans = [path for path in paths if path in scans]
        pictures = [path for path in paths if path not in scans]
        least = _MANY_PICTURES if any(map(is_volume, own_scans)) else min(_MANY_PICTURES, len(own_scans))
        has_many_pictures = len(pictures) >= least or sum(map(count_stacked_pages, pictures)) >= least
        if not own_scans or (has_many_pictures and self._layout.modality is None):
            for path in own_scans:
                self._notes.skip(path, "of DICOM or NIfTI")
            if own_scans:
                text = "the pictures are read, and not the scans beside them; --modality chooses scans"
                self._notes.warnings.append(text)
            return pictures
        for path in pictures:
            self._notes.skip(path, "with a picture beside the scans")
        return own_scans

    def _choose_channel(self, paths: Sequence[str]) -> list[str]:
        chosen = self._layout.channel or 0
        others = {path: channel for path, channel in find_channels(paths).items() if channel != chosen}
        for path in others:
            self._notes.skip(path, f"with another channel than {chosen}, which --channel chooses")
        return [path for path in paths if path not in others]

    def _refuse_empty_folder(self) -> None:
        contents = [*self._notes.list_left_out(), *describe_left_out(self._tree.count_left_out())]
        text = f"{self._notes.root}: no images in this folder; it should hold pictures, DICOM or NIfTI files"
        if contents:
            text += f"; it holds {'; '.join(contents)}"
        if {".npz", ".npy"} & self._tree.count_left_out().keys():
            text += "; only dance train reads arrays"
        if {".nrrd", ".mha", ".mhd", ".img", ".mgz"} & self._tree.count_left_out().keys():
            text += "; if these are volumes, convert them to NIfTI, which keeps their units"
        raise DanceError(text)


def _find_companions(tree: Folder, paths: Sequence[str]) -> set[str]:
    """Returns the files that only accompany images by their names, as `thumbnails` beside `images` does."""
    images = select_files(tree, set(paths))
    leave_out_masks(images)
    return set(paths).difference(images.iterate_images())


def _join_contrasts(
    rows: Sequence[Row], patients: Mapping[str, str], files: MaskFiles, notes: Notes
) -> tuple[Mapping[str, str], bool]:
    """Volumes that share a mask show one patient. Also returns whether version 0.13 went by folders."""
    masks = {image: outlines[0].path for image, outlines in files.items()}
    counts = Counter(masks.values())
    contrasts = [path for path, mask in masks.items() if counts[mask] > 1 and is_volume(path)]
    if not contrasts:
        return patients, not patients
    notes.warnings.append(
        f"{notes.name_files(contrasts)}: several volumes share a mask, so contrasts are mixed; to train on "
        f"one, leave the others out with --skip-files, or in {TABLE}"
    )
    have_own_folders = len({os.path.dirname(mask) for mask in counts}) == len(counts)
    if patients or (have_own_folders and find_patient_folders(rows)):
        return patients, not patients
    return {path: notes.shorten(masks[path]) for path in contrasts}, have_own_folders


def _check_folders_have_masks(rows: Sequence[Row], notes: Notes) -> None:
    """Such a folder often holds overlays of the masks."""
    folders = {os.path.dirname(row.path) for row in rows if row.masks}
    others = [row.path for row in rows if row.is_trained_on and os.path.dirname(row.path) not in folders]
    if folders and others:
        text = "their folders have no masks, but are trained on; --skip-files leaves files out"
        notes.warnings.append(f"{notes.name_files(others)}: {text}")
