"""Tables of what the benchmarks of the collectives found (docs/results.md)."""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

from benchmarks.collectives.auto_tables import auto_links
from benchmarks.findings import Findings, heading
from benchmarks.markdown import seconds_of, spread, table, write_page

FLOAT32 = "torch float32"


def ratios(base: dict[str, Any], other: dict[str, Any]) -> list[float]:
    """How many times as fast ``other`` is as ``base``, round by round, in order of size."""
    return sorted(slow / fast for slow, fast in zip(base["seconds"], other["seconds"], strict=True))


def collectives(found: Findings) -> str:
    """What `benchmarks.collectives.all_reduce` found."""
    parts = [heading(found)]
    for ranks in found.values("ranks"):
        rows = []
        for link in found.values("link"):
            here = found.of(ranks=ranks, link=link)
            base = next((record for record in here if record["codec"] == FLOAT32), None)
            rows += [_collective(record, base) for record in here if base is not None]
        columns = ["link", "method", "time", "speedup over float32", "limit", "relative error"]
        parts.append(f"## {ranks} ranks\n\n" + table(columns, rows, left=2))
    parts.append(
        "Times are medians, and speedups have their range over the rounds. The limit is the time of a "
        "method's bytes at TCP's goodput. The error is that of one call, without error feedback; `auto` may "
        "choose another codec in other calls."
    )
    return "\n\n".join(parts)


def _collective(record: dict[str, Any], base: dict[str, Any]) -> list[str]:
    seconds = statistics.median(record["seconds"])
    return [
        record["link"],
        record["codec"],
        seconds_of(seconds),
        "" if record is base else spread(ratios(base, record)),
        "" if record["limit_s"] is None else seconds_of(record["limit_s"]),
        f"{record['relative_error']:.2g}",
    ]


_METHOD = "[How it was measured](../../docs/results.md)."
# Of each benchmark its title, what was measured, and its tables.
_PAGES = {
    "collectives": (
        "all_reduce with codecs on shaped links",
        "Means of 4 MiB of float32; Gaussian values, whose seed is the rank.",
        collectives,
    ),
    "auto_links": (
        "auto against fixed codecs",
        "Sums of a float32 tensor; Gaussian values, whose seed is the rank; traces drawn with seed 0.",
        auto_links,
    ),
}


def publish(name: str, found: Findings, path: Path | None) -> None:
    """Prints the tables of a benchmark; writes them next to its JSON as well, if that goes to a file."""
    if not found.records:
        return
    title, about, tables = _PAGES[name]
    text = tables(found)
    print(text)
    if path is not None:
        plotted = path.with_suffix(".png")
        picture = f"![What auto believed, and the true rate]({plotted.name})" if plotted.exists() else ""
        write_page(path, title, f"{about} {_METHOD}", text, picture)
