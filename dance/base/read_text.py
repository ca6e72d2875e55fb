"""Reads users' text files in any Unicode encoding: as blocks of lines, text, JSON or TOML.

UTF-16 and UTF-32 are recognised by a byte-order mark or the pattern of zero bytes; other files are read as
UTF-8. Another code page is an error that names the line and the value, except for readers that need only the
ASCII part. Errors are ValueErrors that begin with the path.
"""

from __future__ import annotations

import codecs
import importlib
import io
import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dance.errors import UnavailableError

LARGEST_TABLE = 500 * 10**6
"""Maximum size of a file that is read in blocks: over 10^7 lines of a trace."""
_LARGEST_DOCUMENT = 50 * 10**6
_LARGEST_TOML = 10**6  # Python's decoder takes a minute for 50 MB
# The decoder's memory grows with the square of the number of parts of a dotted name.
_DEEPEST = 100
_NO_KEY = re.compile(r"[^\w\"'. \t-]")
_DOTS = re.compile(r"(?<=[\w\"'])[ \t]*\.")
_BLOCK = 1 << 22
_LONGEST_LINE = 10**6

_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_NO_TEXT = (
    (b"PK\x03\x04", "it is a workbook or a ZIP archive; save the sheet as CSV, or unpack it"),
    (b"\xd0\xcf\x11\xe0", "it is an Excel workbook; save the sheet as CSV"),
    (b"\x1f\x8b", "it is compressed; unpack it with gunzip"),
    (b"%PDF", "it is a PDF; save the table as CSV"),
)


@contextmanager
def located(before: str, after: str = "") -> Iterator[None]:
    """Adds the place and the remedy to the message of a ValueError within the block."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{before}{error}{after}") from None


def blocks_of_lines(path: str | Path, largest: int = LARGEST_TABLE) -> Iterator[list[str]]:
    """Yields the lines of a file in blocks of a few million characters, without their ends (LF, CRLF or CR).

    Bytes that are not UTF-8 become lone surrogates, for which `read_text` raises. Raises ValueError for a
    file that cannot be read, is not text, or is larger than ``largest`` bytes.
    """
    rest, size = "", 0
    try:
        with open(os.path.expanduser(path), "rb") as raw:
            if os.fstat(raw.fileno()).st_size > largest:
                raise ValueError(_too_large(path, largest))
            coding = _coding(path, raw.peek(1 << 13))
            errors = "surrogateescape" if coding.startswith("utf-8") else "strict"
            with io.TextIOWrapper(raw, encoding=coding, errors=errors, newline=None) as file:
                while text := file.read(_BLOCK):
                    size += len(text)
                    if size > largest:  # the size of a pipe is not known before
                        raise ValueError(_too_large(path, largest))
                    lines = (rest + text).split("\n")
                    rest = lines.pop()
                    if len(rest) > _LONGEST_LINE:
                        raise ValueError(
                            f"{path}: a line has over {_LONGEST_LINE:,} characters; expected lines of a table"
                        )
                    yield lines
    except UnicodeDecodeError as error:
        raise ValueError(f"{path}: cannot be read ({error}); save it as UTF-8") from None
    except OSError as error:
        raise ValueError(f"{path}: cannot be read ({error.strerror or error})") from None
    if rest:
        yield [rest]


def read_text(path: str | Path, largest: int = _LARGEST_DOCUMENT) -> str:
    """Returns the text of a file; lines end with LF. Raises ValueError if it is not Unicode text."""
    lines = [line for block in blocks_of_lines(path, largest) for line in block]
    for number, line in enumerate(lines, start=1):
        if not line.isascii() and (odd := re.search(r"\S*[\udc80-\udcff]\S*", line)) is not None:
            there = odd[0].encode("utf-8", "surrogateescape")
            raise ValueError(
                f"{path}, line {number}: {str(there)[1:]} is not UTF-8 "
                f"(perhaps {there.decode('latin-1')!r}); save the file as UTF-8"
            )
    return "\n".join(lines)


def read_json(path: str | Path, largest: int = _LARGEST_DOCUMENT) -> Any:
    """Returns the value of a JSON file. ValueError for NaN, and for duplicate keys."""
    text = read_text(path, largest)
    try:
        return json.loads(text, object_pairs_hook=_object, parse_constant=_no_number)
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}, {_at(text, error.lineno)}: {error.msg}") from None
    except RecursionError:
        raise ValueError(f"{path}: its lists and objects are nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def read_toml(path: str | Path) -> dict[str, Any]:
    """Returns the values of a TOML file. UnavailableError before Python 3.11, which lacks a decoder."""
    if sys.version_info < (3, 11):
        raise UnavailableError(f"{path}: TOML needs Python 3.11 or later; write it as JSON")
    text = read_text(path, _LARGEST_TOML)
    if any(len(_DOTS.findall(piece)) > _DEEPEST for piece in _NO_KEY.split(text)):
        raise ValueError(f"{path}: its lists and tables are nested too deeply")
    tomllib: Any = importlib.import_module("tomllib")  # type checkers assume Python 3.10
    try:
        values: dict[str, Any] = tomllib.loads(text)
        return values
    except RecursionError:
        raise ValueError(f"{path}: its lists and tables are nested too deeply") from None
    except ValueError as error:
        place = re.search(r" \(at line (\d+), column \d+\)", str(error))
        if place is None:
            raise ValueError(f"{path}: {error}") from None
        words = str(error).replace(place[0], "")
        raise ValueError(f"{path}, {_at(text, int(place[1]))}: {words}") from None


def _coding(path: str | Path, head: bytes) -> str:
    for mark, coding in _MARKS:
        if head.startswith(mark):
            return coding
    for magic, remedy in _NO_TEXT:
        if head.startswith(magic):
            raise ValueError(f"{path}: cannot be read ({remedy})")
    if b"\0" not in head:
        return "utf-8"
    # No byte-order mark. Most characters of a table are ASCII, so every other byte of UTF-16 is zero.
    pairs = len(head) // 2
    if head[1::2].count(0) > 0.7 * pairs and 0 not in head[0::2]:
        return "utf-16-le"
    if head[0::2].count(0) > 0.7 * pairs and 0 not in head[1::2]:
        return "utf-16-be"
    raise ValueError(f"{path}: cannot be read (it is not a text file: it has zero bytes)")


def _too_large(path: str | Path, largest: int) -> str:
    return f"{path}: expected at most {largest / 1e6:,.0f} MB, got a larger file; cut it or name another"


def _at(text: str, number: int) -> str:
    lines = text.split("\n")
    line = lines[number - 1].strip() if number <= len(lines) else ""
    return f"line {number} ({line[:80]!r})"


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values = dict(pairs)
    if len(values) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"{twice!r} comes twice in one object; keep one of them")
    return values


def _no_number(word: str) -> float:
    raise ValueError(f"{word} is not a number in JSON")
