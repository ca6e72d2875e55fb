"""Tells what a folder's files are, by their names and pixels. A table overrules all of these guesses."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from dance.data.common.case_files import find_channels
from dance.data.common.folder_tree import Folder, describe_left_out, iterate_scans, scan_folder, select_files
from dance.data.common.pages import allow_large_images
from dance.data.guesses.folder_layout import leave_out_masks
from dance.data.guesses.mask_files import MaskFinder
from dance.data.guesses.outline_files import (
    describe_unread_formats,
    name_organs,
    pair_coco,
    pair_dicom_structures,
)
from dance.data.guesses.side_files import count_stacked_pages, find_icons, find_overlays, find_previews
from dance.data.guesses.site_layout import SiteFiles, arrange_files
from dance.data.scans.formats import ignore_flaws, is_volume
from dance.data.scans.slices import Scan
from dance.data.scans.survey import find_patients, list_slices, survey_scans
from dance.data.sites.folder_index import FolderIndex, IndexedImage, build_index
from dance.data.sites.layout import NO_MASKS, Layout, match_files
from dance.data.sites.mask_survey import MaskSurvey
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.picture_survey import PictureSurvey
from dance.data.sites.screening import separate_patients, set_aside
from dance.data.sites.structures import Outline
from dance.errors import DanceError

_MANY_PICTURES = 10  # fewer among scans are screenshots
_TAKE_IN = f"to take one in, change its split in {TABLE}"
_BURNED_IN = f"with burned-in text by its tag BurnedInAnnotation, which a generator can learn; {_TAKE_IN}"
_PHASE_MAP = f"with a phase map; {_TAKE_IN}"


class FolderSurvey:
    """Tells a folder's images from its masks and other files. It makes indexes with and without labels."""

    def __init__(
        self,
        path: str | Path,
        value_range: tuple[float, float] | None,
        layout: Layout,
        *,
        wants_masks: bool = False,
    ) -> None:
        layout.check()
        root = Path(path).expanduser().absolute()
        if not root.is_dir():
            problem = "is a file" if root.exists() else "does not exist"
            raise DanceError(f"{root} {problem}; give a folder of images, or a table that ends in .csv")
        self.root = os.fspath(root)
        self._wants_masks = wants_masks or layout.structures is not None
        self._layout = layout
        self._value_range = value_range
        self._notes = Notes(os.fspath(root))
        self.pictures = PictureSurvey(value_range, self._notes)
        self._checked_pictures: set[str] = set()
        self._scans: dict[str, Scan] = {}
        with allow_large_images(), ignore_flaws():
            self._list_files(scan_folder(os.fspath(root)))

    @property
    def damaged(self) -> Sequence[str]:
        return self._notes.damaged

    def make_index(
        self, has_labels: bool, known_classes: Collection[str] = (), *, screens: bool = True
    ) -> FolderIndex:
        """Without ``screens`` it sets no image aside, which suits images that nothing is trained on."""
        notes = Notes(self._notes.root)  # of this arrangement alone
        patients = find_patients(self._scans, notes)
        files = arrange_files(self._tree, self._layout, has_labels, patients, notes, known_classes)
        with allow_large_images(), ignore_flaws():
            self._finder.check_doubtful(files.train, self._candidates)
            train, test = self._list_images(files.train), self._list_images(files.test)
            if not train:
                raise DanceError(f"{notes.root}: no image can be read; {self._notes.damaged[0]}")
        index = self._build_index(train, test)
        files = _join_contrasts(files, index.masks, notes)
        index = replace(index, patients=files.patients)
        if screens:
            index = self._screen(index, notes)
        if self._layout.channel and not self._has_channels:
            notes.warnings.append(
                f"--channel has no effect, since no file has several; choose among files with --skip-files, "
                f"or in {TABLE}"
            )
        _check_folders_have_masks(dict.fromkeys(x.page.path for x in index.train), index.masks, notes)
        self._last_notes = notes
        return replace(
            index,
            left_out=(*files.left_out, *notes.list_left_out(), *self._notes.list_left_out()),
            warnings=tuple(dict.fromkeys([*self._notes.warnings, *notes.warnings])),
        )

    def _build_index(self, train: Sequence[IndexedImage], test: Sequence[IndexedImage]) -> FolderIndex:
        paths = {image.page.path for image in (*train, *test)}
        scans = {path: scan for path, scan in self._scans.items() if path in paths}
        with allow_large_images(), ignore_flaws():
            masks = self.masks.read(paths, are_scans=bool(scans))
            return build_index(scans, self.pictures, self._value_range, masks)(
                train=train, test=test, left_out=()
            )

    def _screen(self, index: FolderIndex, notes: Notes) -> FolderIndex:
        """Sets images aside, and builds the index again from the others."""
        scans = self._scans.values()
        has_magnitudes = any(not scan.is_phase for scan in scans)
        reasons = {scan.path: _PHASE_MAP for scan in scans if scan.is_phase and has_magnitudes}
        reasons |= {scan.path: _BURNED_IN for scan in scans if scan.declares_text}
        images = (*index.train, *index.test)
        index = set_aside(index, {x: reasons[x.page.path] for x in images if x.page.path in reasons})
        if not index.train:
            raise DanceError(
                f"{notes.root}: the training images declare burned-in text, from which a generator can learn "
                "names; erase it and set BurnedInAnnotation to NO, or list the harmless files in a table "
                "with the column `path`, and give that in place of the folder"
            )
        index = separate_patients(index)
        if not index.set_aside:
            return index
        notes.skip_all({image.page.path: reason for image, reason in index.set_aside.items()})
        rest = self._build_index(index.train, index.test)
        return replace(rest, patients=index.patients, set_aside=index.set_aside)

    def explain_others(self, index: FolderIndex) -> dict[str, str]:
        """Returns the reason for each picture or scan that the last index has not used."""
        used = {image.page.path for image in (*index.train, *index.test, *index.set_aside)}
        used.update(index.masks.values(), (file.path for files in index.outlines.values() for file in files))
        return {
            path: self._last_notes.explain(path, "") or self._notes.explain(path)
            for path in self._all_paths
            if path not in used
        }

    def describe_unread_masks(self) -> list[str]:
        texts = [*self._notes.list_left_out(), *(x for x in self._notes.warnings if "mask" in x)]
        return [*texts, *self._unread_formats, f"--mask-files names masks, and so does {TABLE}"]

    def _list_files(self, tree: Folder) -> None:
        scans = set(iterate_scans(tree))
        paths = sorted([*tree.iterate_images(), *scans])
        self._all_paths = paths
        self._unread_formats = describe_unread_formats(tree)
        if self._layout.skip_files is not None:
            skipped = match_files("--skip-files", self._layout.skip_files, paths, self._notes)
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
            self._scans = survey_scans(images, self._notes, self._layout)
            images = list(self._scans)
        self._has_channels = has_channel_files or any(scan.channel for scan in self._scans.values())
        self._tree = select_files(tree, {*images, *companions.difference(masks)})
        if not images:
            self._refuse_empty_folder()
        self._candidates = others
        self.masks = self._open_masks(tree, images, masks, scans.intersection(paths).difference(images))

    def _open_masks(
        self, tree: Folder, images: Sequence[str], masks: Sequence[str], other_scans: Collection[str]
    ) -> MaskSurvey:
        choice = self._layout.structures
        masks_by_image = self._finder.match(images, masks)
        outlines: Mapping[str, tuple[Outline, ...]] = {}
        if choice is not None and any(len(files) > 1 for files in masks_by_image.values()):
            outlines = name_organs(masks_by_image, choice)
        elif self._wants_masks and not masks_by_image and self._layout.mask_files != NO_MASKS:
            outlines = pair_dicom_structures(images, other_scans) if self._scans else pair_coco(images, tree)
        if not outlines:
            return MaskSurvey(self._finder.pair(images, masks, masks_by_image), self._layout, self._notes)
        self._notes.take_back({file.path for files in outlines.values() for file in files})
        return MaskSurvey({}, self._layout, self._notes, outlines)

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

    def _list_images(self, classes: Mapping[str, str]) -> list[IndexedImage]:
        if self._scans:
            return [
                IndexedImage(page, name)
                for path, name in classes.items()
                for page in list_slices(self._scans[path])
            ]
        self.pictures.read([path for path in classes if path not in self._checked_pictures])
        self._checked_pictures.update(classes)
        return [
            IndexedImage(page, name)
            for path, name in classes.items()
            for page in self.pictures.pages.get(path, ())
        ]


def _find_companions(tree: Folder, paths: Sequence[str]) -> set[str]:
    """Returns the files that only accompany images by their names, as `thumbnails` beside `images` does."""
    images = select_files(tree, set(paths))
    leave_out_masks(images)
    return set(paths).difference(images.iterate_images())


def _join_contrasts(files: SiteFiles, masks: Mapping[str, str], notes: Notes) -> SiteFiles:
    """Volumes that share a mask show one patient."""
    counts = Counter(masks.values())
    contrasts = [path for path, mask in masks.items() if counts[mask] > 1 and is_volume(path)]
    if not contrasts:
        return files
    notes.warnings.append(
        f"{notes.name_files(contrasts)}: several volumes share a mask, so contrasts are mixed; to train on "
        f"one, leave the others out with --skip-files, or in {TABLE}"
    )
    folders = {os.path.dirname(mask) for mask in counts}
    if files.patients or len(folders) == len(counts):  # or their folders tell
        return files
    return replace(files, patients={path: notes.shorten(masks[path]) for path in contrasts})


def _check_folders_have_masks(paths: Collection[str], masks: Collection[str], notes: Notes) -> None:
    """Such a folder often holds overlays of the masks."""
    folders = {os.path.dirname(path) for path in masks}
    others = [path for path in paths if os.path.dirname(path) not in folders]
    if masks and others:
        text = "their folders have no masks, but are trained on; --skip-files leaves files out"
        notes.warnings.append(f"{notes.name_files(others)}: {text}")
