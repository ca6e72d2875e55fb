"""Places and decodes the masks of a site once, and finds their background and their classes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial

from dance.base.progress import track_progress
from dance.data.common.class_names import match_spellings
from dance.data.common.images import format_count
from dance.data.scans.formats import is_volume
from dance.data.sites.layout import Layout
from dance.data.sites.mask_classes import (
    BACKGROUND,
    Meanings,
    assign_meanings,
    infer_meanings,
    number_codes,
)
from dance.data.sites.mask_pixels import cut_border, has_palette, list_codes, read_masks
from dance.data.sites.notes import TABLE, Notes
from dance.data.sites.structures import (
    ALL,
    LACKS_ALL,
    LACKS_SOME,
    Outline,
    Placement,
    choose_structures,
    find_format,
    group_images,
    has_structures,
    list_structures,
    name_like_file,
    paint_structures,
)
from dance.errors import DanceError, UnavailableError

_MIN_BORDER_SHARE = 0.75  # of a code that surrounds the others
_MANY_CODES = 16


MaskFiles = Mapping[str, tuple[Outline, ...]]  # by image


@dataclass(frozen=True)
class Masks:
    """The fields of a `FolderIndex` that concern masks."""

    masks: Mapping[str, str] = field(default_factory=dict)
    outlines: MaskFiles = field(default_factory=dict)
    meanings: Meanings = field(default_factory=Meanings)
    earlier_classes: Mapping[int, int] = field(default_factory=dict)
    numbers: Mapping[str, Collection[int]] = field(default_factory=dict)  # of each image's outlined slices
    has_background: bool = True


@dataclass
class _Content:
    """What the mask of one image holds."""

    files: tuple[Outline, ...]
    structures: Mapping[int, str]  # with which it was painted
    codes: frozenset[int] = frozenset()
    numbers: set[int] = field(default_factory=set)  # of its slices
    bare_numbers: set[int] = field(default_factory=set)  # of those that lack all structures
    border_counts: Counter[int] = field(default_factory=Counter)
    failure: str = ""


class MaskSurvey:
    """An image has one mask of values, or files of named structures. ``scans`` are no pictures."""

    def __init__(self, layout: Layout, notes: Notes, scans: Collection[str]) -> None:
        self.doubt = ""  # says why no mask is taken, if their background is ambiguous
        self._layout = layout
        self._notes = notes
        self._scans = scans
        self._contents: dict[str, _Content] = {}  # by image
        self._own_names: dict[str, Collection[str] | None] = {}  # by file; None for one that has only values

    def place(self, masks: MaskFiles, skipped: Collection[str]) -> tuple[MaskFiles, dict[str, str]]:
        """Gives SEG, RTSTRUCT and COCO their parts. Also returns why a file is not wholly placed.

        It drops an image of which its files say nothing.
        """
        images_by_file = defaultdict(list)
        for image, files in masks.items():
            for path in filter(self.names_structures, dict.fromkeys(file.path for file in files)):
                images_by_file[path].append(image)
        group_by = cache(partial(group_images, skipped))
        placements = {}
        for path, images in track_progress(images_by_file.items(), len(images_by_file), "placing outlines"):
            reader = find_format(path)
            assert reader is not None
            try:
                placements[path] = reader.place(path, images, group_by(reader.list_keys))
            except Exception as error:  # the readers may raise any exception for a damaged file
                placements[path] = Placement(faults=[("", f"it does not fit its images ({error})")])
        placed: dict[str, tuple[Outline, ...]] = defaultdict(tuple)
        for image, files in masks.items():
            for file in files:
                if file.path not in placements:
                    placed[image] += (file,)
                elif parts := placements[file.path].parts.get(image):
                    placed[image] += (Outline(file.path, parts=tuple(parts)),)
        return dict(placed), self._report(placements)

    def _report(self, placements: Mapping[str, Placement]) -> dict[str, str]:
        """Notes the warnings, and returns the faults that concern the chosen structures."""
        choice = self._layout.structures
        reasons = {}
        paths_by_warning = defaultdict(list)
        for path, placement in placements.items():
            for warning in placement.warnings:
                paths_by_warning[warning].append(path)
            names = {name for name, _ in placement.faults}
            if choice not in (None, ALL):
                names = {"", *match_spellings(names, str(choice).split("|"))}
            if faults := [reason for name, reason in placement.faults if name in names]:
                others = f", and {format_count(len(faults) - 1, 'more outline')} cannot be placed"
                reasons[path] = faults[0] + others * (len(faults) > 1)
        self._notes.warnings += [
            f"{self._notes.name_files(x)}: {text}" for text, x in paths_by_warning.items()
        ]
        return reasons

    def names_structures(self, path: str) -> bool:
        return self._list_own_names(path) is not None

    def check(self, masks: MaskFiles) -> dict[str, str]:
        """Decodes the masks, unless it has done so. Returns the cause for each image that they do not fit."""
        outlines = self._name_outlines(masks)
        structures = self._choose_structures(outlines)
        checked = {
            x: content.files for x, content in self._contents.items() if content.structures == structures
        }
        new_images = [image for image, files in masks.items() if checked.get(image) != files]
        new_images.sort(key=lambda image: masks[image][0].path)  # so that a file is parsed once
        for image in track_progress(new_images, len(new_images), "checking masks"):
            path = masks[image][0].path
            self._contents[image] = _Content(masks[image], structures)
            try:
                self._decode(image, path, outlines)
            except UnavailableError:
                raise
            except Exception as error:  # the readers may raise any exception for a damaged file
                self._contents[image].failure = str(error) or type(error).__name__
        return {image: self._contents[image].failure for image in masks if self._contents[image].failure}

    def read(self, masks: MaskFiles, words: Mapping[int, str]) -> Masks:
        """Returns what the codes of checked masks mean. ``words`` are the meanings that the table gives."""
        if not masks:
            return Masks()
        codes_by_file = [self._contents[image].codes for image in masks]
        codes = frozenset().union(*codes_by_file)
        outlines = self._name_outlines(masks)
        is_complete = words.get(0, "").casefold() == BACKGROUND
        if outlines:
            unknown = {LACKS_ALL} if self._layout.binary_masks else {LACKS_SOME, LACKS_ALL}
            meanings = Meanings(
                {code: code if code < LACKS_SOME else 0 for code in sorted(codes - {0})},
                self._choose_structures(outlines),
                frozenset() if is_complete else codes & unknown,
            )
            earlier_classes = meanings.classes
        else:
            background, inferred = self.infer(masks, has_words=bool(words))
            meanings = self._apply_words(codes, inferred, dict(words))
            earlier_classes = number_codes(codes_by_file, background)
        if self._layout.binary_masks:
            names = meanings.names if outlines else {}  # they tell what to paint
            meanings = replace(meanings, classes=_join_classes(meanings.classes), names=names)
            earlier_classes = _join_classes(earlier_classes)
        if self.doubt:
            return Masks()
        contents = {image: self._contents[image] for image in masks}
        numbers = {
            image: x.numbers if is_complete else x.numbers - x.bare_numbers for image, x in contents.items()
        }
        paths = {image: files[0].path for image, files in masks.items() if numbers[image]}
        if lacking := [x for x in outlines if contents[x].codes & meanings.ignored]:
            self._notes.warnings.append(
                f"{self._notes.name_files(lacking)}: not all structures are outlined, so unmarked pixels are "
                "ignored; if the others are absent there, write 0=background into the `mask values` of "
                f"{TABLE}"
            )
        has_background = not outlines or 0 in codes or LACKS_SOME not in meanings.ignored
        return Masks(
            paths,
            {x: outlines[x] for x in paths if outlines},
            meanings,
            earlier_classes,
            numbers,
            has_background,
        )

    def have_values(self, masks: MaskFiles) -> bool:
        return bool(masks) and not self._name_outlines(masks)

    def infer(self, masks: MaskFiles, *, has_words: bool = False) -> tuple[int, Meanings]:
        """Returns the background and the classes that the pixels of checked masks of values suggest."""
        border_counts: Counter[int] = Counter()
        for image in masks:
            border_counts.update(self._contents[image].border_counts)
        codes_by_file = [self._contents[image].codes for image in masks]
        background = self._find_background(codes_by_file, border_counts, has_words)
        example = next(iter(masks.values()))[0].path
        return background, infer_meanings(
            codes_by_file, background, has_palette(example), are_volumes=is_volume(example)
        )

    def _name_outlines(self, masks: MaskFiles) -> dict[str, tuple[Outline, ...]]:
        """Returns the files of the images whose structures have names."""
        return {
            image: tuple(map(self._name_outline, files))
            for image, files in masks.items()
            if files[1:] or files[0].name or self.names_structures(files[0].path)
        }

    def _name_outline(self, file: Outline) -> Outline:
        return file if file.name or self.names_structures(file.path) else name_like_file(file.path)

    def _list_own_names(self, path: str) -> Collection[str] | None:
        if path not in self._own_names:
            self._own_names[path] = list_structures(path) if has_structures(path) else None
        return self._own_names[path]

    def _choose_structures(self, outlines: MaskFiles) -> dict[int, str]:
        if not outlines:
            return {}
        files = set().union(*outlines.values())
        names = {name for file in files for name in self._list_own_names(file.path) or [file.name] if name}
        return dict(enumerate(choose_structures(names, self._layout.structures, self._notes), 1))

    def _decode(self, image: str, path: str, outlines: MaskFiles) -> None:
        content = self._contents[image]
        if image in outlines:
            planes = paint_structures(
                outlines[image], image, content.structures, is_scan=image in self._scans
            )
        elif outlines:
            raise ValueError(
                "it has values, and other masks have names; in a table write NAME=PATH in all rows"
            )
        else:
            planes = read_masks(path, image, is_scan=image in self._scans)
        for number, codes in planes:
            own_codes = list_codes(codes)
            content.codes = content.codes.union(own_codes)
            content.numbers.add(number)
            if image in outlines and own_codes == [LACKS_ALL]:
                content.bare_numbers.add(number)
            content.border_counts.update(cut_border(codes).tolist())

    def _find_background(
        self, codes_by_file: list[frozenset[int]], border_counts: Counter[int], has_words: bool
    ) -> int:
        [(border, count)] = border_counts.most_common(1)
        surrounds = count > _MIN_BORDER_SHARE * border_counts.total()
        background = 0 if surrounds and border == 0 else self._layout.mask_background
        if background and not any(background in codes for codes in codes_by_file):
            raise DanceError(
                f"{self._notes.root}: --mask-background {background}: no mask has this value; the commonest "
                f"at their borders is {border}"
            )
        is_open = background is None and not has_words
        if is_open and surrounds and number_codes(codes_by_file).get(border):
            self.doubt = (
                f"the masks have {border} at their borders, so none is taken; pass --mask-background "
                f"{border} if that is the background, and otherwise --mask-background 0"
            )
            self._notes.warnings.append(self.doubt)
        return background or 0

    def _apply_words(self, codes: frozenset[int], meanings: Meanings, words: dict[int, str]) -> Meanings:
        if self._layout.structures not in (None, ALL):
            names = {word for word in words.values() if word.casefold() not in (BACKGROUND, "ignore")}
            chosen = choose_structures(names, self._layout.structures, self._notes)
            others = [code for code in codes if words.get(code) not in (*chosen, "ignore")]
            words |= dict.fromkeys(others, BACKGROUND)
        if words:
            try:
                return assign_meanings(codes, words, meanings.classes)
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
