"""Lines for the user."""

from __future__ import annotations

from contextlib import suppress

from dance.base.write_text import escape_invisible


def say(text: str) -> None:
    line = escape_invisible(text) + "\n"
    with suppress(OSError):  # the terminal may have been closed
        try:
            print(line, end="", flush=True)
        except UnicodeEncodeError:
            print(line.encode("ascii", "backslashreplace").decode(), end="", flush=True)
