"""The progress of a run: a live line in a terminal, plain lines elsewhere."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, TaskID, TextColumn, TimeRemainingColumn
from rich.progress import Progress as Bar
from rich.table import Column

from dance.base.write_text import escape_invisible, to_rich_text
from dance.gan.builtin.config.process import SILENT
from dance.gan.builtin.config.process import mute as mute
from dance.gan.builtin.config.process import say as say

if TYPE_CHECKING:
    from typing_extensions import Self


# No speed is shown before this time: node 0 may just have started earlier than the others.
_WARMUP_S = 2.0
# A higher rate is that of one machine's memory, or of a simulation without links.
_FASTEST_MBPS = 1e6
_PLAIN_LINES = 20  # per run, besides those of evaluations
_MAX_SILENCE_S = 30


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
        self._total = total
        self._start = start
        self._rounds_done = start
        self._title = escape_invisible(title)
        self._show = show and SILENT not in os.environ
        self._console = Console(stderr=False, highlight=False, soft_wrap=True)
        if terminal is None:
            terminal = self._console.is_terminal
        self._is_live = self._show and terminal
        self._fields: dict[str, Any] = {}
        self._has_new_fields = False  # whether a field has come since the last plain line
        self._bar: Bar | None = None
        self._task = TaskID(0)
        self._start_time = 0.0
        # The time, the round and the codecs of the last plain line.
        self._print_time = 0.0
        self._printed_round = start
        self._printed_codecs: str | Mapping[str, str] | None = None

    def __enter__(self) -> Self:
        self._start_time = time.monotonic()
        self._print_time = self._start_time
        if self._is_live:
            title = TextColumn("{task.description}", markup=False)
            text = TextColumn("{task.fields[text]}", markup=False, table_column=Column(no_wrap=True))
            self._bar = Bar(
                title,
                BarColumn(bar_width=20),
                MofNCompleteColumn(),
                TimeRemainingColumn(compact=True),
                text,
                console=self._console,
            )
            self._task = self._bar.add_task(
                self._title or "round", total=self._total, completed=self._start, text=""
            )
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            try:
                self._bar.stop()
            except OSError:  # the terminal is gone, so later output is discarded
                mute()
        elif self._show and self._printed_round != self._rounds_done:
            self._print_line()

    def update(self, done: int, **fields: Any) -> None:
        """Shows that `done` rounds are done; None leaves a field as it is."""
        self._rounds_done = done
        new_fields = {name: value for name, value in fields.items() if value is not None}
        self._fields.update(new_fields)
        if new_fields:
            self._has_new_fields = True
        if self._bar is not None:
            self._bar.update(self._task, completed=done, text=self.text())
        elif self._show and done != self._printed_round:
            has_scores = "score" in new_fields or "fid" in new_fields
            is_due = done - self._printed_round >= max(1, self._total // _PLAIN_LINES)
            silence_s = time.monotonic() - self._print_time
            if has_scores or is_due or done >= self._total or silence_s > _MAX_SILENCE_S:
                self._print_line()

    def line(self, text: str) -> None:
        """Prints a line of text, above the live line if there is one."""
        if self._bar is not None:
            self._bar.console.print(to_rich_text(text, lines=True))
        elif self._show:
            say(text)

    def text(self, *, codecs: bool = True) -> str:
        """Returns the fields as one line."""
        fields = self._fields
        parts = []
        if "d_loss" in fields and "g_loss" in fields:
            parts.append(f"loss D {fields['d_loss']:.2f} G {fields['g_loss']:.2f}")
        if "score" in fields:
            parts.append(f"score {fields['score']:.2f}")
        if "fid" in fields:
            parts.append(f"FID {fields['fid']:.3g}")
        if fields.get("bytes_sent"):
            traffic = f"sent {megabytes(fields['bytes_sent'])}"
            if fields.get("raw_bytes"):
                traffic += f" of {megabytes(fields['raw_bytes'])}"
            parts.append(traffic)
        rate = _slowest_rate(fields.get("link_rate_mbps"))
        if rate is not None and rate < _FASTEST_MBPS:
            parts.append(f"slowest link {rate:.3g} Mbit/s")
        if codecs and fields.get("codecs"):
            parts.append(_describe_codecs(fields["codecs"]))
        return "  ".join(parts)

    def _print_line(self) -> None:
        rounds = self._rounds_done - self._start
        seconds = time.monotonic() - self._start_time
        pace = ""
        if rounds and seconds > _WARMUP_S:
            speed = rounds / seconds
            pace = f"  {speed:.1f} rounds/s  {(self._total - self._rounds_done) / speed:.0f} s left"
        head = f"round {self._rounds_done}/{self._total}"
        if self._title:
            head = f"{self._title} {head}"
        codecs_changed = self._fields.get("codecs") != self._printed_codecs
        text = self.text(codecs=codecs_changed) if self._has_new_fields else ""
        self._has_new_fields = False
        say(f"{head}{pace}  {text}".rstrip())
        self._printed_codecs = self._fields.get("codecs")
        self._printed_round = self._rounds_done
        self._print_time = time.monotonic()


def megabytes(num_bytes: float) -> str:
    """Returns a number of bytes as text: 12.3 kB, 4.56 MB, 1.20 GB; 1 kB is 1,000 bytes."""
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if num_bytes >= size:
            number_format = ".3g" if num_bytes < 100 * size else ".0f"
            return f"{num_bytes / size:{number_format}} {unit}"
    return f"{num_bytes:.0f} B"


def _describe_codecs(codecs: str | Mapping[str, str]) -> str:
    """Returns one codec, or those of several kinds of message, as in "image int8, gossip exact"."""
    if not isinstance(codecs, Mapping):
        codecs = {"codec": codecs}
    descriptions = []
    for kind, codec in codecs.items():
        name = "exact" if codec == "none" else codec
        descriptions.append(f"{kind} {name}")
    return ", ".join(descriptions)


def _slowest_rate(rates: float | Mapping[str, float | None] | None) -> float | None:
    """Returns a single rate, or the lowest of the links that have been measured."""
    if rates is None:
        return None
    if isinstance(rates, Mapping):
        return min((float(rate) for rate in rates.values() if rate), default=None)
    return float(rates)
