"""Lines that a user should see without setting up logging."""

from __future__ import annotations

import logging
import sys


def say(logger: logging.Logger, text: str) -> None:
    """Logs a line at the level INFO, or prints it if that would show nothing. A higher level hides it."""
    if logger.level > logging.INFO:
        return
    if logger.hasHandlers() and logger.isEnabledFor(logging.INFO):
        logger.info("dance: %s", text)
    else:
        print(f"dance: {text}", file=sys.stderr, flush=True)
