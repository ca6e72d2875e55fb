"""The progress of long work: a bar of rich in a terminal, and occasional lines in a log file or pipe."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from dance.base.transcript import SILENT, mute, say
from dance.base.write_text import escape_invisible, format_duration

if TYPE_CHECKING:
    import rich.progress


# The pause between two lines is half of the time so far, within these bounds.
_MIN_PAUSE_S = 5.0
_MAX_PAUSE_S = 30.0
_say_aside = partial(say, to_stderr=True)


class Progress:
    """Passes an occasional line to ``report``. Within its ``with`` block, a terminal has a bar instead.

    ``total`` is 0 if it is unknown, and ``done`` is the part that an earlier run has left.
    """

    def __init__(
        self,
        title: str,
        total: float = 0,
        *,
        done: float = 0,
        report: Callable[[str], None] = _say_aside,
    ) -> None:
        self.done = done
        self._title = title
        self._total = total
        self._report = report
        self._done_at_start = done
        self._start_s = time.monotonic()
        self._next_line_s = self._start_s + _MIN_PAUSE_S
        self._bar: rich.progress.Progress | None = None

    def __enter__(self) -> Progress:
        if sys.stderr.isatty() and SILENT not in os.environ:
            from rich.console import Console
            from rich.progress import BarColumn, Progress, TextColumn

            self._bar = Progress(
                BarColumn(bar_width=20),
                TextColumn("{task.description}", markup=False),
                console=Console(stderr=True, soft_wrap=True),
                transient=True,
                redirect_stdout=sys.stdout.isatty(),  # Lines appear above the bar, unless they go to a file.
            )
            self._task = self._bar.add_task(escape_invisible(self._title), total=None)
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            try:
                self._bar.stop()
            except OSError:  # The terminal has been closed.
                mute()

    def update(self, done: float, total: float = 0, note: str = "") -> None:
        """Sets the part that is done and, if it is given, the total."""
        self.done = done
        self._total = total or self._total
        now_s = time.monotonic()
        if self._bar is not None:
            text = escape_invisible(self.describe(note))
            self._bar.update(self._task, completed=done, total=self._total or None, description=text)
        elif now_s >= self._next_line_s:
            self._next_line_s = now_s + min(_MAX_PAUSE_S, max(_MIN_PAUSE_S, (now_s - self._start_s) / 2))
            self._report(self.describe(note))

    def describe(self, note: str = "") -> str:
        """Returns a line such as "reading images: 250 of 1,000, 25%, 0:01:30 left"."""
        parts = [note] if note else []
        if self._total:
            parts.append(f"{self.done / self._total:.0%}")
        if self._done_at_start < self.done < self._total:
            unit_s = (time.monotonic() - self._start_s) / (self.done - self._done_at_start)
            parts.append(f"{format_duration(unit_s * (self._total - self.done))} left")
        return f"{self._title}: {', '.join(parts)}"


def track_progress[Item](items: Iterable[Item], total: int, title: str) -> Iterator[Item]:
    """Yields the items, and shows the progress. Of several processes on a machine, only the first does."""
    if os.environ.get("LOCAL_RANK", "0") != "0":
        yield from items
        return
    with Progress(title, total) as progress:
        for count, item in enumerate(items):
            progress.update(count, note=f"{count:,} of {total:,}")
            yield item
