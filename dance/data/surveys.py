"""`index_folder`, which reads a site's folder or its table."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from dance.data.guesses.folder_survey import FolderSurvey
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.layout import Layout, is_table
from dance.errors import needed_by

if TYPE_CHECKING:
    from dance.data.sites.table_survey import TableSurvey


def open_survey(
    path: str | Path, value_range: tuple[float, float] | None, layout: Layout, *, wants_masks: bool = False
) -> FolderSurvey | TableSurvey:
    """With ``wants_masks``, a folder without other masks is searched for SEG, RTSTRUCT and COCO."""
    if is_table(path):
        from dance.data.sites.table_survey import TableSurvey

        return TableSurvey(str(path), value_range, layout)
    return FolderSurvey(path, value_range, layout, wants_masks=wants_masks)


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
        path: The folder. A subfolder `test` or `val` is the test split. Or a table, as `dance fit
            --dry-run` writes it.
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
    return open_survey(path, value_range, layout or Layout()).make_index(labels)
