"""A site's folder of any size: one pass checks all files, and `FolderDataset` reads them again on demand."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dance.data.common.class_names import sort_classes
from dance.data.common.pages import Page
from dance.data.scans.slices import Slice
from dance.data.sites import migration
from dance.data.sites.mask_classes import MaskClass, list_classes
from dance.data.sites.structures import Outline

HOUNSFIELD = "HU"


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
        patients: The patient of each file, where tags, subfolders or the `Layout` tell.
        masks: The path of the mask of each file that has one.
        mask_classes: The class of each value in the masks, but for a background of 0.
        mask_names: The name of each value that has one.
        ignored_codes: The values of pixels that nobody has annotated. They have the class 0.
        outlines: For masks whose structures have names, all files of each image.
        unoutlined: The paths and numbers of the slices that nobody has outlined, in files that have masks.
        unplaced: Why a file has annotations that lie on no image, unless a table skips it.
        has_background: False if each mask lacks some structure, so that all unmarked pixels are ignored.
        refusal: Why a run must not start with these annotations, and the remedy; empty if it may.
        earlier_mask_classes: The ``mask_classes`` of version 0.12, which its runs keep.
        earlier_patients: The ``patients`` of training images in version 0.13, which its runs keep.
        held_out: The training images that a table holds out; None leaves the choice to `dance fit`.
        trained_paths: The files on which a resumed run has trained, and which it must not hold out.
        set_aside: The readable images that are in neither split, with the reasons: those that declare
            burned-in text, for example, and the test images of patients who are trained on.
        is_table: Whether the user has given a table, and not a folder.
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
    mask_names: Mapping[int, str] = field(default_factory=dict)
    ignored_codes: frozenset[int] = frozenset()
    outlines: Mapping[str, tuple[Outline, ...]] = field(default_factory=dict)
    unoutlined: frozenset[tuple[str, int]] = frozenset()
    unplaced: Mapping[str, str] = field(default_factory=dict)
    has_background: bool = True
    refusal: str = ""
    earlier_mask_classes: Mapping[int, int] = field(default_factory=dict)
    earlier_patients: Mapping[str, str] = field(default_factory=dict)
    held_out: frozenset[IndexedImage] | None = None
    trained_paths: frozenset[str] = frozenset()
    set_aside: Mapping[IndexedImage, str] = field(default_factory=dict)
    is_table: bool = False

    __setstate__ = migration.load_index

    @property
    def class_names(self) -> list[str]:
        """The classes with training images, sorted as in a run: as text, or consecutive numbers by value."""
        return sort_classes({image.class_name for image in self.train} - {""})

    def has_mask(self, page: Page | Slice) -> bool:
        """Returns whether somebody has outlined an image."""
        return page.path in self.masks and (page.path, page.number) not in self.unoutlined

    def list_mask_classes(self) -> list[MaskClass]:
        """Returns the ``number``, the ``name`` and the original ``value`` of each class of the masks."""
        return list_classes(self.mask_classes, self.mask_names, has_values=not self.outlines)
