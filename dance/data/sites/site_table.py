"""A site's table as a file: that which a user gives, or a dry run writes. It opens no image."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from unicodedata import normalize

from dance.base.read_text import add_error_context
from dance.base.tables import Table, format_table, read_table, unescape
from dance.data.common.class_names import clean_class_name
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.held_out import hold_out
from dance.data.sites.mask_classes import (
    ANY_CODE,
    BACKGROUND,
    COLOUR,
    IGNORE,
    IGNORED,
    format_code,
    name_number,
)
from dance.data.sites.structures import Outline
from dance.data.sites.table_rows import (
    ASIDE,
    HELD_OUT,
    SKIP,
    SPLITS,
    TEST,
    TRAIN,
    UNPLACED,
    UNUSED,
    Row,
    SiteTable,
)
from dance.errors import DanceError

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
_SLICES = re.compile(r"(\d{1,9})(?:[.,]0+)?(?:\s*(?:to|-|\.\.)\s*(\d{1,9}))?")
_CODE = re.compile(r"\*|#[0-9a-f]{6}|-?\d{1,9}", re.IGNORECASE)
# Within a list such as `liver=a.nii | tumour=b.nii`, a name or a path has \x7c for |, and so on.
_RESERVED = re.compile(r"[|=]|^ | $|\\(?=x)")
_ESCAPE = re.compile(r"\\x(7c|3d|20|5c)")


def complete_rows(rows: Sequence[Row], index: FolderIndex) -> list[Row]:
    """Adds to a folder's rows what their index has chosen: held-out images, classes, and unplaced files."""
    splits = {image.page.path: HELD_OUT for image in index.train}
    splits |= {image.page.path: TRAIN for image in hold_out(index).train}
    splits |= {image.page.path: TEST for image in index.test}
    first, *others = (replace(row, split=splits.get(row.path, row.split)) for row in rows)
    paths = {row.path for row in rows}
    others += [Row(path=x, split=UNPLACED, note=text) for x, text in index.unplaced.items() if x not in paths]
    return [replace(first, mask_values=_describe_codes(index)), *others]


def _describe_codes(index: FolderIndex) -> dict[int, str]:
    if index.outlines:
        return {}
    words = {
        code: index.mask_names.get(code) or (name_number(number) if number else BACKGROUND)
        for code, number in index.mask_classes.items()
    }
    if len(words) > IGNORED:  # they number objects
        words = {ANY_CODE: name_number(1)} | {
            code: x for code, x in words.items() if not code or x == BACKGROUND
        }
    return {**index.mask_names, **words} | dict.fromkeys(index.ignored_codes, IGNORE)


def format_site_table(rows: Iterable[Row]) -> bytes:
    return format_table(COLUMNS, map(_format_row, rows), names=("class", "patient"))


def _format_row(row: Row) -> list[str | int | None]:
    """A spreadsheet would take slices such as 3-12 for a date."""
    slices = "; ".join(f"{run[0]} to {run[-1]}" if run[1:] else str(run[0]) for run in row.slices)
    masks = _format_list((mask.name, mask.path) for mask in row.masks)
    values = _format_list(
        ("*" if x == ANY_CODE else format_code(x), word) for x, word in row.mask_values.items()
    )
    split, note = (SKIP, f"a file {row.note}") if row.split == ASIDE else (row.split, row.note)
    return [
        row.path,
        slices,
        row.channel,
        row.modality,
        split,
        row.class_name,
        row.patient,
        masks,
        values,
        note,
    ]


def _format_list(pairs: Iterable[tuple[str, str]]) -> str:
    def escape(text: str) -> str:
        return _RESERVED.sub(lambda match: f"\\x{ord(match[0]):02x}", text)

    return " | ".join(f"{escape(key)}={escape(value)}" if key else escape(value) for key, value in pairs)


def read_site_table(path: str) -> SiteTable:
    """Raises DanceError with the number of a wrong row."""
    rows = []
    try:
        headings, body = _find_header(read_table(path, "\t,;"))
        for number, cells in body:
            with add_error_context(f"{path}, row {number}: "):
                rows.append(_parse_row(headings, cells, number, os.path.dirname(path)))
    except ValueError as error:
        raise DanceError(str(error)) from None
    open_rows = [row for row in rows if not row.split]
    if open_rows and any(row.split not in ("", *UNUSED) for row in rows):
        problem = "it has no split, as other rows do; write train, held-out, test or skip"
        raise DanceError(f"{path}, row {open_rows[0].number}: {problem}")
    num_skipped = sum(row.split == SKIP for row in rows)
    unread = ", ".join(heading for heading in headings if heading and heading not in COLUMNS)
    return SiteTable(
        rows,
        left_out=[f"{num_skipped:,} rows with the split `skip`"] if num_skipped else [],
        warnings=[f"these columns are not read: {unread}"] if unread else [],
    )


def _find_header(table: Table) -> tuple[list[str], Table]:
    """Returns the headings, and the table below them. A list of paths needs none, and may have commas."""
    found = table.find_header(_count_known_headings)
    if found is None:
        lines = replace(table, delimiters="\t")
        if any(
            os.path.isfile(_resolve(row.cells[0], os.path.dirname(table.path))) for row in lines.peek()[:1]
        ):
            return ["path"], lines
        raise ValueError(
            f"{table.path}: no column has the heading `path`; --dry-run on a folder writes an example"
        )
    header, body = found
    headings = _name_columns(header.cells)
    if twice := [heading for heading in COLUMNS if headings.count(heading) > 1]:
        raise ValueError(f"{table.path}, row {header.line}: two columns are headed `{twice[0]}`; rename one")
    return headings, body if headings[1:] else replace(body, delimiters="\t")


def _name_columns(cells: Sequence[str]) -> list[str]:
    words = [" ".join(cell.replace("_", " ").split()).casefold() for cell in cells]
    return [word if _SYNONYMS.get(word) in words else _SYNONYMS.get(word, word) for word in words]


def _count_known_headings(cells: Sequence[str]) -> int:
    headings = set(_name_columns(cells))
    return len(headings.intersection(COLUMNS)) if "path" in headings else 0


def _parse_row(headings: Sequence[str], cells: Sequence[str], number: int, folder: str) -> Row:
    if any(cells[len(headings) :]):
        raise ValueError(
            f"it has {len(cells)} cells, but there are {len(headings)} headings; quote the cells"
        )
    texts = dict.fromkeys(COLUMNS, "") | dict(zip(headings, map(unescape, cells), strict=False))
    split = texts["split"].casefold().replace(" ", "-").replace("_", "-")
    if split not in ("", *SPLITS):
        raise ValueError(f"the split is {texts['split']!r}; expected one of {', '.join(SPLITS)}")
    mask_values = dict(map(_parse_value, _list_parts(texts["mask values"], "|")))
    if split in UNUSED:
        path = _resolve(texts["path"], folder)
        return Row(path=path, split=split, mask_values=mask_values, note=texts["note"], number=number)
    if not texts["path"]:
        raise ValueError("it has no path")
    channel = _parse_ranges(texts, "channel")
    if sum(map(len, channel)) > 1:
        raise ValueError(f"the channel is {texts['channel']!r}; expected one number")
    return Row(
        path=_resolve(texts["path"], folder),
        slices=_parse_ranges(texts, "slices"),
        channel=channel[0].start if channel else None,
        modality=texts["modality"].upper(),
        split=split,
        class_name=clean_class_name(texts["class"]),
        patient=texts["patient"],
        masks=tuple(_parse_mask(part, folder) for part in _list_parts(texts["masks"], "|")),
        mask_values=mask_values,
        number=number,
    )


def _list_parts(cell: str, separator: str) -> list[str]:
    return [part.strip() for part in cell.split(separator) if part.strip()]


def _restore(part: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), part.strip())


def _resolve(path: str, folder: str) -> str:
    """A table may come from a system that spells separators or accents differently."""
    forms = [path, *(normalize(form, path.replace("\\", "/")) for form in ("NFC", "NFD"))]
    spellings = [
        os.fsdecode(form.encode("utf-8", "surrogateescape")) for form in dict.fromkeys(forms)
    ]  # also in an ASCII locale
    paths = [os.path.abspath(os.path.join(folder, os.path.expanduser(x))) for x in spellings]
    return next(filter(os.path.exists, paths), paths[0]) if paths[1:] else paths[0]


def _parse_ranges(texts: Mapping[str, str], column: str) -> tuple[range, ...]:
    ranges = []
    for part in _list_parts(texts[column], ";"):
        match = _SLICES.fullmatch(part)
        numbers = match and range(int(match[1]), int(match[2] or match[1]) + 1)
        if not numbers:
            raise ValueError(f"the {column} cannot be {part!r}; expected numbers from 0, such as 3 to 12; 20")
        ranges.append(numbers)
    return tuple(ranges)


def _parse_mask(text: str, folder: str) -> Outline:
    if os.path.exists(whole_path := _resolve(text, folder)):
        return Outline(whole_path)
    name, path = text.split("=", 1) if "=" in text else ("", text)
    return Outline(_resolve(_restore(path), folder), clean_class_name(_restore(name)))


def _parse_value(text: str) -> tuple[int, str]:
    code, _, word = map(_restore, text.partition("="))
    if not (_CODE.fullmatch(code) and word):
        raise ValueError(
            f"the mask values cannot be {text!r}; expected such as 1=liver | #ff0000=tumour | 255=ignore"
        )
    if not code.startswith("#"):
        return ANY_CODE if code == "*" else int(code), clean_class_name(word)
    red, green, blue = bytes.fromhex(code[1:])
    return red if red == green == blue else COLOUR + int(code[1:], 16), clean_class_name(word)
