"""Decodes the masks of a site once, and finds their background and their classes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from dance.base.progress import track_progress
from dance.data.sites.layout import Layout
from dance.data.sites.mask_classes import (
    BACKGROUND,
    Meanings,
    assign_meanings,
    infer_meanings,
    number_codes,
    read_declared_names,
)
from dance.data.sites.mask_pixels import cut_border, has_palette, list_codes, read_masks
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.structures import Outline, choose_structures, list_structures, paint_structures
from dance.errors import DanceError, UnavailableError

_MIN_BORDER_SHARE = 0.75  # of a code that surrounds the others
_MANY_CODES = 16


@dataclass(frozen=True)
class Masks:
    """The fields of a `FolderIndex` that concern masks."""

    masks: Mapping[str, str] = field(default_factory=dict)
    outlines: Mapping[str, tuple[Outline, ...]] = field(default_factory=dict)
    meanings: Meanings = field(default_factory=Meanings)
    earlier_classes: Mapping[int, int] = field(default_factory=dict)


class MaskSurvey:
    """``masks`` has the path of each image's mask, or else ``outlines`` its files of named structures.

    ``words`` are the meanings of codes that a table gives.
    """

    def __init__(
        self,
        masks: Mapping[str, str],
        layout: Layout,
        notes: Notes,
        outlines: Mapping[str, tuple[Outline, ...]] | None = None,
        words: Mapping[int, str] | None = None,
    ) -> None:
        self.doubt = ""  # says why no mask is taken, if their background is ambiguous
        self.failures: dict[str, str] = {}  # by image, why its mask is not taken
        self._outlines = outlines or {}
        self._masks = dict(masks) or {image: files[0].path for image, files in self._outlines.items()}
        self._words = words
        self._layout = layout
        self._notes = notes
        self._codes: dict[str, frozenset[int]] = {}  # of the masks that fit, by image
        self._border_counts: Counter[int] = Counter()
        self._structures = self._choose_structures() if self._outlines else {}

    def read(self, images: Collection[str], *, are_scans: bool) -> Masks:
        """Returns the masks that can be read and fit their images, and what their codes mean."""
        new_images = [image for image in self._masks if image in images and image not in self._codes]
        for image in track_progress(new_images, len(new_images), "checking masks"):
            self._read_mask(image, are_scans)
        masks = {image: mask for image, mask in self._masks.items() if image in images}
        if not masks:
            return Masks()
        codes_by_file = [self._codes[image] for image in masks]
        if self._outlines:
            codes = frozenset().union(*codes_by_file) - {0}
            meanings = Meanings({code: code for code in sorted(codes)}, self._structures)
            earlier_classes = meanings.classes
        else:
            background = self._find_background(codes_by_file)
            meanings = self._find_meanings(codes_by_file, background, next(iter(masks.values())))
            earlier_classes = number_codes(codes_by_file, background)
        if self._layout.binary_masks:
            names = meanings.names if self._outlines else {}  # they tell what to paint
            meanings = replace(meanings, classes=_join_classes(meanings.classes), names=names)
            earlier_classes = _join_classes(earlier_classes)
        outlines = {image: files for image, files in self._outlines.items() if image in masks}
        return Masks() if self.doubt else Masks(masks, outlines, meanings, earlier_classes)

    def _choose_structures(self) -> dict[int, str]:
        names = {name for file in set().union(*self._outlines.values()) for name in list_structures(file)}
        return dict(enumerate(choose_structures(names, self._layout.structures, self._notes), 1))

    def _read_mask(self, image: str, is_scan: bool) -> None:
        own_codes: set[int] = set()
        if self._outlines:
            planes = paint_structures(self._outlines[image], image, self._structures, is_scan=is_scan)
        else:
            planes = read_masks(self._masks[image], image, is_scan=is_scan)
        try:
            for _, codes in planes:
                own_codes.update(list_codes(codes))
                self._border_counts.update(cut_border(codes).tolist())
            self._codes[image] = frozenset(own_codes)
        except UnavailableError:
            raise
        except Exception as error:  # the readers may raise any exception for a damaged file
            self.failures[image] = f"{self._masks.pop(image)}: not a mask of its image ({error})"
            self._notes.damaged.append(self.failures[image])

    def _find_background(self, codes_by_file: list[frozenset[int]]) -> int:
        [(border, count)] = self._border_counts.most_common(1)
        surrounds = count > _MIN_BORDER_SHARE * self._border_counts.total()
        background = 0 if surrounds and border == 0 else self._layout.mask_background
        if background and not any(background in codes for codes in codes_by_file):
            raise DanceError(
                f"{self._notes.root}: --mask-background {background}: no mask has this value; the commonest "
                f"at their borders is {border}"
            )
        is_open = background is None and not self._words
        if is_open and surrounds and number_codes(codes_by_file).get(border):
            self.doubt = (
                f"the masks have {border} at their borders, so none is taken; pass --mask-background "
                f"{border} if that is the background, and otherwise --mask-background 0"
            )
            self._notes.warnings.append(self.doubt)
        return background or 0

    def _find_meanings(self, codes_by_file: list[frozenset[int]], background: int, example: str) -> Meanings:
        codes = frozenset().union(*codes_by_file)
        meanings = infer_meanings(codes_by_file, background, has_palette(example))
        words = dict(self._words or {})
        if self._words is None and not background:
            declared = read_declared_names(example)
            if any(meanings.classes.get(code) for code in declared):
                words = dict.fromkeys(meanings.ignored, "ignore") | declared
        if self._layout.structures is not None:
            names = {word for word in words.values() if word.casefold() not in (BACKGROUND, "ignore")}
            chosen = choose_structures(names, self._layout.structures, self._notes)
            others = [code for code in codes if words.get(code) not in (*chosen, "ignore")]
            words |= dict.fromkeys(others, BACKGROUND)
        if words:
            try:
                return assign_meanings(codes, words)
            except ValueError as error:
                raise DanceError(f"{self._notes.root}: {error}") from None
        is_merged = len(codes) > _MANY_CODES and max(meanings.classes.values()) == 1
        if is_merged and not self._layout.binary_masks:
            self._notes.warnings.append(
                f"the {len(codes) - 1:,} values of the masks are taken for objects of one class; "
                f"--binary-masks confirms that, and {TABLE} can name them as classes"
            )
        return meanings


def _join_classes(classes: Mapping[int, int]) -> dict[int, int]:
    return {code: min(number, 1) for code, number in classes.items()}
