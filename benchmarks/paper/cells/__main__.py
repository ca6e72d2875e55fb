"""AC-GAN races its rivals, and its own options, on the cells of real laboratories; needs root.

    python -m benchmarks.paper.cells --traces FOLDER --wbc CLONE     all missing runs; two hours
    python -m benchmarks.paper.cells --races equal --out my.json     one race
    python -m benchmarks.paper.cells --races                         only the tables

FOLDER is `cooked_3gp` of github.com/confiwent/Real-world-bandwidth-traces, and CLONE is
github.com/zxaoyou/segmentation_WBC at fa9c0162. The other cells, ResNet and DINOv2 are downloaded.

Each finished run is added to `--out`, and is skipped from then on; delete that file after you change the
code. Keep the machine quiet, except for central training, which has no clock and may share the file.
"""

from __future__ import annotations

import fcntl
import sys
from dataclasses import asdict, dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np

from benchmarks.findings import RESULTS, Findings, load, machine, save, say
from benchmarks.paper.cells.races import CENTRAL, RACES, Race
from benchmarks.paper.cells.report import Record, write_report
from benchmarks.paper.cells.scoring import Judge
from benchmarks.paper.cells.task import Cells
from benchmarks.paper.races import TRACES
from benchmarks.paper.runs import Run, find_trace
from benchmarks.paper.shaped import run_on_links
from benchmarks.testbed.namespaces import why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm
from dance.bandwidth import Trace
from dance.cli.parsing import parse

COMMAND = "python -m benchmarks.paper.cells"
_load_judge = cache(Judge)


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    traces: Path = Path("cooked_3gp")
    """The folder of the recorded traces."""
    wbc: Path = Path("segmentation_WBC")
    """The images of the fourth and the fifth laboratory."""
    races: tuple[str, ...] = tuple(RACES)
    """The races, by their names in the tables."""
    entries: tuple[str, ...] = ()
    """Only these rows."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """The seeds; some entries run only the first."""
    out: Path = RESULTS / "cells.json"
    """The results file; the tables are written beside it."""


def _list_links(config: Config, race: Race, name: str) -> list[Trace]:
    sites = len(race.step_times_s)
    if mbps := race.entries[name].mbps or race.mbps:
        return [Trace(times_s=np.array([0.0, 60.0]), mbps=np.full(2, mbps))] * sites
    traces = [find_trace(config.traces, trace) for trace in TRACES[:sites]]
    return [Trace(times_s=trace.times_s[:-1], mbps=race.trace_scale * trace.mbps) for trace in traces]


def _measure(config: Config, race: Race, name: str, seed: int) -> Record:
    entry = race.entries[name]
    task = Cells(len(race.step_times_s), config.wbc, keeps_variety=race.keeps_variety)
    run = Run(
        task=task,
        seed=seed,
        traces=_list_links(config, race, name),
        seconds=race.seconds,
        steps=race.steps,
        step_times_s=race.step_times_s,
        num_snapshots=race.num_snapshots,
    )
    if name == CENTRAL:
        steps = round(race.seconds / min(race.step_times_s))
        run = replace(run, task=replace(task, is_central=True), traces=run.traces[:1])
        run = replace(run, seconds=0, steps=steps, step_times_s=())
    judge = _load_judge(task)
    course = run_on_links(run, entry.method)
    return Record(
        race=race.name,
        entry=name,
        method=str(entry.method),
        seed=seed,
        seconds=round(course.seconds, 1),
        site_steps=course.site_steps,
        nbytes=course.nbytes,
        cpu_share=round(course.cpu_share, 2),
        site_cpu_s=round(course.site_cpu_s, 1),
        site_memory_nbytes=course.site_memory_nbytes,
        scores=list(map(judge.score, course.snapshots)),
        preview=judge.draw_preview(course.snapshots[-1]) if seed == 0 else "",
    )


def _read_findings(out: Path) -> Findings:
    return load(out) or Findings(command=f"{COMMAND} --traces FOLDER --wbc CLONE", machine=machine())


def _store(record: Record, out: Path) -> None:
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        findings = _read_findings(out)
        findings.records.append(asdict(record))
        findings.seconds = round(sum(fields["seconds"] for fields in findings.records))
        save(findings, out.with_suffix(".partial"))
        out.with_suffix(".partial").replace(out)


def _run_missing(config: Config, race: Race, seed: int) -> None:
    for name, entry in race.entries.items():
        is_wanted = seed < entry.seeds and name in (config.entries or race.entries)
        if is_wanted and not _read_findings(config.out).of(race=race.name, entry=name, seed=seed):
            say(f"{race.name}, seed {seed}: {name}")
            record = _measure(config, race, name, seed)
            _store(record, config.out)
            say(f"steps {record.site_steps} in {record.seconds:g} s, KID {record.scores[-1].kids}")


def main() -> int:
    config = parse(Config, COMMAND, __doc__, sys.argv[1:])
    entries = dict.fromkeys(name for race in RACES.values() for name in race.entries)
    for flag, names, known_names in (("races", config.races, RACES), ("entries", config.entries, entries)):
        if unknown_names := set(names).difference(known_names):
            sys.exit(f"--{flag}: unknown name {min(unknown_names)!r}; choose from {list(known_names)}")
    if config.races and (reason := why_unavailable()):
        sys.exit(f"no shaped links here: {reason}")
    end_on_sigterm()
    try:
        for seed in config.seeds:
            for name in config.races:
                _run_missing(config, RACES[name], seed)
    except KeyboardInterrupt:
        sys.exit("interrupted; the finished runs are kept, and the same command continues")
    finally:
        if config.out.exists():
            write_report(_read_findings(config.out), config.out)
    return 0


if __name__ == "__main__":
    sys.exit(main())
