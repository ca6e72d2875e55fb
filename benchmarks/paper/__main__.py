"""The paper's experiment: AC-GAN, "synchronous", FL-GAN and MD-GAN by bytes and by time on recorded links.

    python -m benchmarks.paper --traces FILE [FILE ...]      all missing runs; an hour of one core
    python -m benchmarks.paper --traces FILE --seeds 0 --data mnist --steps 100 --out short.json
    python -m benchmarks.paper --traces FILE --report        replace the stored times by those of this link

It first chooses each method's learning rate, and then runs seed after seed. Each finished run is added to
`--out`, and is skipped from then on; delete that file after you change the code.

It downloads DINOv2, and needs `dance data fetch mnist` and `dance data fetch fashion-mnist`.
`python -m benchmarks.plots` draws the plot.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Literal

import torch

from benchmarks.findings import RESULTS, Findings, load, machine, save, say
from benchmarks.markdown import command_of
from benchmarks.paper.clock import RecordedLink
from benchmarks.paper.methods import METHODS, TASK, TUNING_SEED
from benchmarks.paper.records import list_trials, read_records
from benchmarks.paper.report import write_report
from benchmarks.paper.runs import Run, add_times
from benchmarks.testbed.ranks import end_on_sigterm
from dance.bandwidth import read_trace
from dance.cli.parsing import parse

MODULE = "benchmarks.paper"
_MIN_STEPS = 10


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    traces: tuple[Path, ...] = ()
    """Recorded bandwidth traces; the plot shows the first."""
    round_trips_ms: tuple[float, ...] = (50.0, 150.0)
    """The round trips to combine with each trace; the plot shows the first."""
    data: tuple[Literal["mnist", "fashion-mnist"], ...] = ("mnist", "fashion-mnist")
    """The datasets."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """The seeds of the networks and of the batches."""
    methods: tuple[str, ...] = tuple(METHODS)
    """The methods, by their names in the tables; quote those with spaces."""
    learning_rates: tuple[float, ...] = (3e-3, 1e-2)
    """Those that each method tries on MNIST with seed 0."""
    steps: int = TASK.steps
    """The length of each run."""
    report: bool = False
    """Train nothing."""
    out: Path = RESULTS / "paper.json"
    """The results file; the tables are written beside it."""


class _Experiment:
    """The results file, and the runs that it lacks."""

    def __init__(self, config: Config, links: Sequence[RecordedLink]) -> None:
        self._config = config
        self._links = links
        self._task = replace(TASK, steps=config.steps)
        command = command_of(["python", "-m", MODULE, *(word for word in sys.argv[1:] if word != "--report")])
        self._found = load(config.out) or Findings(command=command, machine=machine())
        self._found.command = command
        self._records = [add_times(record, links) for record in read_records(config.out)]
        if any(record.steps[-1] != config.steps for record in self._records):
            sys.exit(f"--steps: {config.out} has runs of another length than {config.steps}; change --out")

    def run(self) -> None:
        config = self._config
        self._found.complete = False
        rates = {method: self._tune(method) for method in config.methods}
        cells = [
            (seed, data, method)
            for seed, data, method in product(config.seeds, config.data, config.methods)
            if METHODS[method].only_run in (None, (data, seed))
        ]
        for number, (seed, data, method) in enumerate(cells, 1):
            task = replace(self._task, data=data, learning_rate=rates[method])
            self._measure(Run(task=task, method=method, seed=seed), f"run {number} of {len(cells)}")
        self._found.complete = True

    def report(self) -> None:
        if self._records:
            self._save()
            write_report(self._found, self._records, self._config.out)

    def _tune(self, method: str) -> float:
        """Returns the learning rate with the lowest distance at any time."""
        for rate in self._config.learning_rates:
            task = replace(self._task, learning_rate=rate)
            run = Run(task=task, method=METHODS[method].tuned_as or method, seed=TUNING_SEED)
            self._measure(run, "tuning")
        return list_trials(self._records, method)[0].learning_rate

    def _measure(self, run: Run, place: str) -> None:
        if run.is_among(self._records):
            return
        say(f"{place}: {run}")
        record = add_times(run.measure(), self._links)
        self._records.append(record)
        self._save()
        say(f"best distance {min(record.distances):.0f}, KID {record.kid:.1f}, {record.cpu_s:.0f} s of CPU")

    def _save(self) -> None:
        self._found.seconds = round(sum(record.cpu_s for record in self._records))
        self._found.records = [asdict(record) for record in self._records]
        partial_path = self._config.out.with_suffix(".partial")
        save(self._found, partial_path)
        partial_path.replace(self._config.out)


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    if config.steps < _MIN_STEPS:
        sys.exit(f"--steps: expected at least {_MIN_STEPS}, got {config.steps}")
    for method in config.methods:
        if method not in METHODS:
            sys.exit(f"--methods: unknown method {method!r}; choose from {', '.join(map(repr, METHODS))}")
    if config.report and not config.out.exists():
        sys.exit(f"--report: {config.out} does not exist; run the experiment first")
    experiment = _Experiment(config, _read_links(config))
    end_on_sigterm()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    try:
        if not config.report:
            experiment.run()
    finally:
        torch.set_flush_denormal(False)
        experiment.report()
    return 0


def _read_links(config: Config) -> list[RecordedLink]:
    if not config.traces:
        sys.exit("--traces: pass at least one file that `dance.bandwidth.read_trace` reads")
    links = []
    for path, round_trip_ms in product(config.traces, config.round_trips_ms):
        try:
            trace = read_trace(path)
        except (OSError, ValueError) as error:
            sys.exit(f"--traces: {error}")
        rates = f"{trace.mbps.min():.1f} to {trace.mbps.max():.1f} Mbit/s"
        name = f"{path.stem}, {rates}, {round_trip_ms:g} ms round trip"
        links.append(RecordedLink(name=name, trace=trace, round_trip_s=round_trip_ms / 1e3))
    return links


if __name__ == "__main__":
    sys.exit(main())
