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
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from dance.errors import UnavailableError

MAX_TABLE_NBYTES = 500 * 10**6
"""Maximum size of a file that is read in blocks: over 10^7 lines of a trace."""
_MAX_DOCUMENT_NBYTES = 50 * 10**6
_MAX_TOML_NBYTES = 10**6  # Python's decoder takes a minute for 50 MB
# The decoder's memory grows with the square of the number of parts of a dotted name.
_MAX_KEY_DOTS = 100
_NON_KEY_CHARACTER = re.compile(r"[^\w\"'. \t-]")
_KEY_DOT = re.compile(r"(?<=[\w\"'])[ \t]*\.")
_BLOCK_CHARS = 1 << 22
_MAX_LINE_CHARS = 10**6
_HEAD_NBYTES = 1 << 13  # from which the encoding is guessed
_MIN_ASCII_SHARE = 0.7  # of the characters of UTF-16 without a byte-order mark
_UNDECODED_WORD = re.compile(r"\S*[\udc80-\udcff]\S*")  # "surrogateescape" maps invalid bytes to these
_MAX_QUOTED_CHARS = 80

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_BINARY_FORMATS = (
    (b"PK\x03\x04", "it is a workbook or a ZIP archive; save the sheet as CSV, or unpack it"),
    (b"\xd0\xcf\x11\xe0", "it is an Excel workbook; save the sheet as CSV"),
    (b"\x1f\x8b", "it is compressed; unpack it with gunzip"),
    (b"%PDF", "it is a PDF; save the table as CSV"),
)


@contextmanager
def add_error_context(prefix: str, suffix: str = "") -> Iterator[None]:
    """Puts a prefix (the place) and a suffix (the remedy) on the message of a ValueError in the block."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{prefix}{error}{suffix}") from None


def read_line_blocks(path: str | Path, max_nbytes: int = MAX_TABLE_NBYTES) -> Iterator[list[str]]:
    """Yields the lines of a file in blocks of a few million characters, without their ends (LF, CRLF or CR).

    Bytes that are not UTF-8 become lone surrogates, for which `read_text` raises. Raises ValueError for a
    file that cannot be read, is not text, or is larger than ``max_nbytes`` bytes.
    """
    partial_line = ""
    with closing(_read_blocks(path, max_nbytes)) as blocks:
        for text in blocks:
            lines = (partial_line + text).split("\n")
            partial_line = lines.pop()
            if len(partial_line) > _MAX_LINE_CHARS:
                raise ValueError(
                    f"{path}: a line has over {_MAX_LINE_CHARS:,} characters; expected lines of a table"
                )
            yield lines
    if partial_line:
        yield [partial_line]


def _read_blocks(path: str | Path, max_nbytes: int) -> Generator[str, None, None]:
    """Yields the decoded text of a file in blocks, with LF at the ends of lines."""
    try:
        with open(os.path.expanduser(path), "rb") as binary_file:
            _check_size(path, os.fstat(binary_file.fileno()).st_size, max_nbytes)
            encoding = _detect_encoding(path, binary_file.peek(_HEAD_NBYTES))
            errors = "surrogateescape" if encoding.startswith("utf-8") else "strict"
            with io.TextIOWrapper(binary_file, encoding=encoding, errors=errors, newline=None) as file:
                num_chars = 0
                while text := file.read(_BLOCK_CHARS):
                    num_chars += len(text)
                    _check_size(path, num_chars, max_nbytes)  # the size of a pipe is not known before
                    yield text
    except UnicodeDecodeError as error:
        raise ValueError(f"{path}: cannot be read ({error}); save it as UTF-8") from None
    except OSError as error:
        raise ValueError(f"{path}: cannot be read ({error.strerror or error})") from None


def read_text(path: str | Path, max_nbytes: int = _MAX_DOCUMENT_NBYTES) -> str:
    """Returns the text of a file; lines end with LF. Raises ValueError if it is not Unicode text."""
    lines = []
    for block in read_line_blocks(path, max_nbytes):
        lines += block
    for number, line in enumerate(lines, start=1):
        if line.isascii():
            continue
        match = _UNDECODED_WORD.search(line)
        if match is not None:
            word = match[0].encode("utf-8", "surrogateescape")
            raise ValueError(
                f"{path}, line {number}: {repr(word).removeprefix('b')} is not UTF-8 "
                f"(perhaps {word.decode('latin-1')!r}); save the file as UTF-8"
            )
    return "\n".join(lines)


def read_json(path: str | Path, max_nbytes: int = _MAX_DOCUMENT_NBYTES) -> Any:
    """Returns the value of a JSON file. ValueError for NaN, and for duplicate keys."""
    text = read_text(path, max_nbytes)
    try:
        return json.loads(text, object_pairs_hook=_make_object, parse_constant=_reject_constant)
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}, {_quote_line(text, error.lineno)}: {error.msg}") from None
    except RecursionError:
        raise ValueError(f"{path}: its lists and objects are nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def read_toml(path: str | Path) -> dict[str, Any]:
    """Returns the values of a TOML file. UnavailableError before Python 3.11, which lacks a decoder."""
    if sys.version_info < (3, 11):
        raise UnavailableError(f"{path}: TOML needs Python 3.11 or later; write it as JSON")
    text = read_text(path, _MAX_TOML_NBYTES)
    possible_keys = _NON_KEY_CHARACTER.split(text)
    if any(len(_KEY_DOT.findall(key)) > _MAX_KEY_DOTS for key in possible_keys):
        raise ValueError(f"{path}: its lists and tables are nested too deeply")
    tomllib: Any = importlib.import_module("tomllib")  # type checkers assume Python 3.10
    try:
        values: dict[str, Any] = tomllib.loads(text)
        return values
    except RecursionError:
        raise ValueError(f"{path}: its lists and tables are nested too deeply") from None
    except ValueError as error:
        position = re.search(r" \(at line (\d+), column \d+\)", str(error))
        if position is None:
            raise ValueError(f"{path}: {error}") from None
        reason = str(error).replace(position[0], "")
        line_number = int(position[1])
        raise ValueError(f"{path}, {_quote_line(text, line_number)}: {reason}") from None


def _detect_encoding(path: str | Path, head: bytes) -> str:
    """Returns the encoding of a file that begins with ``head``. Raises ValueError if it is not text."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return encoding
    for magic, remedy in _BINARY_FORMATS:
        if head.startswith(magic):
            raise ValueError(f"{path}: cannot be read ({remedy})")
    if b"\0" not in head:
        return "utf-8"
    # No byte-order mark. Most characters of a table are ASCII, so every other byte of UTF-16 is zero.
    even_zeros = head[0::2].count(0)
    odd_zeros = head[1::2].count(0)
    min_zeros = _MIN_ASCII_SHARE * (len(head) // 2)
    if odd_zeros > min_zeros and even_zeros == 0:
        return "utf-16-le"
    if even_zeros > min_zeros and odd_zeros == 0:
        return "utf-16-be"
    raise ValueError(f"{path}: cannot be read (it is not a text file: it has zero bytes)")


def _check_size(path: str | Path, size: int, max_nbytes: int) -> None:
    if size > max_nbytes:
        raise ValueError(
            f"{path}: expected at most {max_nbytes / 1e6:,.0f} MB, got a larger file; cut it or name another"
        )


def _quote_line(text: str, number: int) -> str:
    lines = text.split("\n")
    line = lines[number - 1].strip() if number <= len(lines) else ""
    return f"line {number} ({line[:_MAX_QUOTED_CHARS]!r})"


def _make_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Returns the dictionary of a JSON object. Raises ValueError if a key comes twice."""
    values = dict(pairs)
    if len(values) < len(pairs):
        names = [name for name, _ in pairs]
        duplicate = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"{duplicate!r} comes twice in one object; keep one of them")
    return values


def _reject_constant(word: str) -> float:
    """Raises for NaN and Infinity, which Python's decoder would accept."""
    raise ValueError(f"{word} is not a number in JSON")
