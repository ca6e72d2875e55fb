"""The lines of rank 0: the method, one line at intervals, and a total at the end."""

from __future__ import annotations

import logging
import time
from typing import Any

from dance.base.write_text import format_bytes
from dance.gan.attached.base.role import LOG, Role
from dance.gan.attached.base.rules import Method

INTERVAL_S = 30.0


def is_diagnostic(record: logging.LogRecord) -> bool:
    """Returns whether a `Report` has logged ``record``."""
    return record.pathname == is_diagnostic.__code__.co_filename


class Report:
    """Logs the progress of ``role`` from now on."""

    def __init__(self, role: Role) -> None:
        self._role = role
        self._start_s = time.monotonic()
        self._first_step = role.progress.step
        self._last_line_s = self._start_s
        self._last_line_step = self._first_step
        self._logged_method: Method | None = None

    def _log_method(self) -> None:
        """Logs the method once a batch has shown the script's noise, and again if it changes."""
        method = self._role.method
        if self._role.progress.step > self._first_step and method != self._logged_method:
            self._logged_method = method
            LOG.warning("dance.gan: %s", method)

    def log_if_due(self) -> None:
        """Logs speed, traffic and codecs, once per interval while the run advances."""
        self._log_method()
        now_s = time.monotonic()
        step = self._role.progress.step
        if now_s < self._last_line_s + INTERVAL_S or step <= self._last_line_step:
            return
        stats = self._role.stats()
        rate = (step - self._last_line_step) / (now_s - self._last_line_s)
        parts = [f"step {step}", f"{rate:.2f} steps per second", f"{format_bytes(stats['bytes_sent'])} sent"]
        codecs = stats["codecs"].items()
        parts += [f"{kind} in {codec}" for kind, codec in codecs if not _describe_kind(stats, kind)]
        parts += _describe_images(stats) + self._role.describe_choices()
        LOG.warning("dance.gan: %s", ", ".join(parts))
        self._last_line_s = now_s
        self._last_line_step = step

    def log_total(self) -> None:
        """Logs the steps and the time since this report began, and rank 0's bytes."""
        self._log_method()
        stats = self._role.stats()
        LOG.warning(
            "dance.gan: in total %d steps in %.0f s; rank 0 sent %s (%s without compression)%s",
            self._role.progress.step - self._first_step,
            time.monotonic() - self._start_s,
            format_bytes(stats["bytes_sent"]),
            format_bytes(stats["raw_bytes"]),
            "".join(f"; {phrase}" for phrase in self._role.describe_choices() + _describe_images(stats)),
        )


def _describe_images(stats: dict[str, Any]) -> list[str]:
    return [text for kind in ("input", "image", "feedback") if (text := _describe_kind(stats, kind))]


def _describe_kind(stats: dict[str, Any], kind: str) -> str:
    """Returns the range of the bits and of the errors over all sites, if an error was measured."""
    links = [link for peer, link in stats.get("links", {}).items() if peer in stats["nodes"]]
    codings = [link["coding"][kind] for link in links if kind in link["coding"]]
    errors = [coding["rms_error"] or 0.0 for coding in codings]
    if not any(errors):
        return ""
    bits = [coding["bits_per_value"] for coding in codings]
    return f"{kind} at {_format_range(bits)} bits per value with an error of {_format_range(errors)}"


def _format_range(values: list[float]) -> str:
    return " to ".join(dict.fromkeys([f"{min(values):.3g}", f"{max(values):.3g}"]))
