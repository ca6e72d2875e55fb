"""Reads a table with one image per line, as MNIST has at Kaggle and OpenML, into images and labels.

Whatever is skipped or guessed gets a note, and a fault an error with its line.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from dance.data.common.images import format_count
from dance.data.common.key_names import means_labels
from dance.data.common.labels import unify_case
from dance.data.sets.pixel_columns import (
    find_labels,
    find_pixels,
    has_names,
    is_absent,
    is_word,
    parse_number,
)
from dance.data.sets.pixel_rows import SEPARATOR, Rows, read_rows
from dance.data.sets.pixels import StoredArray, wrap_array
from dance.errors import DanceError

_BLOCK_ROWS = 256
_MIN_ROWS_WITH_SUM = 4
_MAX_LISTED_COLUMNS = 3
_SUMMARY = re.compile(r"(grand )?totals?|sum|mean|average", re.IGNORECASE)
_THOUSANDS = re.compile(r"[1-9]\d?[.,]\d{3}")


def read_pixel_table(path: Path, *, has_labels_first: bool = False) -> dict[str, StoredArray]:
    """Returns "images", (n, pixels), and "labels" if the table has any.

    ``has_labels_first`` is for a resumed run that has trained on the first column. Raises DanceError with the
    line, the cause and the remedy.
    """
    try:
        rows = read_rows(path)
        if has_labels_first:
            rows.headings = ["label", *map(rows.get_heading, range(1, rows.width))]
        return _read_arrays(rows)
    except ValueError as error:  # It begins with the path.
        raise DanceError(str(error)) from None


def _read_arrays(rows: Rows) -> dict[str, StoredArray]:
    pixel_columns, may_be_pixel = find_pixels(rows)
    pixels = np.concatenate(list(_parse_blocks(rows, pixel_columns)))
    others = sorted(set(range(rows.width)).difference(pixel_columns))
    _reject_summary(rows, pixels, others)
    label_columns = find_labels(rows, others)

    notes = [f"{_describe_lines(rows, rows.skipped_lines)} (no image)"] if rows.skipped_lines else []
    unused = [
        x for x in others if x not in label_columns and (rows.get_heading(x) or any(rows.list_cells(x)))
    ]
    if unused:
        names = ", ".join(map(rows.describe_column, unused[:_MAX_LISTED_COLUMNS]))
        notes.append(f"{format_count(len(unused), 'column')} of {rows.path.name} without labels: {names}")
    is_guess = len(label_columns) == 1 and not means_labels(rows.get_heading(label_columns[0]))
    may_be_index = is_guess and len(set(rows.list_cells(label_columns[0]))) == len(pixels)
    if is_guess and (may_be_pixel or may_be_index or rows.headings or unused):
        notes.append(
            f"{rows.describe_column(label_columns[0])} of {rows.path.name} from the pixels (it is taken for "
            "the labels; to be sure, name it label, index or split in a header)"
        )

    arrays = {}
    if label_columns:
        labels, is_labelled = _read_labels(rows, label_columns)
        lines = [rows.lines[row] for row in np.flatnonzero(~is_labelled)]
        if 2 * len(lines) > len(pixels):
            notes.append(f"labels (they are missing in {_describe_lines(rows, lines)})")
        else:
            stored_labels = wrap_array(f"{rows.path}: labels", labels[is_labelled])
            arrays["labels"] = replace(stored_labels, is_doubtful=is_guess)
            if lines:
                pixels = pixels[is_labelled]
                notes.append(
                    f"{format_count(len(lines), 'image')} without a label ({_describe_lines(rows, lines)})"
                )
    return {"images": replace(wrap_array(f"{rows.path}: images", pixels), left_out=tuple(notes)), **arrays}


def _describe_lines(rows: Rows, lines: Sequence[int]) -> str:
    """Returns "line 7 of a.csv", or "line 7 and 2 more of a.csv"."""
    others = f" and {len(lines) - 1:,} more" if len(lines) > 1 else ""
    return f"line {lines[0]}{others} of {rows.path.name}"


def _parse_blocks(rows: Rows, columns: list[int]) -> Iterator[NDArray[Any]]:
    """Yields the pixels, as uint8 where they fit. Raises TableError for the first that is no clear number."""
    sample = [text.split(SEPARATOR) for text in rows.texts[:: 1 + len(rows.texts) // 20]]
    cells = {row[column] for row in sample for column in columns}
    marked = sorted(cell for cell in cells if "." in cell or "," in cell)
    if (
        marked
        and all(map(_THOUSANDS.fullmatch, marked))
        and any(x.isdecimal() and float(x) > 255 for x in cells)
    ):
        raise rows.make_error(0, f"{marked[0]!r} may be a fraction or thousands; write no separators")
    for start in range(0, len(rows.texts), _BLOCK_ROWS):
        texts = rows.texts[start : start + _BLOCK_ROWS]
        values = _parse(texts, columns)
        if values is None:
            row = next(row for row, text in enumerate(texts) if _parse([text], columns) is None)
            column, cell = next(
                (column, cell)
                for column, cell in enumerate(texts[row].split(SEPARATOR))
                if column in columns and (not cell or _parse([cell], [0]) is None)
            )
            found = f"{rows.describe_column(column)} is {repr(cell[:40]) if cell else 'empty'}"
            raise rows.make_error(start + row, f"{found}; give the pixel a number, or delete the line")
        integers = values.clip(0, 255).astype(np.uint8)
        yield integers if np.array_equal(integers, values) else values


def _parse(texts: list[str], columns: list[int]) -> NDArray[Any] | None:
    """Returns None unless all these cells are finite numbers."""
    lines = [text.replace(",", ".").replace("\n", " ") for text in texts]
    for dtype in (np.uint8, np.float32):  # Bytes are parsed eight times as fast.
        with suppress(ValueError, DeprecationWarning), warnings.catch_warnings():
            warnings.simplefilter("error", DeprecationWarning)  # Old NumPy would cut a fraction off.
            values = np.loadtxt(lines, dtype, comments=None, delimiter=SEPARATOR, usecols=columns, ndmin=2)
            return values if np.isfinite(values).all() else None
    return None


def _reject_summary(rows: Rows, pixels: NDArray[Any], others: list[int]) -> None:
    """Raises TableError if the last row is the sum of the others, or is alone in a name such as "Total"."""
    is_sum = len(pixels) >= _MIN_ROWS_WITH_SUM and pixels[-1].max() > pixels[:-1].max()
    is_sum = is_sum and np.allclose(pixels[-1], pixels[:-1].sum(axis=0, dtype=np.float64), rtol=1e-3)
    cells = rows.texts[-1].split(SEPARATOR)
    if is_sum or any(
        _SUMMARY.fullmatch(cells[x]) and rows.list_cells(x).count(cells[x]) == 1 for x in others
    ):
        raise rows.make_error(-1, "it is a total or a mean, and no image; delete the line")


def _read_labels(rows: Rows, columns: list[int]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Returns the numbers or names of the classes, and which rows have one."""
    if len(columns) > 1:  # One-hot columns are named by their headings, unless those are only numbered.
        positions = np.argmax([list(map(parse_number, rows.list_cells(x))) for x in columns], axis=0)
        headings = list(map(rows.get_heading, columns))
        are_numbered = len({re.sub(r"\d", "", heading) for heading in headings}) == 1
        return positions if are_numbered else np.array(headings)[positions], np.ones(len(positions), bool)
    cells = [normalize("NFC", cell) for cell in rows.list_cells(columns[0])]
    if has_names(cells):
        return np.array(unify_case(cells)), np.array([not is_absent(cell) for cell in cells])
    for row, cell in enumerate(cells):
        if is_word(cell):
            found = f"the label {cell[:40]!r} in {rows.describe_column(columns[0])} stands among numbers"
            raise rows.make_error(row, f"{found}; give it a number, or delete the line")
    values = np.array(list(map(parse_number, cells)))
    return values, np.isfinite(values)
