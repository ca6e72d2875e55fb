"""The paper's experiment: AC-GAN races its rivals over recorded mobile links; needs root.

    python -m benchmarks.paper --traces FOLDER                                all missing runs; two hours
    python -m benchmarks.paper --traces FOLDER --races alike --out my.json    one race
    python -m benchmarks.paper --report                                       only the tables

FOLDER is `cooked_3gp` of github.com/confiwent/Real-world-bandwidth-traces (Riiser et al., MMSys 2013).
The experiment downloads DINOv2, and needs `dance data fetch fashion-mnist`. `benchmarks.paper.cells` has the
races on real laboratories.

Each finished run is added to `--out`, and is skipped from then on; delete that file after you change the
code. Keep the machine quiet. `python -m benchmarks.plots` draws the pictures.
"""

from __future__ import annotations

import sys
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from benchmarks.findings import RESULTS, Findings, load, machine, save, say
from benchmarks.paper.entries import TRIAL_SEED, Race
from benchmarks.paper.nodes import Method
from benchmarks.paper.races import RACES, TRACES
from benchmarks.paper.records import Record, read_records
from benchmarks.paper.report import write_report
from benchmarks.paper.rivals import Alone
from benchmarks.paper.runs import Run, find_trace
from benchmarks.paper.scoring import score
from benchmarks.paper.shaped import run_on_links
from benchmarks.testbed.namespaces import why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm
from dance.cli.parsing import parse

COMMAND = "python -m benchmarks.paper"


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    traces: Path | None = None
    """The folder of the recorded traces."""
    races: tuple[str, ...] = tuple(RACES)
    """The races, by their names in the tables."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """The seeds; some methods run only the first."""
    report: bool = False
    """Train nothing."""
    out: Path = RESULTS / "paper.json"
    """The results file; the tables are written beside it."""


class Experiment:
    """Makes the runs that its file lacks."""

    def __init__(self, traces: Path, out: Path) -> None:
        self._traces = [find_trace(traces, name) for name in TRACES]
        self._out = out
        self._findings = load(out) or Findings(command=f"{COMMAND} --traces FOLDER", machine=machine())

    def run_race(self, race: Race, seed: int) -> None:
        for trial in race.list_trials():
            self.run(race, trial, TRIAL_SEED)
        for entry in race.entries.values():
            method = race.choose_method(entry, read_records(self._findings))
            if method is not None and seed < entry.seeds:
                self.run(race, method, seed)

    def run(self, race: Race, method: Method, seed: int) -> None:
        if race.find_run(method, seed, read_records(self._findings)):
            return
        say(f"{race.name}, seed {seed}, {race.seconds:g} s: {method}")
        start_s = time.monotonic()
        run = Run(task=race.task, seed=seed, traces=self._traces[: race.task.sites], seconds=race.seconds)
        course = run_on_links(run, method)
        scores = score(race.task, course.snapshots, may_stop_early=isinstance(method, Alone))
        record = Record(
            race=race.name,
            method=str(method),
            seed=seed,
            steps=course.steps,
            nbytes=course.nbytes,
            cpu_share=round(course.cpu_share, 2),
            times_s=run.snapshot_times_s,
            **asdict(scores if seed == 0 else replace(scores, preview="")),
        )
        self._findings.seconds += round(time.monotonic() - start_s)
        self._store(asdict(record))
        say(f"{record.steps} steps, distance {record.distance:.3g}, KID {record.kid:.3g}")

    def _store(self, fields: dict[str, object]) -> None:
        self._findings.records.append(fields)
        partial_path = self._out.with_suffix(".partial")
        save(self._findings, partial_path)
        partial_path.replace(self._out)


def main() -> int:
    config = parse(Config, COMMAND, __doc__, sys.argv[1:])
    for name in config.races:
        if name not in RACES:
            sys.exit(f"--races: unknown name {name!r}; choose from {', '.join(RACES)}")
    if config.report and not config.out.exists():
        sys.exit(f"--report: {config.out} does not exist; run the experiment first")
    try:
        if not config.report:
            _run_missing(config)
    except KeyboardInterrupt:
        sys.exit("interrupted; the finished runs are kept, and the same command continues")
    finally:
        if (findings := load(config.out)) is not None:
            write_report(findings, config.out)
    return 0


def _run_missing(config: Config) -> None:
    if config.traces is None:
        sys.exit("pass --traces FOLDER, or --report; --help says where to get the traces")
    experiment = Experiment(config.traces, config.out)
    if reason := why_unavailable():
        sys.exit(f"no shaped links here: {reason}")
    end_on_sigterm()
    for seed in config.seeds:
        for name in config.races:
            experiment.run_race(RACES[name], seed)


if __name__ == "__main__":
    sys.exit(main())
