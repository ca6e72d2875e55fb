"""The one entrance to folders of images: the guesses turn a folder into rows, and all programs read rows."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from dance.data.common.pages import allow_large_images
from dance.data.guesses.folder_layout import find_test_folder
from dance.data.guesses.folder_survey import FolderSurvey
from dance.data.guesses.site_layout import guess_set_table
from dance.data.scans.formats import ignore_flaws
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.layout import FOLDER_OPTIONS, Layout, is_table
from dance.data.sites.site_files import SiteFiles
from dance.data.sites.site_table import read_site_table
from dance.data.sites.table_index import index_table
from dance.data.sites.table_rows import SiteTable
from dance.errors import needed_by

__all__ = ["Survey", "find_test_folder", "guess_set_table", "index_folder"]


class Survey:
    """A site's folder or table, whose files are checked once. It makes indexes with and without labels.

    With ``wants_masks``, a folder is searched for SEG, RTSTRUCT and COCO too, and its annotations that lie
    on no image give the index a ``refusal``. Those of a table always do.

    Attributes:
        root: The folder, or that of the table.
        table: The rows of the last index.
    """

    def __init__(
        self,
        path: str | Path,
        value_range: tuple[float, float] | None,
        layout: Layout,
        *,
        wants_masks: bool = False,
    ) -> None:
        layout.check()
        origin = os.fspath(Path(path).expanduser().absolute())
        self.files = SiteFiles(origin, value_range, layout)
        self._guesses = None
        self._wants_masks = wants_masks or layout.structures is not None or is_table(path)
        if is_table(path):
            _refuse_folder_options(path, layout)
            self.root = os.path.dirname(os.path.abspath(origin))
            self.table = read_site_table(os.path.abspath(origin))
        else:
            self.root = origin
            self.table = SiteTable([])
            with allow_large_images(), ignore_flaws():
                self._guesses = FolderSurvey(self.files, wants_masks=self._wants_masks)

    def make_index(
        self, has_labels: bool, known_classes: Collection[str] = (), *, screens: bool = True
    ) -> FolderIndex:
        """Without ``screens`` it sets no image aside, which suits images that nothing is trained on.

        ``known_classes`` are those of a stored run, which nobody can keep from other sites any more.
        """
        with allow_large_images(), ignore_flaws():
            if self._guesses is not None:
                self.table = self._guesses.guess_table(has_labels, known_classes, screens=screens)
            index = index_table(self.table, self.files, has_labels=has_labels, screens=screens)
        if not self._wants_masks:
            index = replace(index, unplaced={}, refusal="")
        return replace(index, is_table=self._guesses is None)

    def describe_unread_masks(self, index: FolderIndex) -> list[str]:
        hints = (
            self._guesses.describe_unread_masks() if self._guesses else ["name them in the column `masks`"]
        )
        return [*index.left_out, *hints]


def _refuse_folder_options(path: str | Path, layout: Layout) -> None:
    for name in FOLDER_OPTIONS:
        if getattr(layout, name) is not None:
            raise ValueError(
                f"--{name.replace('_', '-')}: {path} is a table, which says that; edit it instead"
            )


@needed_by("dance.data.index_folder")
def index_folder(
    path: str | Path,
    *,
    labels: bool = False,
    value_range: tuple[float, float] | None = None,
    layout: Layout | None = None,
) -> FolderIndex:
    """Checks each picture, DICOM or NIfTI file below a folder, keeps no pixels, and leaves out damaged files.

    Classes are sorted as text, as by ImageFolder, but consecutive numbers by value, so that the labels 0 to
    11 keep their meaning. A label is a position in ``class_names``. In a run, spellings such as "Basal cell"
    and "basal_cell" at two sites become one class, and similar ones get a warning.

    Files named ``test_*`` beside ``train_*`` are a test split too. Subfolders count as patients if there are
    more than ten, or at least three numbered ones with at most 500 images on average. Files named like
    t1/P001 and t2/P001, or P001_t1 and P001_t2, are one patient; for volumes any number suffices.

    A NIfTI file counts as CT if it shows air, or if dataset.json says so. Localizers, reports, doses,
    mosaics, icons, unnamed masks, CT whose values are no Hounsfield units, and the phase maps beside MR
    images are left out. If the scans share their folder with ten or more pictures, or with a picture for each
    DICOM file, only the pictures are read, unless the layout has a ``modality``.

    A file is a mask if its path has a word such as mask, label, seg or gt, and its pixels agree. Neither
    masks nor overlays count as images. Small values, the numbers of organs up to 126 and the indices of a
    palette are the classes. Other grey levels and colours are numbered in ascending order, and JPEG and
    blurred edges are cut at half of the object's level. If each site of a run has only one class, the values
    1 and 255 count as the same. Other differences are then refused, until a table names the classes or
    ``binary_masks`` joins them.

    A DICOM image needs a picture or a DICOM file as its mask. A NIfTI image needs a NIfTI mask whose voxels
    are its own in space, but which may be cropped, padded or stored with other axes. A mask without a
    position is taken voxel by voxel.

    In a table, names that a spreadsheet would turn into numbers or dates begin with an apostrophe, which
    dance removes. The site is named like the table's file.

    Args:
        path: The folder. A subfolder `test` or `val` is the test split. Or a table, as `dance fit
            --dry-run` writes it.
        labels: Take classes from subfolders or from a table. Otherwise any layout is accepted.
        value_range: The (black, white) values of images of more than 8 bits; None infers them. For CT they
            are Hounsfield units, by default -1000 and 1000.
        layout: Where classes, patients and masks are, if the names leave that open.

    Returns:
        The lists of images, for `FolderDataset`. Unlike a run, it only reports ``unplaced`` annotations.

    Raises:
        DanceError: The folder has no readable image, lacks the labels, or is ambiguous.

    Example::

        index = dance.data.index_folder("photos")
    """
    return Survey(path, value_range, layout or Layout()).make_index(labels)
