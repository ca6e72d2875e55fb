"""Finds pictures that are neither images nor masks: overlays of both, and the icons of a viewer for scans."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from contextlib import suppress

import numpy as np

from dance.data.common.case_files import remove_extension, split_words
from dance.data.common.picture import import_pillow
from dance.data.scans.formats import is_volume
from dance.data.sites.notes import TABLE, Notes

_OVERLAY_WORDS = {"overlay", "overlays", "overlaid", "overlayed"}
_PREVIEW_WORDS = {"viz", "visualization", "visualizations", "visualisation", "preview", "previews"}
_IMAGE_WORDS = {"image", "images", "img", "imgs"}
_VIEWER_WORDS = {"ico", "icon", "icons", "logo", "logos", "pdi", "viewer"}  # IHE_PDI has a disc's web pages
_COMPARED_PAIRS = 3
_MIN_AGREEMENT = 0.5  # of the slopes' signs, which a blend with a mask keeps; 0 for unrelated pictures
_MAX_ICON_SIDE = 64
_MAX_ICONS = 100  # more are rather small conversions of the scans


def find_overlays(paths: Sequence[str], notes: Notes, *, has_masks: bool) -> list[str]:
    """Without masks, an overlay must be named exactly like its image, since it may also be a class."""
    words = {path: split_words(remove_extension(notes.shorten(path))) for path in paths}
    overlays = [path for path in paths if not _OVERLAY_WORDS.isdisjoint(words[path])]
    if len(overlays) in (0, len(paths)):
        return []
    ignored = _OVERLAY_WORDS | _IMAGE_WORDS
    names = {path: tuple(word for word in words[path] if word not in ignored) for path in paths}
    if has_masks:
        return overlays
    images = {names[path]: path for path in names.keys() - overlays}
    twins = {path: images[names[path]] for path in overlays if names[path] in images}
    # A folder such as asphalt_overlay beside asphalt is a class, unless its pictures show the same.
    doubtful = [path for path in twins if _is_in_named_folder(path)]
    if doubtful and not any(_show_the_same(path, twins[path]) for path in doubtful[:_COMPARED_PAIRS]):
        notes.warnings.append(
            f"{notes.name_files(doubtful)}: named like overlays, but trained on, since they show other "
            f"things than their namesakes; leave them out with --skip-files, or in {TABLE}"
        )
        return [path for path in twins if not _is_in_named_folder(path)]
    return list(twins)


def _is_in_named_folder(path: str) -> bool:
    words = set(split_words(os.path.basename(os.path.dirname(path))))
    return bool(words & _OVERLAY_WORDS and words - _OVERLAY_WORDS - _IMAGE_WORDS)


def _show_the_same(*paths: str) -> bool:
    """Compares the edges of two pictures. If one is unreadable, the names decide."""
    slopes = []
    for path in paths:
        with suppress(Exception), import_pillow().open(path) as file:  # the survey names a damaged file
            thumbnail = np.asarray(file.convert("L").resize((32, 32)), np.float32)
            slopes.append(np.sign(np.diff(thumbnail)))
    if len(slopes) < 2:
        return True
    agreements = slopes[0] * slopes[1]
    return bool(agreements.sum() >= _MIN_AGREEMENT * np.count_nonzero(agreements))


def find_previews(paths: Sequence[str], notes: Notes) -> list[str]:
    previews = [path for path in paths if not _PREVIEW_WORDS.isdisjoint(split_words(notes.shorten(path)))]
    return previews if len(previews) < len(paths) else []


def find_icons(paths: Sequence[str], scans: Collection[str], notes: Notes) -> list[str]:
    """Returns the pictures beside DICOM that have a viewer's words in their paths, or are few and tiny."""
    stems = {_get_stem(path) for path in paths if path in scans and not is_volume(path)}
    if not stems:
        return []
    pictures = [path for path in paths if path not in scans]
    are_few = len(pictures) < min(len(scans), _MAX_ICONS)
    return [
        path
        for path in pictures
        if not _VIEWER_WORDS.isdisjoint(split_words(notes.shorten(path)))
        or (are_few and _get_stem(path) not in stems and _is_tiny(path))
    ]


def count_stacked_pages(path: str) -> int:
    with suppress(Exception), import_pillow().open(path) as file:  # the survey names a damaged file
        return int(file.n_frames) if file.format == "TIFF" else 1
    return 1


def _get_stem(path: str) -> str:
    return remove_extension(os.path.basename(path))


def _is_tiny(path: str) -> bool:
    with suppress(Exception), import_pillow().open(path) as file:  # the survey names a damaged file
        return bool(max(file.size) <= _MAX_ICON_SIDE)
    return False
