"""The progress of a run: a live line in a terminal, plain lines elsewhere."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from dance.base.write_text import in_terminal, visible
from dance.gan.config.process import SILENT
from dance.gan.config.process import mute as mute
from dance.gan.config.process import say as say

if TYPE_CHECKING:
    from typing_extensions import Self


# No speed is shown before this time: node 0 may just have started earlier than the others.
_SETTLED_S = 2.0
# A higher rate is that of one machine's memory, or of a simulation without links.
_FASTEST_MBPS = 1e6


class Progress:
    """The display of a run's rounds: one live line in a terminal, elsewhere plain lines (about twenty).

    with Progress(2000) as progress: progress.update(done, g_loss=..., d_loss=..., score=..., bytes_sent=...)

    The live line shows a field's last value; plain lines show each value once. Known
    fields: g_loss, d_loss, score, fid, bytes_sent, raw_bytes, link_rate_mbps (a number, or a mapping: the
    slowest is shown), codecs (a text, or a mapping).
    """

    def __init__(
        self, total: int, *, start: int = 0, title: str = "", show: bool = True, terminal: bool | None = None
    ) -> None:
        from rich.console import Console

        self._total, self._start, self._done = total, start, start
        self._title = visible(title)
        self._show = show = show and SILENT not in os.environ
        self._console = Console(stderr=False, highlight=False, soft_wrap=True)
        self._live = show and (self._console.is_terminal if terminal is None else terminal)
        self._fields: dict[str, Any] = {}
        self._news = False  # whether a field has come since the last plain line
        self._bar: Any = None
        self._task: Any = None
        self._began = self._printed_at = 0.0
        self._printed = start
        self._printed_codecs: Any = None

    def __enter__(self) -> Self:
        self._began = self._printed_at = time.monotonic()
        if self._live:
            from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
            from rich.progress import Progress as Bar
            from rich.table import Column

            title = TextColumn("{task.description}", markup=False)
            text = TextColumn("{task.fields[text]}", markup=False, table_column=Column(no_wrap=True))
            middle = BarColumn(bar_width=20), MofNCompleteColumn(), TimeRemainingColumn(compact=True)
            self._bar = Bar(title, *middle, text, console=self._console)
            self._task = self._bar.add_task(self._title or "round", True, self._total, self._start, text="")
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            try:
                self._bar.stop()
            except OSError:
                mute()
        elif self._show and self._printed != self._done:
            self._print_line()

    def update(self, done: int, **fields: Any) -> None:
        """Shows that `done` rounds are done; None leaves a field as it is."""
        self._done = done
        fresh = {name: value for name, value in fields.items() if value is not None}
        self._fields.update(fresh)
        self._news = self._news or bool(fresh)
        if self._bar is not None:
            self._bar.update(self._task, completed=done, text=self.text())
        elif self._show:
            evaluated = fields.get("score") is not None or fields.get("fid") is not None
            often = done - self._printed >= max(1, self._total // 20) or done >= self._total
            if done != self._printed and (evaluated or often or time.monotonic() - self._printed_at > 30):
                self._print_line()

    def line(self, text: str) -> None:
        """Prints a line of text, above the live line if there is one."""
        if self._bar is not None:
            self._bar.console.print(in_terminal(text, lines=True))
        elif self._show:
            say(text)

    def text(self, *, codecs: bool = True) -> str:
        """Returns the fields as one line."""
        fields, parts = self._fields, []
        if "d_loss" in fields and "g_loss" in fields:
            parts.append(f"loss D {fields['d_loss']:.2f} G {fields['g_loss']:.2f}")
        if "score" in fields:
            parts.append(f"score {fields['score']:.2f}")
        if "fid" in fields:
            parts.append(f"FID {fields['fid']:.3g}")
        if fields.get("bytes_sent"):
            raw = fields.get("raw_bytes")
            parts.append(f"sent {megabytes(fields['bytes_sent'])}" + (f" of {megabytes(raw)}" if raw else ""))
        rate = _slowest(fields.get("link_rate_mbps"))
        if rate is not None and rate < _FASTEST_MBPS:
            parts.append(f"slowest link {rate:.3g} Mbit/s")
        used = fields.get("codecs")
        if used and codecs:
            named = used.items() if isinstance(used, Mapping) else [("codec", used)]
            parts.append(", ".join(f"{kind} {'exact' if text == 'none' else text}" for kind, text in named))
        return "  ".join(parts)

    def _print_line(self) -> None:
        rounds = self._done - self._start
        seconds = time.monotonic() - self._began
        pace = ""
        if rounds and seconds > _SETTLED_S:
            speed = rounds / seconds
            pace = f"  {speed:.1f} rounds/s  {(self._total - self._done) / speed:.0f} s left"
        head = f"{self._title + ' ' if self._title else ''}round {self._done}/{self._total}"
        text = self.text(codecs=self._fields.get("codecs") != self._printed_codecs) if self._news else ""
        self._news = False
        say(f"{head}{pace}  {text}".rstrip())
        self._printed_codecs = self._fields.get("codecs")
        self._printed, self._printed_at = self._done, time.monotonic()


def megabytes(num_bytes: float) -> str:
    """Returns a number of bytes as text: 12.3 kB, 4.56 MB, 1.20 GB; 1 kB is 1,000 bytes."""
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if num_bytes >= size:
            return f"{num_bytes / size:{'.3g' if num_bytes < 100 * size else '.0f'}} {unit}"
    return f"{num_bytes:.0f} B"


def _slowest(rate: Any) -> float | None:
    values = [value for value in rate.values() if value] if isinstance(rate, Mapping) else [rate]
    return min((float(value) for value in values if value is not None), default=None)
