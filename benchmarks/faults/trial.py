"""Settings that all trials with faults have, and the page with their table."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from benchmarks.findings import Findings, heading
from benchmarks.markdown import write_page


@dataclass(frozen=True, kw_only=True)
class Trial:
    seed: int = 0
    out: Path | None = None
    """A JSON file for the results; the table is written next to it."""

    def publish(self, found: Findings, title: str, text: str) -> None:
        """Prints the table, and writes it next to the results."""
        print(text)
        if self.out is not None:
            write_page(self.out, title, heading(found), text)
