"""Measures training over links with long round trips and packet loss; needs root, ip and tc.

    python -m benchmarks.wide_area                  all parts, three runs of each
    python -m benchmarks.wide_area loss estimates   some of them

A part is a module with `measure`, which returns the rows of one run, and `table`.
"""

from __future__ import annotations

import argparse
import importlib
import os
from pathlib import Path

from benchmarks.findings import RESULTS, findings, heading, say
from benchmarks.markdown import write_page
from benchmarks.testbed.namespaces import why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm

MODULE = "benchmarks.wide_area"
PARTS = (
    "training",
    "trainer",
    "stock_kernel",
    "loss",
    "fairness",
    "estimates",
    "precision",
    "slow_rank",
    "round_trips",
)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog=f"python -m {MODULE}", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=PARTS, help=", ".join(PARTS))
    parser.add_argument("--runs", type=int, default=3, help="of each row")
    parser.add_argument("--out", type=Path, default=RESULTS, help="folder for the results")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"expected parts among {', '.join(PARTS)}, got {', '.join(unknown)}")
    if reason := why_unavailable():
        parser.error(f"no shaped links here: {reason}")
    end_on_sigterm()
    for name in options.parts:
        part = importlib.import_module(f"{MODULE}.{name}")
        path = options.out / f"wide_area_{name}.json"
        with findings(MODULE, path) as results:
            for run in range(options.runs):
                say(f"{name}, run {run + 1} of {options.runs}")
                results.records += part.measure(run)
            load = results.machine["load"] = round(os.getloadavg()[1], 1)
        if not results.complete:
            return 1
        title, _, description = str(part.__doc__).partition("\n")
        table = part.table(results.records)
        print(table)
        is_busy = load > 2 * results.machine["cpus"]
        note = f"The machine was busy with other work: its load average was {load:.0f}." if is_busy else ""
        write_page(path, title.rstrip("."), heading(results), note, description.strip(), table)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
