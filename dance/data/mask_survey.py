"""Decodes the masks of a site once, and finds their background and their classes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from dance.data.layout import Layout
from dance.data.mask_pixels import cut_border, list_codes, number_codes, read_masks
from dance.data.notes import Notes
from dance.data.reading import track_progress
from dance.errors import DanceError, UnavailableError

_MIN_BORDER_SHARE = 0.75  # of a code that surrounds the others


class MaskSurvey:
    """``masks`` has the path of each image's mask."""

    def __init__(self, masks: Mapping[str, str], layout: Layout, notes: Notes) -> None:
        self.doubt = ""  # says why no mask is taken, if their background is ambiguous
        self._masks = dict(masks)
        self._layout = layout
        self._notes = notes
        self._codes: dict[str, frozenset[int]] = {}  # of the masks that fit, by image
        self._border_counts: Counter[int] = Counter()

    def read(self, images: Collection[str], *, are_scans: bool) -> tuple[dict[str, str], dict[int, int]]:
        """Returns the masks that can be read and fit their images, and the class of each code."""
        new_images = [image for image in self._masks if image in images and image not in self._codes]
        for image in track_progress(new_images, len(new_images), "checking masks", logs=True):
            self._read_mask(image, are_scans)
        masks = {image: mask for image, mask in self._masks.items() if image in images}
        classes = self._find_classes([self._codes[image] for image in masks]) if masks else {}
        if self._layout.binary_masks:
            classes = {code: min(number, 1) for code, number in classes.items()}
        return ({}, {}) if self.doubt else (masks, classes)

    def _read_mask(self, image: str, is_scan: bool) -> None:
        own_codes: set[int] = set()
        try:
            for _, codes in read_masks(self._masks[image], image, is_scan=is_scan):
                own_codes.update(list_codes(codes))
                self._border_counts.update(cut_border(codes).tolist())
            self._codes[image] = frozenset(own_codes)
        except UnavailableError:
            raise
        except Exception as error:  # the readers may raise any exception for a damaged file
            self._notes.damaged.append(f"{self._masks.pop(image)}: not a mask of its image ({error})")

    def _find_classes(self, codes_by_file: list[frozenset[int]]) -> dict[int, int]:
        [(border, count)] = self._border_counts.most_common(1)
        surrounds = count > _MIN_BORDER_SHARE * self._border_counts.total()
        background = 0 if surrounds and border == 0 else self._layout.mask_background
        if background and not any(background in codes for codes in codes_by_file):
            raise DanceError(
                f"{self._notes.root}: --mask-background {background}: no mask has this value; the commonest "
                f"at their borders is {border}"
            )
        classes = number_codes(codes_by_file, background or 0)
        if background is None and surrounds and classes.get(border):
            self.doubt = (
                f"the masks have {border} at their borders, so none is taken; pass --mask-background "
                f"{border} if that is the background, and otherwise --mask-background 0"
            )
            self._notes.warnings.append(self.doubt)
        return classes
