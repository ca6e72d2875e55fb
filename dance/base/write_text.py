"""Text for users: sizes, times and tables, and their own text escaped for terminals, Markdown and paths.

Invisible characters are always escaped, such as line breaks, escape sequences and marks of direction.

Libraries do not suffice here. rich passes escape sequences on to the terminal, and ``html.escape`` lets
labels break a Markdown table. Stored comparisons, plans and records are found by the names that
`make_file_name` gives.
"""

from __future__ import annotations

import hashlib
import io
import math
import re
import shlex
import sys
from collections.abc import Iterable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

if TYPE_CHECKING:  # only the functions that use rich import it, so that commands start fast
    from rich.box import Box
    from rich.table import Table
    from rich.text import Text

# Control characters, line separators, marks of writing direction, and undecodable bytes of file names.
_INVISIBLE_CHARACTER = re.compile(
    "[\\x00-\\x1f\\x7f-\\x9f\\xad\\u200b\\u2060\\u2028-\\u202e\\u2066-\\u2069\\ud800-\\udfff\\ufeff]"
)
# Characters with a meaning anywhere, underscores beside a word, and list markers.
_MARKDOWN = re.compile(r"[\\`*\[\]<>#|~$&]|(?<!\w)_|_(?!\w)|^[-+](?=\s)|(?<=\d)[.)](?=\s)")
_MAX_NAME_NBYTES = 100
# Names that Windows reserves for devices.
_DEVICES = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)", re.IGNORECASE)


def make_stdout_lenient() -> None:
    """Makes stdout escape characters that its encoding lacks, so that printing a name never raises."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def escape_invisible(text: object, *, lines: bool = False) -> str:
    """Returns the text with invisible characters escaped as in Python; ``lines`` keeps line breaks."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if lines and character in "\n\t":
            return character
        return repr(character).strip("'")

    return _INVISIBLE_CHARACTER.sub(escape, str(text))


def to_rich_text(text: object) -> Text:
    """Returns the text for rich's tables and progress bars, without markup, emoji codes and highlighting."""
    from rich.text import Text

    return Text(escape_invisible(text))


def print_full_width(table: Table) -> None:
    """Prints a table at full width; in a narrow terminal rich would truncate numbers and drop names."""
    from rich.console import Console

    Console(width=1000, highlight=False).print(table, crop=False, soft_wrap=True)


def print_rows(columns: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> None:
    """Prints a table whose first column has names and whose others have numbers."""
    from rich import box

    print_full_width(_make_table(columns, rows, box.SIMPLE_HEAD))


def format_rows(columns: Sequence[str], rows: Iterable[Sequence[str]], box: Box | None = None) -> str:
    """Returns the table of `print_rows` as plain text, by default without rules."""
    from rich.console import Console

    table = _make_table(columns, rows, box)
    table.pad_edge = box is not None
    lines = Console(width=1000).render_lines(table, pad=False)
    return "\n".join("".join(segment.text for segment in line).rstrip() for line in lines).strip("\n")


def _make_table(columns: Sequence[str], rows: Iterable[Sequence[str | Text]], box: Box | None) -> Table:
    from rich.table import Table

    table = Table(box=box, pad_edge=False)
    for position, column in enumerate(columns):
        table.add_column(column, justify="left" if position == 0 else "right", no_wrap=True)
    for row in rows:
        cells = [to_rich_text(cell) if isinstance(cell, str) else cell for cell in row]
        table.add_row(*cells)
    return table


def format_bytes(nbytes: float) -> str:
    """Returns a text such as "12.34 MB"."""
    from rich.filesize import decimal

    return decimal(round(nbytes), precision=2)


def format_duration(seconds: float) -> str:
    """Returns a text such as "0:04:10"."""
    return str(timedelta(seconds=math.ceil(seconds)))


def format_seconds(seconds: float) -> str:
    """Returns a measured time with three digits, such as "0.0123 ms", "4.56 ms" or "1.2 s"."""
    return f"{seconds:.3g} s" if seconds >= 0.9995 else f"{1e3 * seconds:.3g} ms"


def quote_for_shell(path: object) -> str:
    """Returns a path quoted as an argument for a shell."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith("-") else text)


def escape_markdown(text: object) -> str:
    """Returns the text escaped for paragraphs and table cells of GitHub's Markdown."""
    return _MARKDOWN.sub(r"\\\g<0>", escape_invisible(text))


def format_code_block(text: object) -> str:
    """Returns a code block, fenced by more backticks than the text has in a row."""
    code = escape_invisible(text, lines=True)
    longest_run = max((len(run) for run in re.findall("`+", code)), default=0)
    fence = "`" * max(3, longest_run + 1)
    return f"{fence}\n{code}\n{fence}"


def path_to_url(path: str) -> str:
    """Returns a relative path as a URL for Markdown or HTML."""
    return quote(Path(path).as_posix(), errors="surrogateescape")


def make_file_name(text: str, *, fallback: str) -> str:
    """Returns a name for a file that every system allows: lower-case letters and digits, joined by -.

    Different texts may give the same name; add `hash_text` to distinguish them.
    """
    words = re.findall(r"[^\W_]+", text.lower())  # runs of letters and digits
    name = "-".join(words) if words else fallback
    if len(name.encode()) > _MAX_NAME_NBYTES or _DEVICES.fullmatch(name):
        suffix = f"-{hash_text(text)}"
        stem = name.encode()[: _MAX_NAME_NBYTES - len(suffix)].decode(errors="ignore")
        return stem + suffix
    return name


def make_unique_file_name(text: str) -> str:
    """As `make_file_name`, with a hash unless the text is such a name already."""
    name = make_file_name(text, fallback="name")
    return name if name == text else f"{name}-{hash_text(text)}"


def hash_text(text: str) -> str:
    """Returns a hash of the text: eight letters and digits."""
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=4).hexdigest()
