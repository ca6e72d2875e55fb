"""`History`: the rows of `AttachedGan.history`, and the lines in which rank 0 logs its progress."""

from __future__ import annotations

import logging
import math
import time
from statistics import fmean
from typing import Any

from dance.base.write_text import format_bytes
from dance.gan.attached.base.role import LOG, MAIN_RANK, Role
from dance.gan.attached.base.rules import Method

MAX_ROWS = 4096
LOG_INTERVAL_S = 30.0
_RAW_BITS = 32
_PROGRESS_LOG = logging.LoggerAdapter(LOG, {"is_progress": True})  # dance's commands show their own progress


class History:
    """Has a row for each step of ``role``. Whenever `MAX_ROWS` are reached, it keeps only every second."""

    def __init__(self, role: Role, *, logs: bool) -> None:
        self.role = role
        self.start_s = time.monotonic()
        self._logs = logs
        self._logged_method: Method | None = None
        self.restart()

    def restart(self) -> None:
        """Forgets the rows. A loaded state has another step, and may have other counters."""
        self._rows: list[dict[str, float]] = []
        self._stride = 1
        self._first_step = self._last_step = self._logged_step = self.role.progress.step
        self._logged_s = time.monotonic()
        self._first_stats = self._last_stats = self.role.stats()
        self._is_closed = False

    def record_if_due(self) -> None:
        if self._logs and self.role.progress.step > self._logged_step:
            self._log_method()
            if time.monotonic() >= self._logged_s + LOG_INTERVAL_S:
                self._log_progress()
        if self.role.progress.step < self._last_step + self._stride:
            return
        if len(self._rows) >= MAX_ROWS:
            del self._rows[::2]
            self._stride *= 2
        else:
            self._record()

    def read(self) -> list[dict[str, float]]:
        """Returns copies of the rows, the last of which is of the present step."""
        rows = [dict(row) for row in self._rows]
        if self.role.progress.step > self._last_step and not self._is_closed:
            rows.append(self._make_row(self.role.stats()))
        return rows

    def close(self) -> None:
        """Records the last step, while the links still exist."""
        if self.role.progress.step > self._last_step:
            self._record()
        self._is_closed = True

    def _record(self) -> None:
        stats = self.role.stats()
        self._rows.append(self._make_row(stats))
        self._last_step = self.role.progress.step
        self._last_stats = stats

    def _make_row(self, stats: dict[str, Any]) -> dict[str, float]:
        nbytes = stats["bytes_sent"] - self._last_stats["bytes_sent"]
        raw_nbytes = stats["raw_bytes"] - self._last_stats["raw_bytes"]
        last_bits = self._rows[-1]["bits"] if self._rows else math.nan
        links = {peer: link for peer, link in stats.get("links", {}).items() if peer in stats["nodes"]}
        rates_mbps = {peer: link["mbps"] for peer, link in links.items() if link["mbps"]}
        mbps = rates_mbps.get(MAIN_RANK) or max(rates_mbps.values(), default=stats.get("mbps"))
        row = {
            "step": self.role.progress.step,
            "seconds": time.monotonic() - self.start_s,
            "bytes": stats["bytes_sent"] - self._first_stats["bytes_sent"],
            "mbps": mbps or math.nan,
            "bits": _RAW_BITS * nbytes / raw_nbytes if raw_nbytes > 0 else last_bits,
        }
        codings = [link["coding"] for link in links.values()]
        for kind in dict.fromkeys(kind for coding in codings for kind in coding):
            row[f"{kind}_bits"] = fmean(
                coding[kind]["bits_per_value"] for coding in codings if kind in coding
            )
        if "lag" in stats:
            row["lag"] = stats["lag"]
        return row

    def _log_method(self) -> None:
        """Logs the method once a batch has shown the script's noise, and again if it changes."""
        if (method := self.role.method) != self._logged_method:
            self._logged_method = method
            _PROGRESS_LOG.warning("dance.gan: %s", method)

    def _log_progress(self) -> None:
        stats = self.role.stats()
        step = self.role.progress.step
        rate = (step - self._logged_step) / (time.monotonic() - self._logged_s)
        parts = [f"step {step}", f"{rate:.2f} steps per second", f"{format_bytes(stats['bytes_sent'])} sent"]
        parts += [f"{kind} in {codec}" for kind, codec in stats["codecs"].items()]
        parts += [f"{name} {stats[name]}" for name in ("lag", "gossip_every") if name in stats]
        _PROGRESS_LOG.warning("dance.gan: %s", ", ".join(parts))
        self._logged_s = time.monotonic()
        self._logged_step = step

    def log_total(self) -> None:
        num_steps = self.role.progress.step - self._first_step
        if self._logs and num_steps > 0:
            self._log_method()
            stats = self.role.stats()
            _PROGRESS_LOG.warning(
                f"dance.gan: in total {num_steps} steps in {time.monotonic() - self.start_s:.0f} s; rank 0 "
                f"sent {format_bytes(stats['bytes_sent'])} of {format_bytes(stats['raw_bytes'])} uncompressed"
            )
