"""Measures how long distant nodes take to start and to regroup. It needs root.

    python -m benchmarks.faults.distant --out benchmarks/results/faults_distant.json

A start lasts from the moment at which the last process has reached the store until `gan.attach` has returned
at all. A pause is the time that a fault adds to the rounds of local SGD, at the node that loses most. The
store has a machine of its own, and so is distant for all nodes. Run it with `--round-trip-ms 0` too, to see
how much of a figure is the CPU's.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.faults.observed import ObservedRun
from benchmarks.faults.scripts import EPOCH_STEPS, Method, Script
from benchmarks.faults.trial import Trial
from benchmarks.findings import findings, say
from benchmarks.markdown import table
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm

_STEP_S = 0.1
_CALM_ROUNDS = 5  # after a fault


@dataclass(frozen=True, kw_only=True)
class Config(Trial):
    """The links, and the sizes of the runs."""

    methods: tuple[Method, ...] = ("model-parallel", "data-parallel", "local SGD")
    round_trip_ms: float = 100.0
    sites: int = 16
    """Sites of a GAN."""
    nodes: int = 8
    """Nodes of local SGD."""
    tries: int = 3


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.faults.distant", description=__doc__)
    if (obstacle := why_unavailable()) is not None:
        raise SystemExit(f"distant: {obstacle}")
    end_on_sigterm()
    with findings("benchmarks.faults.distant", config.out) as results:
        for method in config.methods:
            timings = _time_pauses(config) if method == "local SGD" else _time_starts(config, method)
            for event, seconds in timings:
                say(f"{event}: {seconds:.1f} s")
                results.records.append({"event": event, "seconds": round(seconds, 2)})
    rows = []
    for event in results.values("event"):
        times_s = [record["seconds"] for record in results.of(event=event)]
        rows.append([event, f"{statistics.median(times_s):.1f} s", f"{max(times_s):.1f} s"])
    title = f"Starting and regrouping at a round trip of {config.round_trip_ms:g} ms"
    config.publish(results, title, table(["event", "median", "at most"], rows, left=1))
    return 0


@contextmanager
def _start_run(config: Config, method: Method, num_nodes: int) -> Iterator[ObservedRun]:
    with (
        TemporaryDirectory() as folder,
        Testbed(num_nodes + 1, rate_mbps=100.0, delay_s=config.round_trip_ms / 2000) as bed,
        closing(ObservedRun(Script(method=method, folder=Path(folder), step_s=_STEP_S), bed)) as run,
    ):
        run.await_reports(run.nodes, "attached")
        yield run


def _time_starts(config: Config, layout: Method) -> Iterator[tuple[str, float]]:
    for _ in range(config.tries):
        with _start_run(config, layout, config.sites) as run:
            run.await_reports(run.nodes, "step")
        start_s = run.list_reports("started")[-1].time_s
        name = f"{layout}, {config.sites} sites"
        yield f"{name}: `gan.attach`", run.list_reports("attached")[-1].time_s - start_s
        first_steps_s = {report.node: report.time_s for report in reversed(run.list_reports("step"))}
        yield f"{name}: until the first batch", max(first_steps_s.values()) - start_s


def _time_pauses(config: Config) -> Iterator[tuple[str, float]]:
    name = f"local SGD, {config.nodes} nodes"
    with _start_run(config, "local SGD", config.nodes) as run:
        run.await_epoch(run.nodes)
        for number in range(config.tries):
            victim = (config.seed + number) % config.nodes
            survivors = [node for node in run.nodes if node != victim]
            run.sleep(EPOCH_STEPS * _STEP_S * number / config.tries)  # at different points of a round
            run.kill(victim)
            yield f"{name}: pause after a kill", _time_pause(run, survivors, survivors)
            run.start(victim)
            yield f"{name}: pause for a return", _time_pause(run, run.nodes, survivors)


def _time_pause(run: ObservedRun, group: Sequence[int], survivors: Sequence[int]) -> float:
    """Returns the most time that a survivor spends beyond its median round, until ``group`` has settled."""
    ends_s = {report.node: [report.time_s] for report in run.list_reports("saved")}
    for _ in range(_CALM_ROUNDS):
        run.await_epoch(group)
    for report in run.list_reports("saved"):
        if report.time_s > ends_s[report.node][-1]:
            ends_s[report.node].append(report.time_s)
    pauses_s = []
    for node in survivors:
        rounds_s = [later_s - earlier_s for earlier_s, later_s in pairwise(ends_s[node])]
        median_s = statistics.median(rounds_s)
        pauses_s.append(sum(max(0.0, round_s - median_s) for round_s in rounds_s))
    return max(pauses_s)


if __name__ == "__main__":
    raise SystemExit(main())
