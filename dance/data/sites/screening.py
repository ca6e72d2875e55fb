"""Sets readable images aside that must be neither trained on nor scored, in a folder and in a table alike."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from dance.data.guesses.patients import is_record_name
from dance.data.sites.folder_index import FolderIndex, IndexedImage
from dance.data.sites.held_out import group_by_patient

_TRAINED_PATIENT = (
    "of patients who are trained on, which would make the scores too good; to score on them, move all of a "
    "patient's images to the test side"
)


def set_aside(index: FolderIndex, reasons: Mapping[IndexedImage, str]) -> FolderIndex:
    """A reason continues "3 files", as that of `Notes.skip` does."""
    return replace(
        index,
        train=[image for image in index.train if image not in reasons],
        test=[image for image in index.test if image not in reasons],
        held_out=index.held_out and index.held_out.difference(reasons),
        set_aside={**index.set_aside, **reasons},
    )


def separate_patients(index: FolderIndex) -> FolderIndex:
    """A patient who is on both sides stays on that of the training, where earlier runs have had them too."""
    scored = {*index.test, *(index.held_out or ())}
    if not scored:
        return index
    groups, unit = group_by_patient([*index.train, *index.test], index)
    mixed = {name: images for name, images in groups.items() if len({x in scored for x in images}) == 2}
    # Without labels, the folders of many classes count as patients, but then all are on both sides.
    is_by_folder = unit.startswith("patient") and not index.patients
    if is_by_folder and len(mixed) == len(groups) and not all(map(is_record_name, mixed)):
        return index
    shared = [image for images in mixed.values() for image in images if image in scored]
    return set_aside(index, dict.fromkeys(shared, _TRAINED_PATIENT))
