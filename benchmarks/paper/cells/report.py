"""The stored runs on cells, their tables, and a picture of their samples."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

import numpy as np

from benchmarks.findings import Findings, heading
from benchmarks.markdown import table, write_page
from benchmarks.paper.cells.races import CENTRAL, RACES, Race
from benchmarks.paper.cells.scoring import JUDGE_SIDE, SAMPLES, Scores
from benchmarks.paper.cells.task import BATCH, LABORATORIES, SIDE
from benchmarks.paper.nodes import WHOLE_STEP_FACTOR
from benchmarks.paper.races import TRACES
from benchmarks.paper.records import Curve
from benchmarks.paper.report import draw_samples
from benchmarks.paper.runs import ROUND_TRIP_S

_LEGEND = f"""\
The networks of `dance fit` train on batches of {BATCH} cells per site, at {SIDE} pixels. The cells come from
TXL-PBC (Gan and Li 2024), and those of the last two laboratories from Zheng et al. 2018.

- **Pauses set each site's speed.** A site that also runs the generator takes {WHOLE_STEP_FACTOR} times as
  long, as measured on one core. A hub has no pauses, and a link of 1 Gbit/s. Central training takes the
  batches of all sites, for as many steps as the fastest could. **Busy** is the load of the machine's cores.
- The links are shaped, with a round trip of {1e3 * ROUND_TRIP_S:g} ms. The traces (Riiser et al. 2013) are
  {", ".join(TRACES[: len(LABORATORIES)])}.
- **KID** and **coverage** compare {SAMPLES} samples of a site with its held-out images, in colour, in the
  features of DINOv2 at {JUDGE_SIDE} pixels. **Pooled KID** mixes the sites first.
- **Copies** are closer to one training image than 99 % of held-out images are.
- **Time** is when the first row reaches the final KID of that row, as a share of the race.
- A site's **traffic** has all headers, and its **memory** leaves out libraries and frozen weights. The kernel
  counts both, and the **CPU** time of a step."""


@dataclass(frozen=True, kw_only=True)
class Record(Scores):
    """A run, with the fields of its `Course`."""

    race: str
    entry: str
    seed: int
    seconds: float
    site_steps: list[int]
    nbytes: int
    cpu_share: float
    site_cpu_s: float
    site_memory_nbytes: int


def group_runs(race: Race, findings: Findings) -> dict[str, list[Record]]:
    """Returns the runs of each entry that has any, in the order of their seeds."""
    groups = {}
    for name in race.entries:
        if runs := [Record(**fields) for fields in findings.of(race=race.name, entry=name)]:
            groups[name] = sorted(runs, key=lambda run: run.seed)
    return groups


def make_curve(race: Race, runs: Sequence[Record]) -> Curve:
    times_s = np.linspace(0, race.seconds, race.num_snapshots + 1)[1:]
    return Curve(times_s.tolist(), np.mean([run.kids for run in runs], (0, 2)).tolist())


def write_report(findings: Findings, out: Path) -> None:
    num_runs = sum(entry.seeds for race in RACES.values() for entry in race.entries.values())
    parts = [heading(replace(findings, complete=len(findings.records) >= num_runs)), _LEGEND]
    previews = {}
    for race in RACES.values():
        if groups := group_runs(race, findings):
            parts += _describe_race(race, groups)
            previews |= {f"{race.name}: {name}": runs[0].preview for name, runs in groups.items()}
    write_page(out, "Races on cells", *parts)
    draw_samples(previews, out.with_suffix(".jpg"))


def _describe_race(race: Race, groups: dict[str, list[Record]]) -> Iterator[str]:
    yield f"## {race.name}"
    yield str(race)
    ours = groups.get(next(iter(race.entries)), [])
    yield _tabulate({name: _list_scores(runs) | _compare(race, ours, runs) for name, runs in groups.items()})
    yield _tabulate({name: _list_costs(runs) for name, runs in groups.items() if name != CENTRAL})
    yield _tabulate({name: _list_kids(runs) for name, runs in groups.items()})
    yield "\n".join(f"- {name}: `{race.entries[name].method}`" for name in groups)


def _tabulate(rows: dict[str, dict[str, str]]) -> str:
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    cells = [[name, *(row.get(column, "") for column in columns)] for name, row in rows.items()]
    return table(["entry", *columns], cells, left=1)


def _list_scores(runs: Sequence[Record]) -> dict[str, str]:
    return {
        "seeds": str(len(runs)),
        "KID": f"{fmean(fmean(run.kids[-1]) for run in runs):.2f}",
        "worst site's KID": f"{fmean(max(run.kids[-1]) for run in runs):.2f}",
        "pooled KID": f"{fmean(run.pooled_kid for run in runs):.2f}",
        "coverage": f"{fmean(run.coverage for run in runs):.2f}",
        "copies": f"{fmean(run.copies for run in runs):.1%}",
    }


def _compare(race: Race, ours: Sequence[Record], theirs: Sequence[Record]) -> dict[str, str]:
    if not ours or ours is theirs or race.num_snapshots == 1:
        return {}
    our_s = make_curve(race, ours).find_first_s(make_curve(race, theirs).distances[-1])
    return {"time": "never" if our_s is None else f"{our_s / race.seconds:.2f}"}


def _list_costs(runs: Sequence[Record]) -> dict[str, str]:
    site_steps = zip(LABORATORIES, np.mean([run.site_steps for run in runs], 0), strict=False)
    return {
        "seconds": f"{fmean(run.seconds for run in runs):.0f}",
        "traffic, MB": f"{fmean(run.nbytes for run in runs) / 1e6:.1f}",
        "CPU, ms": f"{1e3 * fmean(run.site_cpu_s / sum(run.site_steps) for run in runs):.0f}",
        "memory, MB": f"{fmean(run.site_memory_nbytes for run in runs) / 1e6:.0f}",
        "busy": f"{fmean(run.cpu_share for run in runs):.0%}",
        **{f"steps at {site}": f"{steps:.0f}" for site, steps in site_steps},
    }


def _list_kids(runs: Sequence[Record]) -> dict[str, str]:
    site_kids = zip(LABORATORIES, np.mean([run.kids[-1] for run in runs], 0), strict=False)
    return {
        **{f"KID at {site}": f"{kid:.2f}" for site, kid in site_kids},
        **{f"KID of seed {run.seed}": f"{fmean(run.kids[-1]):.2f}" for run in runs},
    }
