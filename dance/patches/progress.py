"""Reports of long transfers, a line every few seconds."""

from __future__ import annotations

import logging
import sys
import time
from contextlib import suppress

from dance.base.write_text import escape_invisible

LOG = logging.getLogger("dance.patches")
_EVERY_S = 10.0


class Progress:
    """Reports the bytes and the rate of a transfer. ``total_nbytes`` is 0 if it is unknown."""

    def __init__(self, label: str, total_nbytes: int = 0, done_nbytes: int = 0) -> None:
        self._label = label
        self._total_nbytes = total_nbytes
        self._done_nbytes = done_nbytes
        self._last_report_s = time.monotonic()
        self._last_report_nbytes = done_nbytes

    def advance(self, nbytes: int) -> None:
        """Counts ``nbytes`` more, and reports if that is due."""
        self._done_nbytes += nbytes
        elapsed_s = time.monotonic() - self._last_report_s
        if elapsed_s < _EVERY_S:
            return
        amount = f"{self._done_nbytes / 1e6:,.1f}"
        if self._total_nbytes:
            amount += f" of {self._total_nbytes / 1e6:,.1f}"
        bytes_per_s = (self._done_nbytes - self._last_report_nbytes) / elapsed_s
        self._last_report_s = time.monotonic()
        self._last_report_nbytes = self._done_nbytes
        _report(f"{self._label}: {amount} MB, {bytes_per_s / 1e6:.2f} MB/s")


def _report(text: str) -> None:
    """Logs at INFO if the user has set a level for `LOG` or enabled INFO; else prints to standard error."""
    if LOG.level or LOG.isEnabledFor(logging.INFO):
        LOG.info("%s", text)
    else:
        with suppress(OSError):
            print(escape_invisible(text), file=sys.stderr, flush=True)
