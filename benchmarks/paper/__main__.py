"""The paper's experiment: AC-GAN races its rivals over shaped links; needs root.

    python -m benchmarks.paper --trace FILE                  all missing runs; more than an hour
    python -m benchmarks.paper --races steady --out my.json  AC-GAN with and without its pipeline
    python -m benchmarks.paper --report                      only the tables

Each finished run is added to `--out`, and is skipped from then on; delete that file after you change the
code. It downloads DINOv2, and needs `dance data fetch mnist` and `dance data fetch fashion-mnist`. One run
needs Flower: `make test-flower` installs it for PYTHONPATH=build/flwr. `python -m benchmarks.plots` draws the
plot.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path

import torch

import dance
from benchmarks.findings import RESULTS, Findings, load, machine, save, say
from benchmarks.markdown import command_of
from benchmarks.paper.clock import Link
from benchmarks.paper.methods import FLOWER, METHODS
from benchmarks.paper.races import RACES, Race
from benchmarks.paper.records import Record, read_records
from benchmarks.paper.report import write_report
from benchmarks.paper.runs import Run
from benchmarks.paper.scoring import score
from benchmarks.testbed.namespaces import why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm
from dance.bandwidth import read_trace, steps
from dance.cli.parsing import parse

MODULE = "benchmarks.paper"


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    trace: Path | None = None
    """A recorded bandwidth trace, for the races mnist and fashion-mnist."""
    races: tuple[str, ...] = tuple(RACES)
    """The races, by their names in the tables."""
    methods: tuple[str, ...] = tuple(METHODS)
    """The methods, by their names in the tables; quote those with spaces."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """The seeds; most methods run only the first."""
    report: bool = False
    """Train nothing."""
    out: Path = RESULTS / "paper.json"
    """The results file; the tables are written beside it."""


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    _check_names("--races", config.races, RACES)
    _check_names("--methods", config.methods, METHODS)
    if config.report and not config.out.exists():
        sys.exit(f"--report: {config.out} does not exist; run the experiment first")
    try:
        if not config.report:
            _run_missing(config)
    finally:
        torch.set_flush_denormal(False)
        if (findings := load(config.out)) is not None:
            write_report(findings, read_records(config.out), config.out)
    return 0


def _check_names(flag: str, names: Sequence[str], known_names: Collection[str]) -> None:
    for name in names:
        if name not in known_names:
            sys.exit(f"{flag}: unknown name {name!r}; choose from {', '.join(map(repr, known_names))}")


def _list_missing(config: Config) -> list[tuple[str, str, int]]:
    """Returns the race, the method and the seed of each run that the results lack, seed after seed."""
    stored = {(record.race, record.method, record.seed) for record in read_records(config.out)}
    runs = []
    for seed in config.seeds:
        for race in config.races:
            runs += [
                (race, method, seed) for method in config.methods if seed < RACES[race].seeds.get(method, 0)
            ]
    return [run for run in runs if run not in stored]


def _run_missing(config: Config) -> None:
    if reason := why_unavailable():
        sys.exit(f"no shaped links here: {reason}")
    links = {race: _make_link(RACES[race], config.trace) for race in config.races}
    end_on_sigterm()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    dance.set_num_threads(1)
    runs = _list_missing(config)
    for number, (race, method, seed) in enumerate(runs, 1):
        say(f"run {number} of {len(runs)}: {race}, {method}, seed {seed}")
        if method == FLOWER and find_spec("flwr") is None:
            say("skipped, because flwr is not installed; see --help")
            continue
        start_s = time.monotonic()
        run = Run(
            task=RACES[race].make_task(method), seed=seed, link=links[race], seconds=RACES[race].seconds
        )
        record = score(METHODS[method](run), race, method, seed)
        _store(record, config, time.monotonic() - start_s)
        say(f"{record.steps[-1]} steps, distance {record.distances[-1]:.0f}, KID {record.kid}")


def _make_link(race: Race, path: Path | None) -> Link:
    if race.mbps is not None:
        return Link(trace=steps([race.mbps]), round_trip_s=race.round_trip_ms / 1e3)
    if path is None:
        sys.exit("--trace: pass a file that `dance.bandwidth.read_trace` reads, or other --races")
    try:
        return Link(trace=read_trace(path), round_trip_s=race.round_trip_ms / 1e3)
    except (OSError, ValueError) as error:
        sys.exit(f"--trace: {error}")


def _store(record: Record, config: Config, seconds: float) -> None:
    flags = [] if config.trace is None else ["--trace", str(config.trace)]
    findings = load(config.out) or Findings(
        command=command_of(["python", "-m", MODULE, *flags]), machine=machine()
    )
    findings.machine = machine()
    findings.records.append(asdict(record))
    findings.seconds += round(seconds)
    findings.complete = len(findings.records) >= sum(sum(race.seeds.values()) for race in RACES.values())
    partial_path = config.out.with_suffix(".partial")
    save(findings, partial_path)
    partial_path.replace(config.out)


if __name__ == "__main__":
    sys.exit(main())
