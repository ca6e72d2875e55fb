"""Takes runs through seeded sequences of faults, and checks that nothing is lost. It needs root.

    python -m benchmarks.faults.sequences --out benchmarks/results/faults_sequences.json
    python -m benchmarks.faults.sequences --seed 7 --runs 1 --logs logs      # repeats one run

Runs use the methods in turn, with four or five processes and checkpoints. Each has a fault at its first step
and one at its last. In a synchronous run the others strike in the phases of a step, a repair or a catch-up.
After every fault all nodes must train together again, with equal models and steps, and with all work that was
saved. A node that comes after the end must be told so.
A seed fixes the faults and their delays, but not the timing of the processes.
A wait of more than a minute counts as a hang, so lower `--jobs` on a busy machine.
"""

from __future__ import annotations

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import get_args

from benchmarks.faults.history import find_violations
from benchmarks.faults.injector import Fault, FaultKind, Injector, Moment, draw_faults
from benchmarks.faults.observed import ObservedRun, RunError
from benchmarks.faults.phases import PHASES
from benchmarks.faults.scripts import Method, Script
from benchmarks.faults.trial import Trial
from benchmarks.findings import Findings, findings, say
from benchmarks.markdown import table
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm

_STEP_S = 0.15


@dataclass(frozen=True, kw_only=True)
class Config(Trial):
    """How many runs there are; their seeds count up from `seed`."""

    methods: tuple[Method, ...] = get_args(Method)
    runs: int = 20
    faults: int = 10
    """Faults in each run."""
    jobs: int = 3
    """Runs at the same time."""
    timeout_s: float = 2.0
    """The timeout of heartbeats."""
    logs: Path | None = None
    """A folder for the logs and checkpoints of runs that fail."""


@dataclass(frozen=True, kw_only=True)
class _Outcome:
    seed: int
    method: Method
    kind: FaultKind
    moment: Moment
    phase: str
    victim: int
    seconds: float
    violation: str  # empty if nothing was lost


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.faults.sequences", description=__doc__)
    if config.faults < 2 or config.jobs < 1:
        raise SystemExit(
            f"sequences: expected at least 2 faults and 1 job, got {config.faults}, {config.jobs}"
        )
    if (obstacle := why_unavailable()) is not None:
        raise SystemExit(f"sequences: {obstacle}")
    end_on_sigterm()
    seeds = range(config.seed, config.seed + config.runs)
    with (
        findings("benchmarks.faults.sequences", config.out) as results,
        ThreadPoolExecutor(config.jobs) as pool,
    ):
        for outcomes in pool.map(partial(_try_sequence, config), seeds):
            results.records += map(asdict, outcomes)
    config.publish(results, "Sequences of faults", _summarize(results))
    return 0 if len(results.of(violation="")) == config.runs * config.faults else 1


def _try_sequence(config: Config, seed: int) -> list[_Outcome]:
    """Returns the outcome of each fault of a run, up to the first violation."""
    method = config.methods[seed % len(config.methods)]
    num_nodes = 4 + seed // len(config.methods) % 2
    faults = draw_faults(seed, method, num_nodes, config.faults)
    outcomes = []
    with TemporaryDirectory() as folder, Testbed(num_nodes + 1, rate_mbps=100.0) as bed:
        script = Script(method=method, folder=Path(folder), step_s=_STEP_S, timeout_s=config.timeout_s)
        script.get_halt_file(faults[0].victim, 0, 0).touch()
        with closing(ObservedRun(script, bed)) as run:
            injector = Injector(run, script, bed)
            for fault in faults:
                start_s = time.monotonic()
                violation = _try_fault(run, injector, fault)
                outcome = _Outcome(
                    seed=seed,
                    method=method,
                    kind=fault.kind,
                    moment=fault.moment,
                    phase=fault.phase,
                    victim=fault.victim,
                    seconds=round(time.monotonic() - start_s, 1),
                    violation=violation,
                )
                outcomes.append(outcome)
                if violation:
                    break
        if violation and config.logs is not None:
            shutil.copytree(folder, config.logs / f"seed-{seed}", dirs_exist_ok=True)
    say(f"seed {seed}, {method}, fault {len(outcomes)} ({fault.kind}): {violation or 'nothing lost'}")
    return outcomes


def _try_fault(run: ObservedRun, injector: Injector, fault: Fault) -> str:
    """Returns the first violation, or "" if there is none."""
    failure = ""
    try:
        injector.inject(fault)
    except RunError as error:
        failure = str(error)
    reports = run.list_reports("step", "saved", "finished")
    return next(find_violations(reports, injector.restarts_s), failure)


def _summarize(results: Findings) -> str:
    methods = results.values("method")
    selections = {kind: {"kind": kind} for kind in get_args(FaultKind) if results.of(kind=kind)}
    selections["**all**"] = {}
    selections |= {f"of these, at the {moment}": {"moment": moment} for moment in ("first step", "last step")}
    selections |= {f"of these, {phase}": {"phase": phase} for phase in PHASES if results.of(phase=phase)}
    rows = []
    for name, fields in selections.items():
        row = [name]
        for method in methods:
            num_survived = len(results.of(method=method, violation="", **fields))
            row.append(f"{num_survived} of {len(results.of(method=method, **fields))}")
        rows.append(row)
    paragraphs = [
        f"Nothing was lost in {len(results.of(violation=''))} of {len(results.records)} faults.",
        table(["fault", *methods], rows, left=1),
    ]
    template = "Seed {seed}, {method}, {kind} ({moment}): {violation}"
    paragraphs += [template.format(**record) for record in results.records if record["violation"]]
    return "\n\n".join(paragraphs)


if __name__ == "__main__":
    raise SystemExit(main())
