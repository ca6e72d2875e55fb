"""Reports of long transfers, a line every few seconds."""

from __future__ import annotations

import logging
import sys
import time
from contextlib import suppress

from dance.base.write_text import visible

LOG = logging.getLogger("dance.patches")
_EVERY_S = 10.0


class Progress:
    """Logs at INFO; prints to standard error instead unless that level is on or `LOG` has one of its own."""

    def __init__(self, what: str, total: int = 0, done: int = 0) -> None:
        self._what, self._total, self._done = what, total, done
        self._said_s, self._said = time.monotonic(), done

    def advance(self, nbytes: int) -> None:
        self._done += nbytes
        if (passed_s := time.monotonic() - self._said_s) < _EVERY_S:
            return
        amount = f"{self._done / 1e6:,.1f}" + (f" of {self._total / 1e6:,.1f}" if self._total else "")
        text = f"{self._what}: {amount} MB, {(self._done - self._said) / passed_s / 1e6:.2f} MB/s"
        self._said_s, self._said = time.monotonic(), self._done
        if LOG.level or LOG.isEnabledFor(logging.INFO):
            LOG.info("%s", text)
        else:
            with suppress(OSError):
                print(visible(text), file=sys.stderr, flush=True)
