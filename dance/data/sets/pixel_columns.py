"""Decides which columns of a table are the pixels, and which are the labels.

The pixels are a square number of columns. The others are *extra*: labels, an index, file names and the like.
Headings tell them apart where they can, and values otherwise.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.tables import ERROR_CELL
from dance.data.common.key_names import keep_letters, means_labels
from dance.data.common.label_text import is_missing
from dance.data.sets.pixel_cells import Cells
from dance.data.sets.pixel_rows import MIN_PIXELS

_CLASS_HEADING = re.compile(
    "category|diagnosis|dx|breed|species|digit|letter|character|emotion|(label|class)id"
)
# The headings of row numbers: none in spreadsheets, "Unnamed: 0" in pandas, "X" in R.
_ROW_NUMBER_HEADINGS = ("", "index", "unnamed", "x", "row", "nr", "no")
_SPLIT = "(train(ing)?|test(ing)?|val(id(ation|ate)?)?|dev|eval(uation)?|holdout|heldout)"
_DIVISION = "(split|partition|k?fold|subset)s?"
_SPLIT_NAME = re.compile(f"(public|private)?{_SPLIT}+(set|data)?|{_DIVISION}|extra|unlabell?ed|unused")
_SPLIT_HEADING = re.compile(
    f"(data|dataset|cv|official|strat|{_SPLIT}*)({_DIVISION}|set)(id|idx|index|name|no|num|number)?"
    f"|(is|in|for){_SPLIT}(image|img|set)?"
)
# Among those, the ones that are as usual for the kind of an image.
_SET_HEADING = re.compile("(data)?(sub)?sets?(id|idx|index|name|no|num|number)?|folds?(id|name)?")
_ID_HEADING = re.compile(r".*(id|idx|index|file|filename|path)|level|rownames?")
# Among those, the ids of something that several images may show, such as person_id.
_GROUP_ID_HEADING = re.compile(r"(?!(image|img|photo|picture|sample|row|record|file)?id$).*id|level")
# With this share of words a column has names, such as 0 to 9 and A to F. Fewer words are faults in numbers.
_MIN_WORD_SHARE = 0.2
_NUM_SAMPLE_ROWS = 2000  # These decide where labels without a heading are.
# A value that fills more of a column than this is the background of the images.
_MAX_CLASS_SHARE = 0.75
_MAX_CLASS_LEVEL = 1 / 8  # of the brightest pixel
_MIN_INDEX_ROWS = 20  # Fewer distinct values may be labels.
_MAX_SCATTERED_CLASSES = 32  # whose numbers have gaps
_MAX_SINGLE_IMAGE_CLASSES = 99  # A font has one image for each of ASCII's 95 characters.
_MAX_CLASS_NUMBER = 1 << 24  # float32 cannot tell larger ones apart
_MIN_VARIANCE_RATIO = 3.0  # between classes and between images; it is about 1 by chance
_LISTS_SPLITS = "it lists splits; if it has classes, name it label"
_TELLS_ROWS_APART = "it tells the rows apart; if it has classes, name it label"


@dataclass(kw_only=True)
class Roles:
    """The columns of a table by what they hold.

    Attributes:
        labels: No column, one, or several that are one-hot.
        unused: The extra columns that a user may miss, each with the reason.
        is_guess: Whether another column could be the labels, or these could be an index.
        has_doubtful_labels: Whether they look like an index or like splits, but nothing else gives any.
        doubtful_pixel: A column like labels in a table without extra columns, which may have lost a pixel.
    """

    pixels: list[int]
    labels: list[int] = field(default_factory=list)
    unused: dict[int, str] = field(default_factory=dict)
    is_guess: bool = False
    has_doubtful_labels: bool = False
    doubtful_pixel: int | None = None


def find_roles(cells: Cells, *, takes_runner_up: bool = False) -> Roles:
    """Raises TableError if the pixels are no square number, or if several columns could be the labels.

    Where only values tell the labels from the pixels, earlier versions may have chosen another column. With
    ``takes_runner_up`` that one has the labels.
    """
    columns = [column for column in range(cells.values.shape[1]) if not _is_blank(cells, column)]
    roles = Roles(pixels=_find_pixels_by_headings(cells))
    if not roles.pixels:
        roles = _find_pixels_by_values(cells, columns, takes_runner_up)
    extra_columns = sorted(set(columns).difference(roles.pixels, roles.unused))
    _choose_labels(cells, extra_columns, roles)
    if not roles.labels and set(columns).difference(roles.pixels) == {0} and _may_have_classes(cells, 0):
        roles.labels = [0]  # the usual form of a row: a label, and then the pixels
        roles.has_doubtful_labels = True
        roles.unused.pop(0, None)
    for column in set(range(cells.values.shape[1])).difference(columns, roles.pixels):
        if cells.get_heading(column) or roles.pixels[0] < column < roles.pixels[-1]:
            roles.unused[column] = "it is empty"
    roles.pixels = _order_by_headings(cells, roles.pixels)
    return roles


def is_absent(cell: str) -> bool:
    """Returns whether a cell stands for a missing value, or is the error of a spreadsheet's formula."""
    return is_missing(cell) or ERROR_CELL.fullmatch(cell) is not None


def find_words(cells: Cells, column: int) -> list[int]:
    """Returns the rows in which a column has neither a number nor a missing value."""
    is_no_number = np.isnan(cells.values[:, column]).tolist()
    texts = cells.texts.get(column, {})
    return [row for row, text in texts.items() if is_no_number[row] and not is_absent(text)]


def has_names(cells: Cells, column: int) -> bool:
    if column not in cells.texts:
        return False
    num_rows = len(cells.values)
    return len(find_words(cells, column)) >= max(_MIN_WORD_SHARE * num_rows, min(num_rows, 2))


def _is_blank(cells: Cells, column: int) -> bool:
    texts = cells.texts.get(column, {})
    return len(texts) == len(cells.values) and not any(texts.values())


def _count_surplus(num_columns: int) -> int:
    """Returns by how many columns this is more than a square."""
    return num_columns - math.isqrt(num_columns) ** 2


def _is_image_size(num_columns: int) -> bool:
    return num_columns >= MIN_PIXELS and not _count_surplus(num_columns)


def _find_pixels_by_headings(cells: Cells) -> list[int]:
    """Returns the columns whose headings differ only in numbers, if they are as many as an image has."""
    if not cells.headings:
        return []
    stems = list(map(_mask_numbers, cells.headings))
    usual_stem, count = Counter(stems).most_common(1)[0]
    if not _is_image_size(count) or 2 * count <= len(stems):
        return []
    pixels = [column for column, stem in enumerate(stems) if stem == usual_stem]
    others = [stem for stem in stems if stem != usual_stem]
    # The odd headings may belong to a larger image.
    num_unnamed = sum(not means_labels(stem) for stem in others)
    return [] if num_unnamed and _is_image_size(count + num_unnamed) else pixels


def _order_by_headings(cells: Cells, columns: list[int]) -> list[int]:
    """Undoes a sorting such as pixel1, pixel10, pixel2. Headings such as 1x2 may name either axis first."""
    headings = [cells.get_heading(column) for column in columns]
    if len(set(map(_mask_numbers, headings))) > 1:
        return columns
    numbers = [tuple(map(int, re.findall(r"\d+", heading))) for heading in headings]
    transposed_numbers = [heading_numbers[::-1] for heading_numbers in numbers]
    if len(set(numbers)) < len(numbers) or transposed_numbers == sorted(transposed_numbers):
        return columns
    return [column for _, column in sorted(zip(numbers, columns, strict=True))]


def _mask_numbers(heading: str) -> str:
    return re.sub(r"\d+", "0", heading)


def _find_pixels_by_values(cells: Cells, columns: Sequence[int], takes_runner_up: bool) -> Roles:
    """Removes named labels, text, an index and unnamed labels from the columns, until an image remains."""
    pixels = [column for column in columns if not has_names(cells, column)]
    named_columns = [column for column in pixels if _is_headed_as_labels(cells, column)]
    has_labels = bool(named_columns)
    pixels = [column for column in pixels if column not in named_columns]
    roles = Roles(pixels=pixels)
    for column in dict.fromkeys([*pixels[:2], *pixels[-2:]]):
        surplus = _count_surplus(len(pixels))
        if surplus > (0 if has_labels else 1) and _counts_rows(cells, pixels, column):
            pixels.remove(column)
            roles.unused[column] = _TELLS_ROWS_APART
    if _count_surplus(len(pixels)) == 1 and len(pixels) > MIN_PIXELS and not has_labels:
        positions, roles.is_guess = _locate_labels(_sample_rows(cells, pixels))
        del pixels[positions[-1] if takes_runner_up else positions[0]]
    elif len(pixels) == len(columns) and _is_image_size(len(pixels)):
        sample = _sample_rows(cells, pixels)
        is_conspicuous = _find_conspicuous(sample)
        for position in (0, len(pixels) - 1):
            if is_conspicuous[position] and _looks_like_classes(sample, position):
                roles.doubtful_pixel = pixels[position]
    if not _is_image_size(len(pixels)):
        raise cells.make_error(
            0,
            f"{len(pixels)} columns of numbers are not the pixels of a square grey image; name the pixels "
            "pixel0, pixel1, ... in a header, or save other images with numpy.savez(file, images=..., "
            "labels=...)",
        )
    return roles


def _sample_rows(cells: Cells, columns: Sequence[int]) -> NDArray[np.float64]:
    """Returns rows from all over the table, which may be sorted by class."""
    num_rows = len(cells.values)
    rows = np.random.default_rng(0).choice(num_rows, min(num_rows, _NUM_SAMPLE_ROWS), replace=False)
    return cells.values[rows].take(columns, axis=1).astype(np.float64)


def _find_conspicuous(values: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Returns which columns are as small as classes. Among fractions, integers of any size stand out."""
    if not _are_integers(values):
        return np.ones(values.shape[1], bool)
    highest_values = np.nan_to_num(values, posinf=0).max(axis=0)
    is_small: NDArray[np.bool_] = highest_values <= _MAX_CLASS_LEVEL * highest_values.max()
    return is_small


def _is_headed_as_labels(cells: Cells, column: int) -> bool:
    heading = keep_letters(cells.get_heading(column))
    return means_labels(heading) or _CLASS_HEADING.fullmatch(heading) is not None


def _counts_rows(cells: Cells, columns: Sequence[int], column: int) -> bool:
    """Returns whether one of these columns is an index: distinct integers, in order or unlike pixels."""
    values = cells.values[:, column].astype(np.float64)
    if len(set(cells.list_texts(column))) < len(values) or not _are_integers(values):
        return False
    if (np.diff(values) >= 0).all():
        return True
    middle_column = columns[len(columns) // 2]
    return _differ(values, cells.values[:, middle_column])


def _locate_labels(values: NDArray[np.float64]) -> tuple[list[int], bool]:
    """Returns where the one column that is no pixel may be, likeliest first, and whether that is a guess.

    The first column is the usual place, so another needs evidence: values like classes, and unlike those of
    the neighbouring columns.
    """
    last = values.shape[1] - 1
    if _looks_like_classes(values, 0):
        return [0], _looks_like_classes(values, last)
    finite_values = values[np.isfinite(values)]
    if not len(finite_values):
        return [0], True
    is_conspicuous = _find_conspicuous(values)
    is_background = np.isin(values[:, 0], (finite_values.min(), finite_values.max()))
    may_be_labels = _has_class_values(values[:, 0]) or _differ(values[:, 0], values[:, 1])
    first_is_pixel = is_background.mean() > _MAX_CLASS_SHARE or not may_be_labels
    if _looks_like_classes(values, last) and (is_conspicuous[last] or first_is_pixel):
        return _rank_with_first(values, last), True
    positions = [int(position) for position in np.flatnonzero(is_conspicuous)]
    positions = [position for position in positions if _looks_like_classes(values, position)]
    if len(positions) == 1 and first_is_pixel:
        return _rank_with_first(values, positions[0]), True
    only_last_has_integers = _are_integers(values[:, last]) and not _are_integers(values[:, 0])
    return ([last, 0] if only_last_has_integers else [0]), True


def _rank_with_first(values: NDArray[np.float64], position: int) -> list[int]:
    return [position, 0] if _outweighs_first(values, position) else [0, position]


def _outweighs_first(values: NDArray[np.float64], position: int) -> bool:
    """Returns whether a column like classes is more probably the labels than the first column.

    One class that dominates looks like the background in a corner, and dark noise looks like classes. But
    only labels tell something about the images.
    """
    first_column = values[:, 0]
    num_classes = len(np.unique(first_column[np.isfinite(first_column)]))
    if num_classes < 2 or not _has_class_values(first_column, max_share=1.0):
        return True
    if _is_first_like_second(values):  # brightness would explain more of the images than any classes do
        return True
    images = np.nan_to_num(np.delete(values, [0, position], axis=1), posinf=0, neginf=0)
    first_share = _compute_explained_share(first_column, images)
    other_share = _compute_explained_share(values[:, position], images)
    if first_share == other_share:
        return not _find_conspicuous(values)[0]
    return other_share > first_share


def _is_first_like_second(values: NDArray[np.float64]) -> bool:
    """Returns whether the first two columns are like adjacent pixels, in their range or row by row."""
    first, second = np.nan_to_num(values[:, :2], posinf=0, neginf=0).T
    if _has_class_values(first) and not _find_conspicuous(values)[0] and not _differ(first, second):
        return True
    return bool(np.abs(first - second).sum() < np.abs(first - np.median(first)).sum())


def _compute_explained_share(column: NDArray[np.float64], images: NDArray[np.float64]) -> float:
    """Returns the share of the images' variance between the classes of a column; 0 if chance explains it."""
    deviations = images - images.mean(axis=0)
    _, classes, counts = np.unique(column, return_inverse=True, return_counts=True)
    sums = np.zeros((len(counts), images.shape[1]))
    np.add.at(sums, classes, deviations)
    between = float((np.square(sums).sum(axis=1) / counts).sum())
    total = float(np.square(deviations).sum())
    by_chance = total * (len(counts) - 1) / (len(column) - 1)
    return (between - by_chance) / total if between > _MIN_VARIANCE_RATIO * by_chance else 0.0


def _looks_like_classes(values: NDArray[np.float64], position: int) -> bool:
    column = values[:, position]
    neighbours = [other for other in (position - 1, position + 1) if 0 <= other < values.shape[1]]
    return _has_class_values(column) and all(_differ(column, values[:, other]) for other in neighbours)


def _has_class_values(column: NDArray[np.float64], max_share: float = _MAX_CLASS_SHARE) -> bool:
    """Returns whether a column has a few integers, none of which fills more than ``max_share`` of it."""
    column = column[np.isfinite(column)]
    if not len(column) or not _are_integers(column):
        return False
    classes, counts = np.unique(column, return_counts=True)
    is_dense = classes[-1] - classes[0] < 2 * len(classes)
    are_few = len(classes) <= min(len(column) / 4, _MAX_SCATTERED_CLASSES)
    return bool((is_dense or are_few) and counts.max() <= max_share * len(column))


def _are_integers(values: NDArray[np.float64]) -> bool:
    """Returns whether no value has a fraction. Missing ones do not count."""
    return bool(((values == np.rint(values)) | np.isnan(values)).all())


def _differ(first: NDArray[Any], second: NDArray[Any]) -> bool:
    """Returns whether two samples have clearly different distributions, by the Kolmogorov-Smirnov test."""
    levels = np.concatenate([first, second])
    first_shares = np.searchsorted(np.sort(first), levels, side="right") / len(first)
    second_shares = np.searchsorted(np.sort(second), levels, side="right") / len(second)
    # Adjacent pixels differ by up to 0.3 in any number of images, and by chance in few.
    min_distance = np.clip(2 / math.sqrt(len(first)), 0.3, 0.75)
    return bool(np.abs(first_shares - second_shares).max() >= min_distance)


def _choose_labels(cells: Cells, extra_columns: Sequence[int], roles: Roles) -> None:
    """Enters each extra column in `roles`, as labels or as unused. The index of pandas needs no mention."""
    named_columns = [column for column in extra_columns if _is_headed_as_labels(cells, column)]
    candidates = []
    for column in extra_columns:
        if column in named_columns:
            candidates.append(column)
        elif _is_index(cells, column, has_labels=bool(named_columns)):
            if not cells.headings or keep_letters(cells.get_heading(column)) not in _ROW_NUMBER_HEADINGS:
                roles.unused[column] = _TELLS_ROWS_APART
        elif _lists_splits(cells, column):
            roles.unused[column] = _LISTS_SPLITS
        else:
            candidates.append(column)
    if _are_one_hot(cells, named_columns or candidates):
        roles.labels = named_columns or candidates
    elif named_columns:
        roles.labels = [min(named_columns, key=lambda column: _rank_heading(cells.headings[column]))]
    elif len(candidates) > 1:
        names = " and ".join(map(cells.describe_column, candidates[:2]))
        raise cells.make_error(0, f"{names} may both be the labels; name one label in a header")
    else:
        roles.labels = candidates
        for column in candidates:
            are_distinct = len(set(cells.list_texts(column))) == len(cells.values)
            roles.is_guess |= are_distinct or _is_headed_as_index(cells, column)
    for column in candidates:
        if column not in roles.labels:
            roles.unused[column] = f"{cells.describe_column(roles.labels[0])} has the labels"


def _lists_splits(cells: Cells, column: int) -> bool:
    names = map(keep_letters, set(cells.list_texts(column)))
    heading = keep_letters(cells.get_heading(column))
    return _SPLIT_HEADING.fullmatch(heading) is not None or all(map(_SPLIT_NAME.fullmatch, names))


def _may_have_classes(cells: Cells, column: int) -> bool:
    """Returns whether a column of numbers that looks like an index or like splits could also be labels."""
    values = cells.values[:, column].astype(np.float64)
    if find_words(cells, column) or not _are_integers(values) or (np.abs(values) > _MAX_CLASS_NUMBER).any():
        return False
    heading = keep_letters(cells.get_heading(column))
    if _SPLIT_HEADING.fullmatch(heading):
        return _SET_HEADING.fullmatch(heading) is not None
    num_distinct = len(set(cells.list_texts(column)))
    if _is_headed_as_index(cells, column):
        is_group_id = _GROUP_ID_HEADING.fullmatch(heading) is not None
        return is_group_id and num_distinct < len(cells.values)
    return num_distinct <= _MAX_SINGLE_IMAGE_CLASSES


def _rank_heading(heading: str) -> tuple[bool, int]:
    """Returns a sort key: "label" comes before "fine_label", and both before "digit"."""
    return not means_labels(heading), len(heading)


def _is_headed_as_index(cells: Cells, column: int) -> bool:
    """Returns whether a column is named like an index or an id. A header of numbers names nothing."""
    if not cells.headings or cells.headings[column].isdecimal():
        return False
    heading = keep_letters(cells.headings[column])
    return heading in _ROW_NUMBER_HEADINGS or _ID_HEADING.fullmatch(heading) is not None


def _is_index(cells: Cells, column: int, *, has_labels: bool) -> bool:
    """Returns whether an extra column tells rows apart. The index of joined tables repeats its values."""
    num_rows = len(cells.values)
    num_distinct = len(set(cells.list_texts(column)))
    if _is_headed_as_index(cells, column):
        return has_labels or 2 * num_distinct >= num_rows
    return num_distinct == num_rows >= _MIN_INDEX_ROWS


def _are_one_hot(cells: Cells, columns: Sequence[int]) -> bool:
    values = cells.values[:, columns]
    return len(columns) > 1 and bool(np.isin(values, (0, 1)).all() and (values.sum(axis=1) == 1).all())
