"""Where messages go: all to the run's log, and those that need attention to the terminal."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from dance.base.transcript import TRANSCRIPT
from dance.base.write_text import escape_invisible
from dance.errors import DanceError
from dance.gan.common.settings import PRIVATE

LOG_FILE = Path(PRIVATE, "fit.log")  # messages name real files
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


class _LateFile(logging.Handler):
    """Holds lines back until `open`, so that a command which is refused leaves no file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s launcher: %(message)s"))
        self._path = path
        self._lines: list[str] = []
        self._is_open = False

    def open(self) -> None:
        with suppress(OSError):
            self._path.parent.mkdir(0o700, exist_ok=True)
            is_run = self._path.parent.with_name("fit.json").exists()
            if is_run and not self._path.exists():  # runs up to version 0.13 have it beside the generator
                self._path.parent.with_name(self._path.name).rename(self._path)
        self._is_open = True
        self._write()

    def emit(self, record: logging.LogRecord) -> None:
        self._lines.append(self.format(record) + "\n")
        if self._is_open:
            self._write()

    def _write(self) -> None:
        lines, self._lines = self._lines, []
        with suppress(OSError), open(self._path, "a", encoding="utf-8", errors="backslashreplace") as file:
            file.writelines(lines)


def route_messages(out: Path, rank: int, site_names: Sequence[str]) -> None:
    """Ranks of one machine append to one file. A run goes on without a log if it cannot be written."""
    names = ["hub", *site_names]
    logger = logging.getLogger("dance")
    terminal = logging.StreamHandler()
    terminal.setFormatter(_NamingFormatter("%(message)s", names))
    terminal.addFilter(lambda record: not hasattr(record, "is_progress"))
    logger.addHandler(terminal)
    logging.raiseExceptions = False
    with suppress(OSError):
        file = logging.FileHandler(out / LOG_FILE, encoding="utf-8", errors="backslashreplace")
        file.setFormatter(_NamingFormatter(f"%(asctime)s node {rank}: %(message)s", names))
        logger.addHandler(file)
        TRANSCRIPT.addHandler(file)


@contextmanager
def log_launcher(out: Path) -> Iterator[Callable[[], None]]:
    """Keeps the lines of the process that starts the ranks. Gives the function that begins to write them."""
    with closing(_LateFile(out / LOG_FILE)) as lines:
        TRANSCRIPT.addHandler(lines)
        try:
            yield lines.open
        except (DanceError, ValueError) as error:
            TRANSCRIPT.info(escape_invisible(f"dance: {error}"))
            raise
        finally:
            TRANSCRIPT.removeHandler(lines)
