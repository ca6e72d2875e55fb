"""The lines of a trace file, in blocks and with their numbers, so that errors can name them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

from dance.bandwidth.numbers import Floats
from dance.bandwidth.trace import Trace
from dance.base.read_text import read_line_blocks

# For error messages.
EXPECTED_FORMATS = (
    "lines 'seconds mbps', Mahimahi (a millisecond per line), iperf3's output or CSV with a header such as "
    "seconds,mbps or ms,kbps"
)
EXPECTED_HEADER = "a header with a column of times and one of rates, such as seconds,mbps or ms,kbps"
_EXCERPT_LENGTH = 80

# A # begins a comment, except in errors of spreadsheets: #N/A (German: #NV), #DIV/0!, #NAME?
_COMMENT = re.compile(r"#(?!N/A\b|NV\b|[^\W\d_]+(?:/0)?[!?])")
_BLANKS = ' \t,;|"\r\v\f\x85\xa0\u2028'  # a line of these characters is empty


class FileError(ValueError):
    """An error in the contents of a file; the message starts with ", line N" or with a colon."""


@dataclass(frozen=True, kw_only=True)
class Rows:
    """Lines that are not empty, with their numbers, and the comments before and between them."""

    line_numbers: Sequence[int]
    texts: list[str]
    comments: Sequence[tuple[int, str]] = ()

    def fail(self, index: int, expected: str) -> NoReturn:
        """Raises the error for the row ``index``."""
        excerpt = self.texts[index].strip()[:_EXCERPT_LENGTH]
        raise FileError(f", line {self.line_numbers[index]}: expected {expected}, got {excerpt!r}")

    def select(self, indices: Sequence[int]) -> Rows:
        line_numbers = [self.line_numbers[index] for index in indices]
        texts = [self.texts[index] for index in indices]
        return replace(self, line_numbers=line_numbers, texts=texts)


def read_blocks(path: str | Path) -> Iterator[Rows]:
    """Yields the rows of a file a block at a time, so that a large one is never in memory as text."""
    first_number = 1
    for lines in read_line_blocks(path):
        line_numbers = []
        texts = []
        comments = []
        for number, text in enumerate(lines, start=first_number):
            mark = _COMMENT.search(text) if "#" in text else None
            if mark is not None:
                comments.append((number, text[mark.end() :].strip("# ")))
                text = text[: mark.start()]
            if text.strip(_BLANKS):
                line_numbers.append(number)
                texts.append(text)
        first_number += len(lines)
        yield Rows(line_numbers=line_numbers, texts=texts, comments=comments)


def make_trace(times_s: Floats, mbps: Floats) -> Trace:
    """Returns the trace of a file's values; FileError if they are invalid."""
    try:
        return Trace(times_s=times_s, mbps=mbps)
    except ValueError as error:
        raise FileError(f": {error}") from None
