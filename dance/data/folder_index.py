"""A site's folder of any size: one pass checks all files, and `FolderDataset` reads them again on demand."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dance.data.case_files import find_channels
from dance.data.folder_layout import leave_out_masks
from dance.data.folder_tree import Folder, describe_left_out, iterate_scans, scan_folder, select_files
from dance.data.layout import NO_MASKS, Layout, match_files
from dance.data.mask_files import MaskFinder
from dance.data.mask_survey import MaskSurvey
from dance.data.notes import Notes
from dance.data.pages import Page, allow_large_images
from dance.data.picture_survey import PictureSurvey
from dance.data.scans.formats import ignore_flaws, is_volume
from dance.data.scans.slices import CT, CT_WINDOW, Scan, Slice
from dance.data.scans.survey import find_patients, list_slices, survey_scans
from dance.data.side_files import count_stacked_pages, find_icons, find_overlays
from dance.data.site_layout import SiteFiles, arrange_files
from dance.errors import DanceError, needed_by

HOUNSFIELD = "HU"
_MANY_PICTURES = 10  # fewer among scans are screenshots


class IndexedImage(NamedTuple):
    page: Page | Slice
    class_name: str  # empty without labels


@dataclass(frozen=True, kw_only=True)
class FolderIndex:
    """The readable images of a folder; `index_folder` returns it.

    Attributes:
        train, test: The images of the two splits; ``test`` is empty without such a folder.
        channels: 3 if any image has colours, and otherwise 1.
        value_range: The (black, white) values of images of more than 8 bits, and the window of CT.
        left_out: Descriptions of the files that were skipped.
        warnings: Descriptions of what was read, but may not be meant so.
        unit: "HU" for DICOM and NIfTI files of CT, and otherwise empty.
        patients: The patient of each file, where tags or the `Layout` tell.
        masks: The path of the mask of each file that has one.
        mask_classes: The class of each value in the masks, but for a background of 0.
    """

    train: Sequence[IndexedImage]
    test: Sequence[IndexedImage]
    channels: int
    value_range: tuple[float, float] | None
    left_out: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    unit: str = ""
    patients: Mapping[str, str] = field(default_factory=dict)
    masks: Mapping[str, str] = field(default_factory=dict)
    mask_classes: Mapping[int, int] = field(default_factory=dict)

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update({"patients": {}, "masks": {}, "mask_classes": {}} | state)  # for older pickles

    @property
    def class_names(self) -> list[str]:
        """The classes that have training images, sorted as text."""
        return sorted({image.class_name for image in self.train} - {""})


@needed_by("dance.data.index_folder")
def index_folder(
    path: str | Path,
    *,
    labels: bool = False,
    value_range: tuple[float, float] | None = None,
    layout: Layout | None = None,
) -> FolderIndex:
    """Checks each picture, DICOM or NIfTI file below a folder, keeps no pixels, and leaves out damaged files.

    Args:
        path: The folder. A subfolder `test` or `val` is the test split.
        labels: Take classes from subfolders or from a table. Otherwise any layout is accepted.
        value_range: The (black, white) values of images of more than 8 bits; None infers them. For CT they
            are Hounsfield units, by default -1000 and 1000.
        layout: Where classes, patients and masks are, if the names leave that open.

    Returns:
        The lists of images, for `FolderDataset`.

    Raises:
        DanceError: The folder has no readable image, lacks the labels, or is ambiguous.

    Example::

        index = dance.data.index_folder("photos")
    """
    return FolderSurvey(path, value_range, layout or Layout()).make_index(labels)


class FolderSurvey:
    """Tells a folder's images from its masks and other files. It makes indexes with and without labels."""

    def __init__(self, path: str | Path, value_range: tuple[float, float] | None, layout: Layout) -> None:
        layout.check()
        root = Path(path).expanduser().absolute()
        if not root.is_dir():
            problem = "is a file" if root.exists() else "does not exist"
            raise DanceError(f"{root} {problem}; give a folder of images")
        self.root = root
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

    def make_index(self, has_labels: bool) -> FolderIndex:
        notes = Notes(self._notes.root)  # of this arrangement alone
        patients = find_patients(self._scans, notes)
        files = arrange_files(self._tree, self._layout, has_labels, patients, notes)
        with allow_large_images(), ignore_flaws():
            self._finder.check_doubtful(files.train, self._candidates)
            train, test = self._list_images(files.train), self._list_images(files.test)
            if not train:
                raise DanceError(f"{notes.root}: no image can be read; {self._notes.damaged[0]}")
            paths = {image.page.path for image in (*train, *test)}
            masks, mask_classes = self.masks.read(paths, are_scans=bool(self._scans))
            is_ct = any(scan.modality == CT for scan in self._scans.values())
            value_range = (self._value_range or CT_WINDOW) if is_ct else self.pictures.find_range()
        _check_patients_are_apart(files, notes)
        _check_folders_have_masks(files, masks, notes)
        return FolderIndex(
            train=train,
            test=test,
            channels=3 if any(scan.has_colour for scan in self._scans.values()) else self.pictures.channels,
            value_range=None if self._scans and not is_ct else value_range,
            left_out=(*files.left_out, *notes.list_left_out(), *self._notes.list_left_out()),
            warnings=tuple(dict.fromkeys([*self._notes.warnings, *notes.warnings])),
            unit=HOUNSFIELD if is_ct else "",
            patients=files.patients,
            masks=masks,
            mask_classes=mask_classes,
        )

    def _list_files(self, tree: Folder) -> None:
        scans = set(iterate_scans(tree))
        paths = sorted([*tree.iterate_images(), *scans])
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
        images = self._choose_channel(self._choose_kind(others, scans))
        if not scans.isdisjoint(images):
            self._scans = survey_scans(images, self._notes, self._layout)
            images = list(self._scans)
        self._tree = select_files(tree, {*images, *companions.difference(masks)})
        if not images:
            self._refuse_empty_folder()
        self._candidates = others
        self.masks = MaskSurvey(self._finder.pair(images, masks), self._layout, self._notes)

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


def _check_patients_are_apart(files: SiteFiles, notes: Notes) -> None:
    trained = {files.patients.get(path) for path in files.train} - {None}
    shared = [path for path in files.test if files.patients.get(path) in trained]
    if shared:
        text = "the patient also has training images, so the scores will be too good; move them to one side"
        notes.warnings.append(f"{notes.name_files(shared)}: {text}")


def _check_folders_have_masks(files: SiteFiles, masks: Collection[str], notes: Notes) -> None:
    """Such a folder often holds overlays of the masks."""
    folders = {os.path.dirname(path) for path in masks}
    others = [path for path in files.train if os.path.dirname(path) not in folders]
    if masks and others:
        text = "their folders have no masks, but are trained on; --skip-files leaves files out"
        notes.warnings.append(f"{notes.name_files(others)}: {text}")


if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Pickles of version 0.11 look for `FolderDataset` here; the package offers it by name."""
        if name != "FolderDataset":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module("dance.data").FolderDataset
