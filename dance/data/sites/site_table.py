"""The table that says what a site's files mean: its rows, as text and as values. It opens no image."""

from __future__ import annotations

import csv
import io
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from unicodedata import normalize

from dance.base.read_text import MAX_TABLE_NBYTES, read_text
from dance.data.common.class_names import clean_class_name
from dance.data.scans.slices import MAX_VOXELS
from dance.data.sites.mask_classes import ANY_CODE, COLOUR, format_code
from dance.data.sites.structures import Outline
from dance.errors import DanceError

TRAIN, HELD_OUT, TEST, SKIP = SPLITS = ("train", "held-out", "test", "skip")
COLUMNS = (
    "path",
    "slices",
    "channel",
    "modality",
    "split",
    "class",
    "patient",
    "masks",
    "mask values",
    "note",
)
_SYNONYMS = {"file": "path", "filename": "path", "image": "path", "label": "class", "mask": "masks"}
_DELIMITERS = "\t,;"
_MAX_TITLE_ROWS = 20
_MAX_SLICES = MAX_VOXELS // 2**10
_SAFE_NAME = re.compile(
    r"[^\W\d_][^\d]*|[1-9]\d{0,10}|0"
)  # a spreadsheet may turn others into numbers or dates
_SLICES = re.compile(r"(\d+)(?:[.,]0+)?(?:\s*(?:to|-|\.\.)\s*(\d+))?")
_CODE = re.compile(r"\*|#[0-9a-f]{6}|-?\d{1,9}", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class Row:
    path: str
    slices: Sequence[int] | None = None  # None: all
    channel: int | None = None
    modality: str = ""
    split: str = ""
    class_name: str = ""
    patient: str = ""
    masks: tuple[Outline, ...] = ()
    mask_values: Mapping[int, str] = field(default_factory=dict)
    note: str = ""
    number: int = 0  # as a spreadsheet shows it


def format_table(rows: Iterable[Row]) -> bytes:
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(COLUMNS)
    for row in rows:
        masks = " | ".join(f"{mask.name}={mask.path}" if mask.name else mask.path for mask in row.masks)
        values = [f"{'*' if x == ANY_CODE else format_code(x)}={word}" for x, word in row.mask_values.items()]
        names = [_protect(row.class_name), _protect(row.patient)]
        texts = [_protect_formula(cell) for cell in (masks, " | ".join(values), row.note)]
        writer.writerow(
            [row.path, _format_slices(row.slices), row.channel, row.modality, row.split, *names, *texts]
        )
    return text.getvalue().encode("utf-8-sig", "surrogateescape")


def _protect(name: str) -> str:
    """A spreadsheet keeps a cell with an apostrophe as text."""
    is_safe = _SAFE_NAME.fullmatch(name) and name.upper() not in ("TRUE", "FALSE")
    return name if is_safe or not name or re.fullmatch(r"[A-Za-z]{1,2}[-_]?\d+", name) else f"'{name}"


def _protect_formula(text: str) -> str:
    return f"'{text}" if text.startswith(("=", "+", "-", "@", "'")) else text


def _format_slices(slices: Sequence[int] | None) -> str:
    """A spreadsheet would take 3-12 for a date."""
    runs = [
        [x for _, x in run] for _, run in groupby(enumerate(slices or ()), lambda pair: pair[1] - pair[0])
    ]
    return "; ".join(f"{run[0]} to {run[-1]}" if run[1:] else str(run[0]) for run in runs)


def parse_table(path: str) -> tuple[list[Row], list[str]]:
    """Returns the rows, and the unknown headings. Raises DanceError with the number of a wrong row."""
    try:
        text = read_text(path, MAX_TABLE_NBYTES)
    except ValueError as error:
        raise DanceError(str(error)) from None
    folder = os.path.dirname(path)
    delimiter, start, headings = _find_header(path, text)
    rows = []
    number = start
    try:
        for number, cells in enumerate(islice(_split(text, delimiter), start, None), start + 1):
            if any(cell.strip() for cell in cells[len(headings) :]):
                raise ValueError(
                    f"it has {len(cells)} cells, but there are {len(headings)} headings; quote the cells"
                )
            if any(map(str.strip, cells)):
                rows.append(_parse_row(dict(zip(headings, cells, strict=False)), number, folder))
    except (ValueError, csv.Error) as error:
        raise DanceError(f"{path}, row {number + isinstance(error, csv.Error)}: {error}") from None
    return rows, [heading for heading in headings if heading and heading not in COLUMNS]


def _split(text: str, delimiter: str) -> Iterator[list[str]]:
    return csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=True, strict=False)


def _find_header(path: str, text: str) -> tuple[str, int, list[str]]:
    """Returns the delimiter, the number of rows up to the header, and its headings. A list needs none."""
    candidates = []
    for delimiter in _DELIMITERS:
        try:
            first_rows = list(islice(_split(text, delimiter), _MAX_TITLE_ROWS))
        except csv.Error:
            continue
        for number, cells in enumerate(first_rows, 1):
            words = [" ".join(cell.replace("_", " ").split()).casefold() for cell in cells]
            headings = [x if _SYNONYMS.get(x) in words else _SYNONYMS.get(x, x) for x in words]
            if "path" in headings:
                candidates.append((delimiter, number, headings))
    if not candidates:
        first_line = next(filter(None, map(str.strip, text.splitlines())), "")
        if first_line and os.path.isfile(_resolve(first_line.strip('"'), os.path.dirname(path))):
            return "\t", 0, ["path"]
        raise DanceError(f"{path}: no column has the heading `path`; --dry-run on a folder writes an example")
    delimiter, number, headings = max(candidates, key=lambda x: len(set(x[2]) & set(COLUMNS)))
    if twice := [heading for heading in COLUMNS if headings.count(heading) > 1]:
        raise DanceError(f"{path}, row {number}: two columns are headed `{twice[0]}`; rename one")
    return delimiter, number, headings


def _parse_row(cells: Mapping[str, str], number: int, folder: str) -> Row:
    def get(column: str) -> str:
        return cells.get(column, "").strip().removeprefix("'")

    split = get("split").casefold().replace(" ", "-").replace("_", "-")
    if split not in ("", *SPLITS):
        raise ValueError(f"the split is {get('split')!r}; expected one of {', '.join(SPLITS)}")
    mask_values = dict(map(_parse_value, _list_parts(get("mask values"))))
    if split == SKIP:
        return Row(path=get("path"), split=split, mask_values=mask_values, number=number)
    if not get("path"):
        raise ValueError("it has no path")
    channel = _parse_slices(get("channel"), "channel")
    if channel is not None and len(channel) > 1:
        raise ValueError(f"the channel is {get('channel')!r}; expected one number")
    return Row(
        path=_resolve(get("path"), folder),
        slices=_parse_slices(get("slices"), "slices"),
        channel=channel[0] if channel else None,
        modality=get("modality").upper(),
        split=split,
        class_name=clean_class_name(get("class")),
        patient=get("patient"),
        masks=tuple(_parse_mask(part, folder) for part in _list_parts(get("masks"))),
        mask_values=mask_values,
        number=number,
    )


def _list_parts(cell: str) -> list[str]:
    return [part.strip() for part in cell.split("|") if part.strip()]


def _resolve(path: str, folder: str) -> str:
    """A table may come from a system that spells separators or accents differently."""
    forms = [path, *(normalize(form, path.replace("\\", "/")) for form in ("NFC", "NFD"))]
    spellings = [os.fsdecode(form.encode()) for form in dict.fromkeys(forms)]  # also in an ASCII locale
    paths = [os.path.abspath(os.path.join(folder, os.path.expanduser(x))) for x in spellings]
    return next(filter(os.path.exists, paths), paths[0]) if paths[1:] else paths[0]


def _parse_slices(cell: str, column: str) -> list[int] | None:
    numbers: list[int] = []
    for part in filter(None, map(str.strip, cell.split(";"))):
        match = _SLICES.fullmatch(part)
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (1, 0)
        if not first <= last < _MAX_SLICES:
            raise ValueError(f"the {column} cannot be {part!r}; expected numbers from 0, such as 3 to 12; 20")
        numbers += range(first, last + 1)
    return numbers or None


def _parse_mask(text: str, folder: str) -> Outline:
    name, _, path = text.partition("=")
    if not path or os.path.exists(_resolve(text, folder)):
        return Outline(_resolve(text, folder))
    return Outline(_resolve(path.strip(), folder), clean_class_name(name))


def _parse_value(text: str) -> tuple[int, str]:
    code, _, word = (part.strip() for part in text.partition("="))
    if not (_CODE.fullmatch(code) and word):
        raise ValueError(
            f"the mask values cannot be {text!r}; expected such as 1=liver | #ff0000=tumour | 255=ignore"
        )
    if not code.startswith("#"):
        return ANY_CODE if code == "*" else int(code), clean_class_name(word)
    red, green, blue = bytes.fromhex(code[1:])
    return red if red == green == blue else COLOUR + int(code[1:], 16), clean_class_name(word)
