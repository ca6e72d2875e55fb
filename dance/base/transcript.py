"""Lines for the user: `say` for commands, whose log file may repeat them, and `announce` for the library."""

from __future__ import annotations

import logging
import os
import select
import sys
from contextlib import suppress

from dance.base.write_text import escape_invisible

TRANSCRIPT = logging.getLogger("dance.transcript")
TRANSCRIPT.setLevel(logging.INFO)
TRANSCRIPT.propagate = False  # the terminal has its lines already
# While this environment variable is set `say` prints nothing, here and in child processes.
SILENT = "DANCE_SILENT"


def say(text: str, *, to_stderr: bool = False) -> None:
    """Prints one line. If its reader has gone (a closed terminal or pipe), the work goes on without."""
    line = escape_invisible(text)
    TRANSCRIPT.info(line)
    if SILENT in os.environ:
        return
    stream = sys.stderr if to_stderr else sys.stdout
    try:
        try:
            print(line + "\n", end="", file=stream, flush=True)
        except UnicodeEncodeError:
            print(line.encode("ascii", "backslashreplace").decode(), file=stream, flush=True)
    except OSError:
        mute()


def announce(logger: logging.Logger, text: str) -> None:
    """Logs a line at the level INFO, or prints it if that would show nothing. A higher level hides it."""
    if logger.level > logging.INFO:
        return
    if logger.hasHandlers() and logger.isEnabledFor(logging.INFO):
        logger.info("dance: %s", text)
        return
    for line in f"dance: {text}".split("\n"):
        say(line, to_stderr=True)


def mute() -> None:
    """Discards standard output and errors if their reader has gone, so that a run does not fail."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # tests and notebooks have streams without a file
            fd = stream.fileno()
            poll = select.poll()
            poll.register(fd, 0)  # with an empty mask, poll reports only errors and hang-ups
            if poll.poll(0):
                null_fd = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null_fd, fd)
                os.close(null_fd)
