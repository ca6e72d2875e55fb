"""Reads a table with one image per line, as MNIST has at Kaggle and OpenML, into images and labels.

`pixel_rows.py` finds the header and the rows, `pixel_cells.py` parses them, and `pixel_columns.py` decides
what each column holds. Whatever is skipped or guessed gets a note, and a fault an error with its line.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import format_count, shorten_name
from dance.data.common.labels import unify_case
from dance.data.sets.pixel_cells import Cells, narrow_to_bytes, read_cells
from dance.data.sets.pixel_columns import Roles, find_roles, find_words, has_names, is_absent
from dance.data.sets.pixel_rows import describe_lines, read_head
from dance.data.sets.pixels import StoredArray, wrap_array
from dance.errors import DanceError

_SUMMARY = re.compile(r"(grand )?totals?|sum|mean|average", re.IGNORECASE)
_MIN_ROWS_WITH_SUM = 4
_MAX_COLUMN_NOTES = 3


def read_pixel_table(path: Path, *, takes_runner_up: bool = False) -> dict[str, StoredArray]:
    """Returns "images", (n, pixels), and "labels" if the table has any. `find_roles` explains the option.

    Raises DanceError with the line, the cause and the remedy.
    """
    try:
        return _read_table(path, takes_runner_up)
    except ValueError as error:  # It begins with the path.
        raise DanceError(str(error)) from None


def _read_table(path: Path, takes_runner_up: bool) -> dict[str, StoredArray]:
    head = read_head(path)
    cells = read_cells(head)
    roles = find_roles(cells, takes_runner_up=takes_runner_up)
    pixels = _read_pixels(cells, roles.pixels)
    _reject_summary(cells, pixels)
    left_out = [*head.left_out, *_describe_columns(path, cells, roles)]
    if cells.commented_lines:
        left_out.append(f"{describe_lines(cells.commented_lines, path)} (a # makes it a comment)")

    labels = None
    if len(roles.labels) > 1:
        labels = _read_one_hot_labels(cells, roles.labels)
    elif roles.labels:
        labels, is_labelled = _read_labels(cells, roles.labels[0])
        unlabelled_lines = [cells.line_numbers[row] for row in np.flatnonzero(~is_labelled).tolist()]
        if 2 * len(unlabelled_lines) > len(pixels):
            labels = None
            left_out.append(f"labels (they are missing in {describe_lines(unlabelled_lines, path)})")
        elif unlabelled_lines:
            pixels = pixels[is_labelled]
            labels = labels[is_labelled]
            count = format_count(len(unlabelled_lines), "image")
            left_out.append(f"{count} without a label ({describe_lines(unlabelled_lines, path)})")

    # A table has one dtype, so pixels of 0 and 1 beside labels of -1 and 1 are floats, and 1 is white.
    has_wide_labels = labels is not None and labels.dtype.kind == "f" and narrow_to_bytes(labels) is labels
    if not has_wide_labels:
        pixels = narrow_to_bytes(pixels)
    arrays = {"images": replace(wrap_array(f"{path}: images", pixels), left_out=tuple(left_out))}
    if labels is not None:
        stored_labels = wrap_array(f"{path}: labels", labels)
        arrays["labels"] = replace(stored_labels, is_doubtful=roles.has_doubtful_labels)
    return arrays


def _read_pixels(cells: Cells, columns: Sequence[int]) -> NDArray[Any]:
    """Returns the pixels, (n, pixels). Raises TableError for the first that is no finite number."""
    pixels = cells.values.take(columns, axis=1)
    is_finite = np.isfinite(pixels)
    if not is_finite.all():
        row, position = divmod(int(is_finite.argmin()), len(columns))
        raise cells.make_pixel_error(row, columns[position])
    return pixels


def _reject_summary(cells: Cells, pixels: NDArray[Any]) -> None:
    """Raises TableError if the last row is the sum of the others, or is alone in a name such as "Total"."""
    last_row = len(pixels) - 1
    is_summary = False
    if len(pixels) >= _MIN_ROWS_WITH_SUM and pixels[-1].max() > pixels[:-1].max():
        is_summary = np.allclose(pixels[-1], pixels[:-1].sum(axis=0, dtype=np.float64), rtol=1e-3)
    for texts in cells.texts.values():
        text = texts.get(last_row, "")
        if _SUMMARY.fullmatch(text) and list(texts.values()).count(text) == 1:
            is_summary = True
    if is_summary:
        raise cells.make_error(last_row, "it is a total or a mean, and no image; delete the line")


def _describe_columns(path: Path, cells: Cells, roles: Roles) -> list[str]:
    """Returns the notes on unused columns, and on labels whose column is a guess."""
    notes = [
        f"{cells.describe_column(column)} of {path.name} ({reason})"
        for column, reason in sorted(roles.unused.items())
    ]
    if len(notes) > _MAX_COLUMN_NOTES:
        notes[_MAX_COLUMN_NOTES:] = [format_count(len(notes) - _MAX_COLUMN_NOTES, "further column")]
    if roles.has_doubtful_labels:
        notes.append(
            f"{cells.describe_column(roles.labels[0])} of {path.name} as an index or a list of splits (it is "
            "taken for the labels; to be sure, name it label, index or split in a header)"
        )
    elif roles.is_guess and roles.labels:
        notes.append(
            f"{cells.describe_column(roles.labels[0])} of {path.name} from the pixels (it is taken for the "
            "labels; to be sure, name the right column label in a header)"
        )
    if roles.doubtful_pixel is not None:
        notes.append(
            f"labels ({cells.describe_column(roles.doubtful_pixel)} of {path.name} looks like classes, but "
            "is taken for a pixel, because the other columns are one too few for a square image)"
        )
    return notes


def _read_one_hot_labels(cells: Cells, columns: Sequence[int]) -> NDArray[Any]:
    """Returns for each row the heading of the column that has a one; its position if headings are alike."""
    positions: NDArray[Any] = cells.values[:, columns].argmax(axis=1)
    headings = [cells.get_heading(column) for column in columns]
    are_numbered = len({re.sub(r"\d", "", heading) for heading in headings}) == 1
    return positions if are_numbered else np.array(headings)[positions]


def _read_labels(cells: Cells, column: int) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Returns the numbers or names in a column, and which rows have one."""
    if not has_names(cells, column):
        for row in find_words(cells, column):
            raise cells.make_error(
                row,
                f"the label {shorten_name(cells.texts[column][row])!r} in {cells.describe_column(column)} "
                "stands among numbers; give it a number, or delete the line",
            )
        values = cells.values[:, column]
        return values, np.isfinite(values)
    names = [normalize("NFC", name) for name in cells.list_texts(column)]
    is_labelled = np.array([not is_absent(name) for name in names])
    return np.array(unify_case(names)), is_labelled
