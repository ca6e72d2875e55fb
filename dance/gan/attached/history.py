"""`History`: the rows of `AttachedGan.history`."""

from __future__ import annotations

import math
import time
from statistics import fmean
from typing import Any

from dance.gan.attached.base.role import MAIN_RANK, Role

MAX_ROWS = 4096
_RAW_BITS = 32


class History:
    """Has a row for each step of ``role``. Whenever `MAX_ROWS` are reached, it keeps only every second."""

    def __init__(self, role: Role) -> None:
        self.role = role
        self.start_s = time.monotonic()
        self.restart()

    def restart(self) -> None:
        """Forgets the rows. A loaded state has another step, and may have other counters."""
        self._rows: list[dict[str, float]] = []
        self._stride = 1
        self._last_step = self.role.progress.step
        self._first_stats = self._last_stats = self.role.stats()
        self._is_closed = False

    def record_if_due(self) -> None:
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
