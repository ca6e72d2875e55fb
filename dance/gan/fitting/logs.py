"""Where the messages of a rank go: all to the run's log, and those that need attention to the terminal."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dance.base.write_text import escape_invisible
from dance.gan.attached.diagnostics.report import is_diagnostic

LOG_FILE = "fit.log"
# Matches "node 2", "sites 1, 2" and "nodes [1, 2]", unless an invitation has added the names already.
_RANKS = re.compile(r"\b(?:(?:node|site|rank) \d+|(?:nodes|sites) \[?\d+(?:, \d+)*\]?)(?!\d|,? \(|, \d|\])")


class _NamingFormatter(logging.Formatter):
    """Adds its name to each mention of a rank."""

    def __init__(self, form: str, names: Sequence[str]) -> None:
        super().__init__(form)
        self._names = {str(rank): escape_invisible(name) for rank, name in enumerate(names)}

    def format(self, record: logging.LogRecord) -> str:
        return _RANKS.sub(self._add_names, super().format(record))

    def _add_names(self, mention: re.Match[str]) -> str:
        names = [self._names.get(rank, "?") for rank in re.findall(r"\d+", mention[0])]
        return f"{mention[0]} ({', '.join(names)})"


def route_messages(out: Path, rank: int, site_names: Sequence[str]) -> None:
    """Ranks of one machine append to one file. A run goes on without a log if it cannot be written."""
    names = ["hub", *site_names]
    logger = logging.getLogger("dance")
    terminal = logging.StreamHandler()
    terminal.setFormatter(_NamingFormatter("%(message)s", names))
    terminal.addFilter(lambda record: not is_diagnostic(record))
    logger.addHandler(terminal)
    logging.raiseExceptions = False
    with suppress(OSError):
        file = logging.FileHandler(out / LOG_FILE, encoding="utf-8", errors="backslashreplace")
        file.setFormatter(_NamingFormatter(f"%(asctime)s node {rank}: %(message)s", names))
        logger.addHandler(file)
