"""Reads users' files as text, JSON or TOML. Errors are ValueErrors that begin with the path.

chardet guesses the code page, because charset-normalizer took some short UTF-8 tables for Windows-1252. A
repeated key of JSON is refused, since json and msgspec would silently keep its last value.
Reports are written by json, because msgspec fails on a file name that is not UTF-8.
"""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

MAX_TABLE_NBYTES = 500 * 10**6
"""Maximum size of a table: over 10^7 lines of a trace."""
_MAX_DOCUMENT_NBYTES = 50 * 10**6
_MAX_TOML_NBYTES = 10**6  # Python's decoder takes a minute for 50 MB
_UNICODE = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
# A fifth of short French tables would be taken for Central European or Baltic ones, so those are left out.
_CODE_PAGES = ("cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp932", "gb18030", "cp949")
# Numbers and file names say nothing about a table's language, and would outweigh its few accented cells.
_ASCII_CELLS = re.compile(rb"(?:^|[,;\t])[\t\x1a -~]*(?=[,;\t\r]|$)", re.MULTILINE)
_LOG = logging.getLogger("dance")


@contextmanager
def add_error_context(prefix: str, suffix: str = "") -> Iterator[None]:
    """Puts a prefix (the place) and a suffix (the remedy) on the message of a ValueError in the block."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{prefix}{error}{suffix}") from None


def read_text(path: str | Path, max_nbytes: int = _MAX_DOCUMENT_NBYTES) -> str:
    """Returns the text of a file in Unicode or a code page of Windows, with LF between its lines.

    Raises ValueError for a file that cannot be read, is not text, or has over ``max_nbytes`` bytes.
    """
    import chardet

    try:
        with open(os.path.expanduser(path), "rb") as file:
            _check_size(path, os.fstat(file.fileno()).st_size, max_nbytes)
            data = file.read(max_nbytes + 1)
    except OSError as error:
        raise ValueError(f"{path}: cannot be read ({error.strerror or error})") from None
    _check_size(path, len(data), max_nbytes)  # The size of a pipe is not known before.
    words = data if b"\0" in data else _ASCII_CELLS.sub(b"", data)  # the pattern cannot read UTF-16
    guess = chardet.detect(
        words, max_bytes=max_nbytes, include_encodings=_UNICODE + _CODE_PAGES, compat_names=False
    )
    encoding = guess["encoding"]
    if encoding is None:
        raise ValueError(
            f"{path}: cannot be read (it is not a text file); unpack it, or save a workbook as CSV"
        )
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise ValueError(f"{path}: cannot be read ({error}); save it as UTF-8") from None
    if encoding in _CODE_PAGES and not text.isascii():
        _LOG.warning(
            "%s is not Unicode, so it was read as %s; if names look wrong, save it as UTF-8", path, encoding
        )
    return text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n")


def read_json(path: str | Path, max_nbytes: int = _MAX_DOCUMENT_NBYTES) -> Any:
    """Returns the value of a JSON file. ValueError for NaN, and for duplicate keys."""
    text = read_text(path, max_nbytes)
    try:
        return json.loads(text, object_pairs_hook=_make_object, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path}: cannot be read as JSON ({error})") from None


def read_toml(path: str | Path) -> dict[str, Any]:
    """Returns the values of a TOML file."""
    import tomli  # unlike tomllib, it limits the depth of names

    text = read_text(path, _MAX_TOML_NBYTES)
    try:
        return tomli.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path}: cannot be read as TOML ({error})") from None


def _check_size(path: str | Path, size: int, max_nbytes: int) -> None:
    if size > max_nbytes:
        raise ValueError(
            f"{path}: expected at most {max_nbytes / 1e6:,.0f} MB, got a larger file; cut it or name another"
        )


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
