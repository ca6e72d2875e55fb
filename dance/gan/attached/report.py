"""The progress lines of rank 0: one at intervals, and a total at the end."""

from __future__ import annotations

import time

from dance.gan.attached.role import LOG, Role

INTERVAL_S = 30.0


class Report:
    """Logs the progress of ``role`` from now on."""

    def __init__(self, role: Role) -> None:
        self._role = role
        self._start_s = time.monotonic()
        self._first_step = role.progress.step
        self._last_line_s = self._start_s
        self._last_line_step = self._first_step
        self._last_line_waits: dict[int, float] = {}

    def log_if_due(self) -> None:
        """Logs speed, traffic, codecs and the slowest site, once per interval while the run advances."""
        now_s = time.monotonic()
        step = self._role.progress.step
        if now_s < self._last_line_s + INTERVAL_S or step <= self._last_line_step:
            return
        stats = self._role.stats()
        rate = (step - self._last_line_step) / (now_s - self._last_line_s)
        parts = [f"step {step}", f"{rate:.2f} steps per second", f"{_format_bytes(stats['bytes_sent'])} sent"]
        parts += [f"{kind} in {codec}" for kind, codec in stats["codecs"].items()]
        slowest_site = self._find_slowest_site(stats["nodes"])
        if slowest_site is not None:
            parts.append(f"slowest site: {slowest_site}")
        LOG.warning("dance.gan: %s", ", ".join(parts))
        self._last_line_s = now_s
        self._last_line_step = step
        self._last_line_waits = dict(self._role.site_waits)

    def _find_slowest_site(self, live_ranks: tuple[int, ...]) -> int | None:
        """Returns the site with the fewest extra steps, or else the shortest recent wait, of several."""
        waits = {}
        for site, wait_s in self._role.site_waits.items():
            earlier_wait_s = self._last_line_waits.get(site, 0.0)
            if site in live_ranks and wait_s >= earlier_wait_s:  # a restarted site counts from 0 again
                waits[site] = wait_s - earlier_wait_s
        if len(waits) < 2:
            return None
        return min(waits, key=lambda site: (self._role.site_paces.get(site, 1.0), waits[site]))

    def log_total(self) -> None:
        """Logs the steps and the time since this report began, and the bytes that rank 0 has sent."""
        stats = self._role.stats()
        LOG.warning(
            "dance.gan: in total %d steps in %.0f s; rank 0 sent %s (%s without compression)",
            self._role.progress.step - self._first_step,
            time.monotonic() - self._start_s,
            _format_bytes(stats["bytes_sent"]),
            _format_bytes(stats["raw_bytes"]),
        )


def _format_bytes(nbytes: int) -> str:
    return f"{nbytes / 1e6:,.2f} MB"
