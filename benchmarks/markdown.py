"""Tables, figures and commands as text: Markdown that reads well in a terminal too."""

from __future__ import annotations

import re
import shlex
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any


def table(columns: Sequence[str], rows: Sequence[Sequence[str]], left: int) -> str:
    """A Markdown table that reads well as text too; the first ``left`` columns are left-aligned."""
    widths = [max(3, *(len(row[k]) for row in (columns, *rows))) for k in range(len(columns))]

    def line(cells: Sequence[str]) -> str:
        padded = [
            cell.ljust(width) if k < left else cell.rjust(width)
            for k, (cell, width) in enumerate(zip(cells, widths, strict=True))
        ]
        return f"| {' | '.join(padded)} |"

    rule = [":" + "-" * (w - 1) if k < left else "-" * (w - 1) + ":" for k, w in enumerate(widths)]
    return "\n".join([line(columns), line(rule), *(line(row) for row in rows)])


def command_of(words: Sequence[str]) -> str:
    """Returns a command for publishing: of files and folders it shows only the last name."""
    bare = [re.sub(r"[^=]*/(?=[^/])", "", argument.rstrip("/")) for argument in words]
    return shlex.join(bare)


def write_page(results: Path, title: str, *parts: str) -> None:
    """Writes the tables of a results file next to it, NAME.md for NAME.json; empty parts are left out."""
    page = results.with_suffix(".md")
    page.write_text("\n\n".join(part for part in (f"# {title}", *parts) if part) + "\n", encoding="utf-8")
    print(f"wrote {page.name}", file=sys.stderr)


def spread(values: Sequence[float], form: str = ".2f") -> str:
    """The median, and the least and the greatest; or the only value."""
    if len(values) == 1:
        return format(values[0], form)
    low, high = min(values), max(values)
    return f"{statistics.median(values):{form}} ({low:{form}}..{high:{form}})"


def seconds_of(value: float) -> str:
    return f"{value:.3g} s" if value >= 1.0 else f"{1e3 * value:.3g} ms"


def pivot(records: Sequence[Mapping[str, Any]], row: str, column: str, value: str, form: str = ".2f") -> str:
    """A table with the `spread` of the field ``value``, by the fields ``row`` and ``column``."""
    cells: dict[str, dict[str, list[float]]] = {}
    for record in records:
        cells.setdefault(record[row], {}).setdefault(record[column], []).append(record[value])
    columns = list(dict.fromkeys(record[column] for record in records))
    rows = []
    for name, values in cells.items():
        rows.append([name, *(spread(values[key], form) if key in values else "" for key in columns)])
    return table([row, *columns], rows, left=1)
