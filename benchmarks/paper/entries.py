"""A race, and how its trials decide the settings of its entries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from benchmarks.paper.nodes import Method
from benchmarks.paper.records import Record
from benchmarks.paper.tasks import Task

TRIAL_SEED = 3


@dataclass(frozen=True)
class Entry:
    """A row of the results. It has the best settings of the ``trials`` of that name, but for ``changes``."""

    trials: str
    seeds: int = 1
    changes: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Race:
    name: str
    task: Task
    seconds: float
    entries: Mapping[str, Entry]
    trials: Mapping[str, Sequence[Method]] = field(default_factory=dict)
    """The settings that each method tries. A single one needs no run."""

    def list_trials(self) -> list[Method]:
        return [method for methods in self.trials.values() if len(methods) > 1 for method in methods]

    def find_run(self, method: Method | None, seed: int, records: Sequence[Record]) -> Record | None:
        key = (self.name, str(method), seed)
        return next((record for record in records if (record.race, record.method, record.seed) == key), None)

    def choose_method(self, entry: Entry, records: Sequence[Record]) -> Method | None:
        """The least product of distance and KID wins. Returns None while a trial is missing."""
        methods = self.trials[entry.trials]
        runs = {method: self.find_run(method, TRIAL_SEED, records) for method in methods}
        scores = {method: run.distance * run.kid for method, run in runs.items() if run is not None}
        if len(methods) > 1 and len(scores) < len(methods):
            return None
        best = min(scores, key=scores.__getitem__, default=methods[0])
        return replace(best, **entry.changes)  # type: ignore[arg-type]

    def group_runs(self, records: Sequence[Record]) -> dict[str, list[Record]]:
        """Returns the runs of each entry that has any, in the order of their seeds."""
        groups = {}
        for name, entry in self.entries.items():
            method = self.choose_method(entry, records)
            runs = [run for seed in range(entry.seeds) if (run := self.find_run(method, seed, records))]
            if runs:
                groups[name] = runs
        return groups

    def is_complete(self, records: Sequence[Record]) -> bool:
        num_runs = sum(map(len, self.group_runs(records).values()))
        return num_runs == sum(entry.seeds for entry in self.entries.values())
