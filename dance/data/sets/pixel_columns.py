"""Decides which columns of a table are the pixels, and which are the labels.

The pixels are a square number of columns with numbered headings. Where headings do not tell, the columns of
numbers are an optional index and the pixels, with optional labels before or behind them. All else is refused.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dance.base.numbers import is_number
from dance.base.tables import ERROR_CELL, TableError
from dance.data.common.key_names import keep_letters, means_labels, remove_split
from dance.data.common.label_text import is_missing
from dance.data.sets.pixel_rows import MIN_PIXELS, SEPARATOR, Rows

_SKIPPED_HEADING = re.compile("index|splits?|(is|in)(train|test|val).*")
# The headings of row numbers are none in spreadsheets, "Unnamed: 0" in pandas, and "X" in R.
_ID_HEADING = re.compile(r"|unnamed|x|row|nr|no|.*(id|idx|file|filename|path)")
_FILE_NAME = re.compile(r".*\.(png|jpe?g|tiff?|bmp|gif|webp|dcm)", re.IGNORECASE)
_NUM_SAMPLE_ROWS = 500  # These decide what a column holds.
_MIN_INDEX_ROWS = 20  # Fewer distinct values may be labels.
_MIN_WORD_SHARE = 0.2  # of a column of names, such as 0 to 9 and A to F; fewer words are faults in numbers
_MAX_CLASS_SHARE = 0.75  # A value that fills more of a column may be the background.
_MAX_SCATTERED_CLASSES = 32  # whose numbers have gaps


def find_pixels(rows: Rows) -> tuple[list[int], bool]:
    """Returns the columns of pixels in their order, and whether the one of labels could be among them."""
    headings = rows.headings or []
    stems = [re.sub(r"\d+", "0", heading) for heading in headings]
    for usual_stem, count in Counter(stems).most_common(1):
        if _count_surplus(count) == 0 and 2 * count > len(stems):
            return _sort_pixels(rows, [column for column, x in enumerate(stems) if x == usual_stem]), False

    # The table may be sorted by class, or cycle through the classes.
    picks = np.sort(np.random.default_rng(0).permutation(len(rows.texts))[:_NUM_SAMPLE_ROWS])
    sample = {}
    for column, cells in enumerate(zip(*(rows.texts[row].split(SEPARATOR) for row in picks), strict=True)):
        numbers = np.array(list(map(parse_number, cells)))
        is_text = np.isnan(numbers).any() and (has_names(cells) or not any(cells))
        if not (is_text or means_labels(rows.get_heading(column)) or _is_headed_as_skipped(rows, column)):
            sample[column] = numbers
    max_surplus = 0 if any(map(means_labels, headings)) else 1
    pixels = list(sample)
    while _count_surplus(len(pixels)) > max_surplus and _counts_rows(*(sample[x] for x in pixels[:2])):
        del pixels[0]
    values = [sample[column] for column in pixels]
    is_guess = False
    if _count_surplus(len(pixels)) == 1 == max_surplus:
        position, is_guess = _locate_labels(rows, values)
        del pixels[position]
    if _count_surplus(len(pixels)) != 0:
        raise _make_error(rows, f"{len(pixels)} columns of numbers are not the pixels of a square grey image")
    if len(pixels) == rows.width and _looks_like_classes(values, 0):
        raise _make_error(rows, "column 1 looks like labels, but the others are one too few for an image")
    return _sort_pixels(rows, pixels), is_guess


def find_labels(rows: Rows, others: list[int]) -> list[int]:
    """Returns which of the columns beside the pixels has the labels: none, one, or several one-hot ones."""
    named = [column for column in others if means_labels(rows.get_heading(column))]
    candidates = named or [column for column in others if _may_have_labels(rows, column)]
    if len(candidates) < 2:
        return candidates
    values = np.array([list(map(parse_number, rows.list_cells(column))) for column in candidates])
    if np.isin(values, (0, 1)).all() and (values.sum(axis=0) == 1).all():
        return candidates
    if not named and candidates[:1] == [0] and len(set(rows.list_cells(0))) == len(rows.texts):
        return find_labels(rows, candidates[1:])  # a short index
    if not named:
        names = " and ".join(map(rows.describe_column, candidates[:2]))
        raise _make_error(rows, f"{names} may both be the labels")
    return [min(named, key=lambda column: len(rows.get_heading(column)))]


def parse_number(cell: str) -> float:
    """Returns NaN for a cell that is no number. It may have a decimal comma."""
    try:
        return float(cell.replace(",", "."))
    except ValueError:
        return math.nan


def is_absent(cell: str) -> bool:
    return is_missing(cell) or ERROR_CELL.fullmatch(cell) is not None


def is_word(cell: str) -> bool:
    return not (is_number(cell) or is_absent(cell) or math.isinf(parse_number(cell)))


def has_names(cells: Sequence[str]) -> bool:
    num_words = sum(count for cell, count in Counter(cells).items() if is_word(cell))
    return num_words >= max(_MIN_WORD_SHARE * len(cells), min(len(cells), 2))


def _make_error(rows: Rows, problem: str) -> TableError:
    remedy = "name the columns label, index, pixel0, pixel1, ... in a header, or save images with numpy.savez"
    return rows.make_error(0, f"{problem}; {remedy}")


def _count_surplus(num_columns: int) -> int:
    """Returns by how many columns this is more than an image; -1 if it is too few for any."""
    return num_columns - math.isqrt(num_columns) ** 2 if num_columns >= MIN_PIXELS else -1


def _sort_pixels(rows: Rows, columns: list[int]) -> list[int]:
    """Undoes a sorting such as pixel1, pixel10, pixel2. Headings such as 1x2 may name either axis first."""
    numbers = [tuple(map(int, re.findall(r"\d+", rows.get_heading(column)))) for column in columns]
    transposed = [heading[::-1] for heading in numbers]
    num_stems = len({re.sub(r"\d+", "0", rows.get_heading(column)) for column in columns})
    if num_stems > 1 or len(set(numbers)) < len(numbers) or transposed == sorted(transposed):
        return columns
    return [column for _, column in sorted(zip(numbers, columns, strict=True))]


def _is_headed_as_skipped(rows: Rows, column: int) -> bool:
    return _SKIPPED_HEADING.fullmatch(keep_letters(rows.get_heading(column))) is not None


def _may_have_labels(rows: Rows, column: int) -> bool:
    """Returns False for a column of nothing, splits, file names or ids. Ids of joined tables repeat."""
    values = set(rows.list_cells(column))
    if (
        _is_headed_as_skipped(rows, column)
        or all(map(is_absent, values))
        or all(map(_FILE_NAME.fullmatch, values))
    ):
        return False
    if all(keep_letters(value) and remove_split(value) in ("", "public", "private") for value in values):
        return False
    heading = rows.get_heading(column)
    if rows.headings and not heading.isdecimal() and _ID_HEADING.fullmatch(keep_letters(heading)):
        return 2 * len(values) < len(rows.texts)
    return not len(values) == len(rows.texts) >= _MIN_INDEX_ROWS


def _locate_labels(rows: Rows, values: list[NDArray[Any]]) -> tuple[int, bool]:
    """Returns whether the first or the last column of numbers is no pixel, and whether that is a guess."""
    last = len(values) - 1
    if len(values[0]) >= _MIN_INDEX_ROWS and _counts_rows(values[0], values[1]):
        return 0, False
    if _looks_like_classes(values, 0):
        return 0, _looks_like_classes(values, last)
    # One class that dominates cannot be told from a corner with some noise.
    first_is_vague, last_is_vague = (_MAX_CLASS_SHARE < _find_class_share(values[x]) < 1 for x in (0, last))
    if _looks_like_classes(values, last) and not first_is_vague:
        return last, True
    stands_out = _differ(values[0], values[1])
    has_rival = any(_looks_like_classes(values, position) for position in range(1, last + 1))
    has_rival |= not stands_out and (last_is_vague or _differ(values[last], values[last - 1]))
    if _are_integers(values[0]) and (not has_rival or (stands_out and values[0].all())):
        return 0, True
    raise _make_error(rows, "one column is no pixel, but the values do not show which")


def _looks_like_classes(values: list[NDArray[Any]], position: int) -> bool:
    neighbours = [values[other] for other in (position - 1, position + 1) if 0 <= other < len(values)]
    has_classes = 0 < _find_class_share(values[position]) <= _MAX_CLASS_SHARE
    return has_classes and all(_differ(values[position], neighbour) for neighbour in neighbours)


def _find_class_share(column: NDArray[Any]) -> float:
    """Returns the share of the most common value; 0 unless the values are a few or consecutive integers."""
    classes, counts = np.unique(column[np.isfinite(column)], return_counts=True)
    if not len(classes) or not _are_integers(classes):
        return 0.0
    is_dense = classes[-1] - classes[0] < 3 * len(classes)
    are_few = len(classes) <= min(len(column) / 4, _MAX_SCATTERED_CLASSES)
    return float(counts.max() / counts.sum()) if is_dense or are_few else 0.0


def _counts_rows(column: NDArray[Any], neighbour: NDArray[Any]) -> bool:
    """Returns whether a column has distinct integers, which rise or are unlike the next column."""
    are_distinct = len(set(column)) == len(column) and _are_integers(column)
    return are_distinct and (bool((np.diff(column) > 0).all()) or _differ(column, neighbour))


def _are_integers(values: NDArray[Any]) -> bool:
    return np.array_equal(values, np.rint(values), equal_nan=True)


def _differ(first: NDArray[Any], second: NDArray[Any]) -> bool:
    """Returns whether two samples have clearly different distributions, by the Kolmogorov-Smirnov test."""
    levels = np.concatenate([first, second])
    first_counts, second_counts = (np.searchsorted(np.sort(x), levels, "right") for x in (first, second))
    # Adjacent pixels differ by up to 0.3 in any number of images, and by chance in few.
    min_distance = np.clip(2 / math.sqrt(len(first)), 0.3, 0.75)
    return bool(np.abs(first_counts - second_counts).max() >= min_distance * len(first))
