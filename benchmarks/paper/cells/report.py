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
from benchmarks.paper.previews import draw_previews
from benchmarks.paper.races import TRACES
from benchmarks.paper.records import Curve
from benchmarks.paper.runs import ROUND_TRIP_S

_LEGEND = f"""\
The networks of `dance fit` train on batches of {BATCH} cells per site, at {SIDE} pixels. The cells come from
TXL-PBC (Gan and Li 2024), and any of Tecom and CellaVision from Zheng et al. 2018.

- **Pauses set each site's speed.** A site that also runs the generator takes {WHOLE_STEP_FACTOR} times as
  long, as measured on one core. A hub has no pauses, and a link of 1 Gbit/s. Central training takes the
  batches of all sites, for as many steps as the fastest could. **Busy** is the load of the machine's cores.
- The links are shaped, with a round trip of {1e3 * ROUND_TRIP_S:g} ms. The traces (Riiser et al. 2013) are
  {", ".join(TRACES[: len(LABORATORIES)])}.
- **KID** and **coverage** compare {SAMPLES} samples of a site with its held-out images, in colour, in the
  features of DINOv2 at {JUDGE_SIDE} pixels. **Pooled KID** mixes the sites first.
- **Copies** are closer to one training image than 99 % of held-out images are.
- **Time** is when the first row reaches the final KID of that row, as a share of the race, if it does.
- A site's **traffic** has all headers in both directions, and its **memory** leaves out libraries and frozen
  weights. The kernel counts both, and the **CPU** time of a step."""


@dataclass(frozen=True, kw_only=True)
class Record:
    """A run, with the fields of its `Course`."""

    race: str
    entry: str
    method: str
    seed: int
    seconds: float
    site_steps: list[int]
    nbytes: int
    cpu_share: float
    site_cpu_s: float
    site_memory_nbytes: int
    scores: list[Scores]
    """Of each snapshot."""
    preview: str


def group_runs(race: Race, findings: Findings) -> dict[str, list[Record]]:
    """Returns the runs of each entry that has any, in the order of their seeds."""
    groups = {}
    for name in race.entries:
        runs = [
            Record(**fields | {"scores": [Scores(**scores) for scores in fields["scores"]]})
            for fields in findings.of(race=race.name, entry=name)
        ]
        if runs:
            groups[name] = sorted(runs, key=lambda run: run.seed)
    return groups


def make_curve(race: Race, runs: Sequence[Record]) -> Curve:
    """Returns the mean KID."""
    by_snapshot = zip(*(run.scores for run in runs), strict=True)
    kids = [fmean(scores.kid for scores in seeds) for seeds in by_snapshot]
    return Curve(race.times_s, kids)


def write_report(findings: Findings, out: Path) -> None:
    begun_races = [race for race in RACES.values() if findings.of(race=race.name)]
    num_runs = sum(entry.seeds for race in begun_races for entry in race.entries.values())
    parts = [heading(replace(findings, complete=len(findings.records) >= num_runs)), _LEGEND]
    previews = {}
    for race in RACES.values():
        if groups := group_runs(race, findings):
            parts += _describe_race(race, groups)
            for name, (run, *_) in groups.items():
                previews[f"{race.name}: {name}"] = run.preview
    write_page(out, "Races on cells", *parts)
    draw_previews(previews, out.with_suffix(".jpg"))


def _describe_race(race: Race, groups: dict[str, list[Record]]) -> Iterator[str]:
    yield f"## {race.name}"
    yield str(race)
    ours = groups.get(next(iter(race.entries)), [])
    ends = {name: [run.scores[-1] for run in runs] for name, runs in groups.items()}
    yield _tabulate({name: _list_scores(ends[name]) | _compare(race, ours, groups[name]) for name in groups})
    yield _tabulate({name: _list_kids(seeds) for name, seeds in ends.items()})
    yield _tabulate({name: _list_costs(runs) for name, runs in groups.items() if name != CENTRAL})
    if race.num_snapshots > 1:
        yield _tabulate({name: _list_course(race, runs) for name, runs in groups.items()})
    yield "\n".join(f"- {name}: `{runs[0].method}`" for name, runs in groups.items())


def _tabulate(rows: dict[str, dict[str, str]]) -> str:
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    cells = [[name, *(row.get(column, "") for column in columns)] for name, row in rows.items()]
    return table(["entry", *columns], cells, left=1)


def _list_scores(seeds: Sequence[Scores]) -> dict[str, str]:
    return {
        "seeds": str(len(seeds)),
        "KID": f"{fmean(scores.kid for scores in seeds):.2f}",
        "worst site's KID": f"{fmean(max(scores.kids) for scores in seeds):.2f}",
        "pooled KID": f"{fmean(scores.pooled_kid for scores in seeds):.2f}",
        "coverage": f"{fmean(scores.coverage for scores in seeds):.2f}",
        "copies": f"{fmean(scores.copies for scores in seeds):.1%}",
    }


def _compare(race: Race, ours: Sequence[Record], theirs: Sequence[Record]) -> dict[str, str]:
    if not ours or ours is theirs or race.num_snapshots == 1:
        return {}
    their_kid = make_curve(race, theirs).distances[-1]
    our_s = make_curve(race, ours).find_first_s(their_kid)
    return {"time": "never" if our_s is None else f"{our_s / race.seconds:.2f}"}


def _list_costs(runs: Sequence[Record]) -> dict[str, str]:
    paces = np.mean([60 * np.array(run.site_steps) / run.seconds for run in runs], 0)
    return {
        "traffic, MB/min": f"{fmean(60 * run.nbytes / run.seconds for run in runs) / 1e6:.1f}",
        "CPU, ms": f"{1e3 * fmean(run.site_cpu_s / sum(run.site_steps) for run in runs):.0f}",
        "memory, MB": f"{fmean(run.site_memory_nbytes for run in runs) / 1e6:.0f}",
        "busy": f"{fmean(run.cpu_share for run in runs):.0%}",
        **{f"{site}, steps/min": f"{pace:.0f}" for site, pace in zip(LABORATORIES, paces, strict=False)},
    }


def _list_kids(seeds: Sequence[Scores]) -> dict[str, str]:
    site_kids = zip(LABORATORIES, np.mean([scores.kids for scores in seeds], 0), strict=False)
    return {
        **{f"KID at {site}": f"{kid:.2f}" for site, kid in site_kids},
        **{f"KID of run {number}": f"{scores.kid:.2f}" for number, scores in enumerate(seeds, 1)},
    }


def _list_course(race: Race, runs: Sequence[Record]) -> dict[str, str]:
    curve = make_curve(race, runs)
    course = zip(curve.times_s, curve.distances, strict=True)
    return {f"KID at {time_s:g} s": f"{kid:.2f}" for time_s, kid in course}
