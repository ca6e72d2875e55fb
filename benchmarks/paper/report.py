"""The tables of the experiment, and a picture of its samples."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from benchmarks.findings import Findings, heading
from benchmarks.markdown import table, write_page
from benchmarks.paper.entries import TRIAL_SEED, Race
from benchmarks.paper.previews import draw_previews
from benchmarks.paper.races import AC_GAN, RACES, TRACES
from benchmarks.paper.records import Record, compute_time_share, read_records
from benchmarks.paper.runs import NUM_SNAPSHOTS, ROUND_TRIP_S
from benchmarks.paper.tasks import BATCH

_LEGEND = f"""\
A DCGAN with BatchNorm trains on batches of {BATCH} images per site. Samples come from a moving average of the
generator, in eval mode and with `torch.randn`.

- **All methods run as processes on shaped links, and share the machine's cores.** The clock starts when all
  nodes are connected. The round trip is {1e3 * ROUND_TRIP_S:g} ms, and a hub has 1 Gbit/s.
- **Each site follows its own trace** of 3G (Riiser et al., MMSys 2013), in both directions. They are in the
  folder `cooked_3gp` of <https://github.com/confiwent/Real-world-bandwidth-traces>:
  {", ".join(TRACES)}.
- **The settings** of a method are those of its [trial](#trials) with the least product of distance and KID.
  `attached.py` and `rivals.py` in `benchmarks/paper` have their defaults.
- **Distance** is the Fréchet distance of 1,000 samples from 2,000 held-out images, in the features of a small
  classifier that ships with dance. **KID** compares 500 samples with 1,000 such
  images, in the features of DINOv2 at 56 pixels. Pooled sites get the best of {NUM_SNAPSHOTS} checkpoints,
  and all others the last.
- **Copies** are closer to one training image than 99 % of held-out images are.
- **MB** are what a site sends and receives, with all headers, by the kernel's counters.
- **Time** is when AC-GAN first reaches the least distance of that row, divided by when the row does.

Parentheses hold the single seeds."""


def write_report(findings: Findings, out: Path) -> None:
    records = read_records(findings)
    is_complete = all(race.is_complete(records) for race in RACES.values())
    parts = [heading(replace(findings, complete=is_complete)), _LEGEND]
    for race in RACES.values():
        parts += _describe_race(race, findings)
    parts += ["## Trials", f"They have the seed {TRIAL_SEED}.", _tabulate_trials(records)]
    write_page(out, "The paper's experiment", *parts)
    previews = {
        f"{race.name}: {name}": runs[0].preview
        for race in RACES.values()
        for name, runs in race.group_runs(records).items()
    }
    draw_previews(previews, out.with_suffix(".jpg"))


def _describe_race(race: Race, findings: Findings) -> Iterator[str]:
    groups = race.group_runs(read_records(findings))
    if not groups:
        return
    yield f"## {race.name}"
    yield f"{race.task}. They train for {race.seconds:g} seconds."
    rows = [_make_row(name, runs, groups.get(AC_GAN, [])) for name, runs in groups.items()]
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    yield table(columns, [[row[column] for column in columns] for row in rows], left=1)
    yield "\n".join(f"- {name}: `{runs[0].method}`" for name, runs in groups.items())


def _make_row(name: str, runs: Sequence[Record], ours: Sequence[Record]) -> dict[str, str]:
    time = ""
    if ours and name != AC_GAN:
        share = compute_time_share(ours, runs)
        time = "never" if share is None else f"{share:.2f}"
    return {
        "method": name,
        "distance": _show_seeds([run.distance for run in runs], ".0f"),
        "KID": _show_seeds([run.kid for run in runs], ".2f"),
        "copies": f"{fmean(run.copies for run in runs):.1%}",
        "steps": f"{fmean(run.steps for run in runs):.0f}",
        "MB": f"{fmean(run.nbytes for run in runs) / 1e6:.1f}",
        "CPU": f"{fmean(run.cpu_share for run in runs):.0%}",
        "time": time,
    }


def _tabulate_trials(records: Sequence[Record]) -> str:
    runs = [
        race.find_run(trial, TRIAL_SEED, records) for race in RACES.values() for trial in race.list_trials()
    ]
    rows = [
        [run.race, f"`{run.method}`", f"{run.distance:.0f}", f"{run.kid:.2f}", str(run.steps)]
        for run in runs
        if run is not None
    ]
    return table(["race", "settings", "distance", "KID", "steps"], rows, left=2)


def _show_seeds(values: Sequence[float], form: str) -> str:
    seeds = ", ".join(format(value, form) for value in values)
    return f"{fmean(values):{form}} ({seeds})" if len(values) > 1 else seeds
