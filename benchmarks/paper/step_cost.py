"""The CPU time of a step of AC-GAN beside one of FL-GAN, in the race of small sites; needs root.

    python -m benchmarks.paper.step_cost FOLDER

FOLDER has the traces, as for `benchmarks.paper`. The methods take turns, and the times include the hub.
"""

from __future__ import annotations

from pathlib import Path
from statistics import median

import tyro

from benchmarks.findings import RESULTS, load
from benchmarks.paper.races import AC_GAN, ALIKE, FL_GAN, TRACES
from benchmarks.paper.records import read_records
from benchmarks.paper.runs import Run, find_trace
from benchmarks.paper.shaped import run_on_links


def main(traces: Path, /, seconds: float = 15.0, repeats: int = 3) -> None:
    findings = load(RESULTS / "paper.json")
    assert findings is not None
    run = Run(task=ALIKE.task, seed=0, traces=[find_trace(traces, name) for name in TRACES], seconds=seconds)
    ratios = []
    for _ in range(repeats):
        times_ms = []
        for name in (AC_GAN, FL_GAN):
            method = ALIKE.choose_method(ALIKE.entries[name], read_records(findings))
            assert method is not None
            course = run_on_links(run, method)
            site_ms = 1e3 * course.site_cpu_s / sum(course.site_steps)
            hub_ms = 1e3 * course.hub_cpu_s / sum(course.site_steps)
            print(f"{name}: a site's step takes {site_ms:.1f} ms there, and {hub_ms:.1f} ms at the hub")
            times_ms.append(site_ms + hub_ms)
        ratios.append(times_ms[0] / times_ms[1])
    print(f"AC-GAN takes {median(ratios):.2f} times the CPU, from {min(ratios):.2f} to {max(ratios):.2f}")


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
