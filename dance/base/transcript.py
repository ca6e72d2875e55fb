"""Lines for the user's terminal, which a log file may repeat."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress

from dance.base.write_text import escape_invisible

TRANSCRIPT = logging.getLogger("dance.transcript")
TRANSCRIPT.setLevel(logging.INFO)
TRANSCRIPT.propagate = False  # the terminal has its lines already


def say(text: str, *, to_stderr: bool = False) -> None:
    line = escape_invisible(text)
    TRANSCRIPT.info(line)
    stream = sys.stderr if to_stderr else sys.stdout
    with suppress(OSError):  # the terminal may have been closed
        try:
            print(line + "\n", end="", file=stream, flush=True)
        except UnicodeEncodeError:
            print(line.encode("ascii", "backslashreplace").decode(), file=stream, flush=True)
