"""Tells the masks of a folder from its images, and pairs them by name.

A file is a mask if its path has a word such as `mask`, and the pixels of such files agree. Neither is enough
alone: `with_mask` may hold photographs, and `sketches` drawings in black and white.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from typing import NamedTuple

from dance.data.common.case_files import find_channels, remove_extension, split_words
from dance.data.common.reading import thin_out
from dance.data.scans.formats import is_volume
from dance.data.scans.slices import SERIES_MASK_REMEDY
from dance.data.sites.layout import NO_MASKS, match_files
from dance.data.sites.mask_pixels import lies_over, list_codes, looks_like_mask, read_masks
from dance.data.sites.notes import Notes
from dance.errors import DanceError

_MASK_WORD = re.compile(
    r"\w*masks?|labels?|labelmaps?|lbl|seg(s|m|mentations?|mented|maps?)?|gts?|gtfine|\w*truths?|anno|\w*annot\w*"
    r"|msk|rois?|manual|contours?|trimaps?"
)
_NEUTRAL_WORD = re.compile(
    r"\w*images?|imgs?|im|imaging|pictures?|photos?|scans?|volumes?|vol|inputs?|originals?|raw|data|ground"
    r"|binary|jpe?g|png"
)
_DRAWING = re.compile(r"sketch|drawing|line.?art|\bedges?\b|silhouette|(train|test)[ab]/", re.IGNORECASE)
_SIGNS = re.compile(r"([+\u2212]|(?<=[^\W_])-(?![^\W_]))")  # as in HER2+ and HER2-
_PAIRING_REMEDY = "name it like its image, or choose it with --mask-files, or an organ with --structures"
_CHOOSING_REMEDY = (
    "choose with --mask-files, or if each is an organ, pass --structures with their names or with '*'"
)
_MAX_JUDGED_GROUPS = 30
_JUDGED_FILES = 3
_TRIED_FILES = 30  # many masks are blank
_MIN_GROUP_FILES = 3
_MAX_SPLITS = 3
_NEARLY_ALL = 0.9
_STRICT_RULES = 4  # the first three keys, and the rule for sequences


class _Name(NamedTuple):
    """The words of a path that an image and its mask have in common."""

    folders: tuple[str, ...]
    stem: tuple[str, ...]


class MaskFinder:
    """``pattern`` is that of `Layout`. ``scans`` are those of the paths that pillow cannot read."""

    def __init__(self, notes: Notes, pattern: str | None, scans: Collection[str]) -> None:
        self._notes = notes
        self._pattern = pattern
        self._scans = scans
        self._doubtful: list[str] = []  # these look like masks, but are not named so
        self._pattern_words = set() if pattern in (None, NO_MASKS) else set(split_words(pattern or ""))

    def find(self, paths: Sequence[str], companions: Collection[str]) -> list[str]:
        """Returns the masks. ``companions`` are known to be no images, so their pixels are not judged."""
        if self._pattern == NO_MASKS:
            return []
        masks = set(self._match_pattern(paths))
        groups = defaultdict(list)
        others = []
        for path in paths:
            hint = self.find_hint(path)
            if hint and path in companions:
                masks.add(path)
            elif hint:
                groups[hint].append(path)
            elif path not in companions and path not in masks:
                others.append(path)
        named_groups = [group for group in groups.values() if self._judge(group)]
        has_named_images = len(named_groups) < len(groups)
        for group in groups.values():
            if not any(group is named_group for named_group in named_groups):
                named_groups += self._find_masks_among_previews(group)
        forms = self._group_by_form(others)
        if len(forms) == 1 and not named_groups:  # these are the images, whatever they look like
            return sorted(masks)
        verdicts = [(group, self._judge(group)) for group in forms]
        has_images = has_named_images or not all(is_mask for _, is_mask in verdicts)
        if has_images:
            masks.update(path for group in named_groups for path in group)
            self._doubtful = [path for group, is_mask in verdicts if is_mask for path in group]
            if self._pattern is not None:  # such as those of a second annotator
                masks.update(path for path in self._doubtful if path not in self._scans)
        return sorted(masks)

    def _find_masks_among_previews(self, paths: Sequence[str]) -> list[list[str]]:
        """A word such as `label` also names paintings of the masks, so each name is judged by itself."""
        paths_by_name = defaultdict(list)
        for path in paths:
            paths_by_name[re.sub(r"\d+", "", os.path.basename(path))].append(path)
        groups = [group for group in paths_by_name.values() if len(group) >= _MIN_GROUP_FILES]
        return [group for group in groups[:_MAX_JUDGED_GROUPS] if len(groups) > 1 and self._judge(group)]

    def choose(self, masks: Sequence[str]) -> Sequence[str]:
        return self._match_pattern(masks) or masks

    def match(self, images: Sequence[str], masks: Sequence[str], *, has_organs: bool) -> dict[str, list[str]]:
        """Returns the masks that are named like each image."""
        masks_by_image, is_loose = self._match_names(images, masks, has_organs=has_organs)
        if self._count_from_zero_alone(images, masks, masks_by_image):
            self._notes.warnings.append(
                "masks count from 0, and images from 1, so none is taken; rename them"
            )
            masks_by_image = {}
        single_masks = [(image, files) for image, files in masks_by_image.items() if len(files) == 1]
        for image, own in islice(single_masks, int(is_loose)):
            example = f"{self._notes.shorten(image)} with {self._notes.shorten(own[0])}"
            self._notes.warnings.append(f"masks are paired only by their numbers or folders, as {example}")
        return masks_by_image

    def are_organs(self, masks_by_image: Mapping[str, Sequence[str]], *, wants_all: bool) -> bool:
        """Returns whether an image has several masks, or all masks have words that their images lack."""
        if any(masks[1:] for masks in masks_by_image.values()):
            return True
        if wants_all and any(map(self._has_classes, thin_out(list(masks_by_image.items()), _TRIED_FILES))):
            return False
        return all(
            set(filter(str.isalpha, self._reduce_name(mask, has_channel=False).stem)).difference(
                _join_words(self._reduce_name(image, has_channel=False))
            )
            for image, [mask] in masks_by_image.items()
        )

    def _has_classes(self, pair: tuple[str, Sequence[str]]) -> bool:
        image, [mask] = pair
        with suppress(Exception):  # the survey names the cause
            planes = read_masks(mask, image, is_scan=image in self._scans)
            return len({code for _, codes in planes for code in list_codes(codes)} - {0}) > 1
        return False

    def pair(self, masks_by_image: Mapping[str, Sequence[str]]) -> dict[str, str]:
        """Returns the mask of each image that has exactly one."""
        ambiguous = [image for image, own in masks_by_image.items() if len(own) > 1]
        if ambiguous:
            text = f"several masks fit, so none is taken; {_CHOOSING_REMEDY}"
            self._notes.warnings.append(f"{self._notes.name_files(ambiguous)}: {text}")
        return {image: own[0] for image, own in masks_by_image.items() if len(own) == 1}

    def note_unpaired(
        self, masks: Iterable[str], image: str, masks_by_image: Mapping[str, Sequence[str]]
    ) -> None:
        """``image`` is any one of the folder's."""
        rivals = {mask for own in masks_by_image.values() if own[1:] for mask in own}
        has_series = not masks_by_image and image in self._scans and not is_volume(image)
        for mask in masks:
            remedy = SERIES_MASK_REMEDY if has_series and mask in self._scans else _PAIRING_REMEDY
            remedy = _CHOOSING_REMEDY if mask in rivals else remedy
            self._notes.skip(mask, f"with a mask that is paired with no image; {remedy}")

    def drop_masks_of(self, skipped: Sequence[str], images: Sequence[str], masks: Sequence[str]) -> list[str]:
        """Returns the masks but those that are named exactly like a skipped file, and like no image."""
        if not (skipped and masks):
            return list(masks)
        reduce_name = partial(self._reduce_name, has_channel=False)
        names = set(map(reduce_name, skipped)).difference(map(reduce_name, images))
        return [mask for mask in masks if reduce_name(mask) not in names]

    def _match_pattern(self, paths: Sequence[str]) -> list[str]:
        if self._pattern is None or self._pattern == NO_MASKS:
            return []
        return match_files("--mask-files", self._pattern, paths, self._notes)

    def find_hint(self, path: str) -> str:
        """Returns what the files of one kind of mask share: a folder's name or a word. Empty for none."""
        *folders, name = self._notes.shorten(path).split(os.sep)
        words = [word for word in split_words(remove_extension(name)) if _MASK_WORD.fullmatch(word)]
        hints = [folder for folder in folders if any(map(_MASK_WORD.fullmatch, split_words(folder)))]
        return re.sub(r"\d+", "", "/".join([*hints, *words]))

    def _group_by_form(self, paths: Sequence[str]) -> list[list[str]]:
        """Returns the largest groups of paths that differ only in numbers, or else lie in like folders."""
        forms = [re.sub(r"\d+", "0", self._notes.shorten(path)) for path in paths]
        counts = Counter(forms)
        groups = defaultdict(list)
        for path, form in zip(paths, forms, strict=True):
            groups[form if counts[form] >= _MIN_GROUP_FILES else os.path.dirname(form)].append(path)
        return sorted(groups.values(), key=len, reverse=True)[:_MAX_JUDGED_GROUPS]

    def _judge(self, paths: Sequence[str]) -> bool:
        """Returns whether the first few files that are not blank are all masks."""
        verdicts = (
            looks_like_mask(path, is_scan=path in self._scans) for path in thin_out(paths, _TRIED_FILES)
        )
        first_verdicts = islice((verdict for verdict in verdicts if verdict is not None), _JUDGED_FILES)
        return next(first_verdicts, False) and all(first_verdicts)

    def check_doubtful(self, classes: Mapping[str, str], candidates: Sequence[str]) -> None:
        """Warns of training images that look like masks. Raises DanceError if they fit other candidates."""
        paths = [path for path in self._doubtful if path in classes]
        if not paths:
            return
        folder, name = os.path.split(self._notes.shorten(paths[0]))
        ending = re.search(r"[-_ ][^-_ ]*[^\W\d_][^-_ ]*\.[^.]+$", name)
        pattern = f"*{ending[0]}" if ending else re.sub(r"\d+", "*", os.path.join(folder, name))
        if sum(fnmatchcase(path, f"*/{pattern}") for path in paths) * _MAX_SPLITS < len(paths):
            plain_pattern = os.path.join(re.sub(r"\d+", "*", folder), f"*{os.path.splitext(name)[1]}")
            if not any(fnmatchcase(path, f"*/{plain_pattern}") for path in set(candidates).difference(paths)):
                pattern = plain_pattern
        text = f"{self._notes.name_files(paths)} look like masks; if they are, pass --mask-files '{pattern}'"
        other_classes = {classes[path] for path in classes.keys() - paths}
        are_a_class = bool(other_classes) and other_classes.isdisjoint(classes[path] for path in paths)
        if not are_a_class and self._fit_images(paths, sorted(set(candidates).difference(paths))):
            raise DanceError(
                f"{self._notes.root}: {text}, and otherwise --mask-files {NO_MASKS} or --skip-files"
            )
        self._notes.warnings.append(text)

    def _fit_images(self, paths: Sequence[str], images: Sequence[str]) -> bool:
        """Drawings may be numbered like photographs too, so the pixels and the words must agree."""
        masks_by_image, is_loose = self._match_names(images, paths)
        pairs = {mask: image for image, own in masks_by_image.items() for mask in own}
        has_case_folders = len({os.path.commonpath(pair) for pair in pairs.items()}) > _MAX_SPLITS
        if is_loose and not has_case_folders:
            pairs = {mask: image for mask, image in pairs.items() if image in self._scans}
        images_by_stem = {remove_extension(image): image for image in images}
        for path in paths:
            if image := images_by_stem.get(re.sub(r"[-_ ][^-_ ]*$", "", path)):
                pairs[path] = image
        if 2 * len(pairs) <= len(paths) or _DRAWING.search(self._notes.shorten(paths[0])):
            return False
        tried = thin_out(list(pairs.items()), _JUDGED_FILES)
        return any(image in self._scans or lies_over(mask, image) for mask, image in tried)

    def _match_names(
        self, images: Sequence[str], masks: Sequence[str], *, has_organs: bool = False
    ) -> tuple[dict[str, list[str]], bool]:
        """Takes the strictest rule that pairs about as many as any. Also returns whether it ignores words."""
        channels = find_channels(images)
        image_names = {path: self._reduce_name(path, has_channel=path in channels) for path in images}
        mask_names = {path: self._reduce_name(path, has_channel=False) for path in masks}
        results = [_match_by_key(make_key, image_names, mask_names) for make_key in _KEYS]
        results.insert(1, _match_sequences(image_names, mask_names))
        least = _NEARLY_ALL * max(map(len, results))
        if has_organs and len(organs := _match_organs(image_names, mask_names)) >= least:
            return organs, False
        rule = next(rule for rule, result in enumerate(results) if len(result) >= least)
        return results[rule], rule >= _STRICT_RULES

    def _count_from_zero_alone(
        self, images: Sequence[str], masks: Sequence[str], masks_by_image: Mapping[str, Sequence[str]]
    ) -> bool:
        """Returns whether the mask 0 and an image are left over, so that all pairs are off by one."""
        left_masks = set(masks).difference(*masks_by_image.values())
        has_zero = any(map(self._ends_with_zero, left_masks)) and not any(map(self._ends_with_zero, images))
        return has_zero and len(masks_by_image) < len(images) <= len(masks)

    def _ends_with_zero(self, path: str) -> bool:
        return self._reduce_name(path, has_channel=False).stem[-1:] == ("0",)

    def _reduce_name(self, path: str, *, has_channel: bool) -> _Name:
        *folders, name = self._notes.shorten(path).split(os.sep)
        stem = remove_extension(name)
        if has_channel:
            stem = stem.rpartition("_")[0]
        stem = re.sub(r"(\d\D*mask)[-_ ]?\d{1,2}$", r"\1", stem)  # a second mask of one image
        folder_words = [" ".join(self._keep_words(folder)) for folder in folders]
        return _Name(tuple(filter(None, folder_words)), self._keep_words(stem))

    def _keep_words(self, text: str) -> tuple[str, ...]:
        return tuple(
            word.lstrip("0") or "0"
            for part in _SIGNS.split(text)
            for word in ([part] if part in ("+", "-", "\u2212") else split_words(part))
            if not (
                _MASK_WORD.fullmatch(word) or _NEUTRAL_WORD.fullmatch(word) or word in self._pattern_words
            )
        )


def _list_numbers(words: Sequence[str]) -> tuple[str, ...]:
    return tuple(filter(str.isdecimal, words))


_KEYS: tuple[Callable[[_Name], Hashable], ...] = (
    lambda name: name,
    lambda name: (name.folders[-1:], name.stem),
    lambda name: name.stem,
    lambda name: (name.folders, _list_numbers(name.stem)),
    lambda name: _list_numbers(_join_words(name)),
    lambda name: (name.folders[:1], _list_numbers(name.stem)[:1]),
    lambda name: (_list_numbers(" ".join(name.folders).split()), _list_numbers(name.stem)[:1]),
    lambda name: _list_numbers(name.stem)[:1],
    lambda name: name.folders,
)


def _match_by_key(
    make_key: Callable[[_Name], Hashable], images: Mapping[str, _Name], masks: Mapping[str, _Name]
) -> dict[str, list[str]]:
    """Returns the masks of each image whose key no other image has."""
    masks_by_key = _group_by(make_key, masks)
    return {
        paths[0]: masks_by_key[key]
        for key, paths in _group_by(make_key, images).items()
        if len(paths) == 1 and key in masks_by_key
    }


def _match_sequences(images: Mapping[str, _Name], masks: Mapping[str, _Name]) -> dict[str, list[str]]:
    """The volumes P1_t1 and P1_flair share the mask P1_seg."""
    masks_by_name = _group_by(lambda name: name, masks)
    masks_by_name.pop(_Name((), ()), None)
    masks_by_image = {}
    for path, name in images.items():
        for length in range(len(name.stem) + 1 if is_volume(path) else 0):
            prefix = _Name(name.folders, name.stem[:length])
            if prefix in masks_by_name:
                masks_by_image[path] = masks_by_name[prefix]
    return masks_by_image


def _match_organs(images: Mapping[str, _Name], masks: Mapping[str, _Name]) -> dict[str, list[str]]:
    """An organ's own words and numbers follow those of its image, or of a folder that has only that."""
    owners = _group_by(lambda name: _join_words(name._replace(stem=())), images)
    owners |= _group_by(_join_words, images)
    masks_by_image = defaultdict(list)
    for path, name in masks.items():
        words = _join_words(name)
        starts = (words[:length] for length in range(len(words), 0, -1))
        for image in next((owners[start] for start in starts if len(owners.get(start, ())) == 1), ()):
            masks_by_image[image].append(path)
    return dict(masks_by_image)


def _join_words(name: _Name) -> tuple[str, ...]:
    return (*" ".join(name.folders).split(), *name.stem)


def _group_by(make_key: Callable[[_Name], Hashable], names: Mapping[str, _Name]) -> dict[Hashable, list[str]]:
    groups: dict[Hashable, list[str]] = {}
    for path, name in names.items():
        groups.setdefault(make_key(name), []).append(path)
    return groups
