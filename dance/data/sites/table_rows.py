"""Describes a folder as it was read, in the rows of a table that gives the same index."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import groupby

from dance.data.scans.formats import is_volume
from dance.data.scans.slices import CT, Slice
from dance.data.sites.folder_index import FolderIndex, IndexedImage
from dance.data.sites.held_out import group_by_patient, hold_out
from dance.data.sites.mask_classes import ANY_CODE, BACKGROUND, IGNORE, IGNORED, name_number
from dance.data.sites.site_table import HELD_OUT, SKIP, TEST, TRAIN, Row
from dance.data.sites.structures import Outline

_OTHER_MODALITY = "OTHER"


def list_rows(index: FolderIndex, reasons: Mapping[str, str]) -> list[Row]:
    """``reasons`` says of each other file why it was left out."""
    rows = list(_describe_images(index))
    rows[0] = replace(rows[0], mask_values=_describe_codes(index))
    return [*rows, *(Row(path=path, split=SKIP, note=reason) for path, reason in sorted(reasons.items()))]


def _describe_images(index: FolderIndex) -> Iterator[Row]:
    trained = set(hold_out(index).train)
    groups, unit = group_by_patient(index.train, index)
    patients = dict(index.patients)
    if unit.startswith("patient"):
        patients |= {image.page.path: name for name, images in groups.items() for image in images}

    splits = {image: TRAIN if image in trained else HELD_OUT for image in index.train}
    splits |= dict.fromkeys(index.test, TEST)
    splits |= dict.fromkeys(index.set_aside, SKIP)

    def describe(image: IndexedImage) -> tuple[str, str, str]:
        return image.page.path, image.class_name, splits[image]

    for (path, class_name, split), images in groupby(splits, lambda x: (x[0].path, x[1], splits[x])):
        first, *others = (image.page for image in images)
        reason = index.set_aside.get(IndexedImage(first, class_name))
        volume = first if isinstance(first, Slice) and is_volume(path) else None
        yield Row(
            path=path,
            slices=[page.number for page in (first, *others)] if others or first.number else None,
            channel=volume.channel if volume else None,
            modality="" if volume is None else CT if volume.is_ct else _OTHER_MODALITY,
            split=split,
            class_name=class_name,
            patient=patients.get(path, ""),
            masks=index.outlines.get(path) or ((Outline(index.masks[path]),) if path in index.masks else ()),
            note=f"a file {reason}" if reason else "",
        )


def _describe_codes(index: FolderIndex) -> dict[int, str]:
    if index.outlines:
        return {}
    words = {
        code: index.mask_names.get(code) or (name_number(number) if number else BACKGROUND)
        for code, number in index.mask_classes.items()
    }
    if len(words) > IGNORED:  # they number objects
        words = {ANY_CODE: name_number(1)} | {
            code: x for code, x in words.items() if not code or x == BACKGROUND
        }
    return {**index.mask_names, **words} | dict.fromkeys(index.ignored_codes, IGNORE)
