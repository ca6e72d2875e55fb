"""Kills a node of a fine-tuning with "lowrank" every minute, and starts it again. It needs root.

    python -m benchmarks.faults.fine_tuning --out benchmarks/results/faults_fine_tuning.json

Four nodes train the attention of the last block of all-MiniLM-L6-v2 and a new head (0.6 million weights) on
the task "classification" of `benchmarks.trainer_quality`. Such short steps make every pause count.

A step is *calm* if all nodes took part in it and in those around it. A pause is what the steps around a
change of the group take beyond the mean of the calm ones. An undisturbed run has as many batches as the
disturbed one of its seed, in fewer steps, and links without a delay.
"""

from __future__ import annotations

import gc
import os
import statistics
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from signal import SIGKILL
from typing import Any

from benchmarks.faults.nodes import Round, Run
from benchmarks.faults.trial import Trial
from benchmarks.findings import Findings, findings, say
from benchmarks.markdown import table
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.ranks import Loopback, end_on_sigterm

_NODES = 4
_BATCH = 2
_MAX_STEPS = 800  # no example is used twice
_RATE = 1.5e-3
_WARM_UP_STEPS = 10
_FIRST_KILL_S = 10.0
_LAST_KILL = 0.85  # of the steps, so that the node returns before the end
_STEPS_AROUND = range(-1, 4)  # a change of the group; new connections start slowly
_HANG_S = 3600.0
_PRELOADED = ("benchmarks.trainer_quality.tasks", "transformers.models.bert.modeling_bert")


@dataclass(frozen=True, kw_only=True)
class Config(Trial):
    """The links, the faults and the runs."""

    steps: int = _MAX_STEPS
    codec: str = "lowrank:bits=0.25"
    """A fixed rate is the same with and without shaped links."""
    round_trip_ms: float = 100.0
    mbps: float = 20.0
    every_s: float = 60.0
    """Seconds between two kills."""
    outage_s: float = 5.0
    """Seconds until a killed node is started again."""
    seeds: int = 3
    """Pairs of a disturbed and an undisturbed run, whose seeds count up from `seed`."""
    features: Path = Path("build/trainer_quality")
    """Folder for the outputs of the frozen layers, which are computed once."""


def fine_tune(address: str, port: int, node: int, nodes: Sequence[int], report: Any, config: Config) -> None:
    """Reports each step, and at the end the held-out loss and the number of batches."""
    import torch
    import torch.distributed as dist

    import dance.synchronous
    from benchmarks.trainer_quality.tasks import Classification
    from dance.distributed.members import Members

    gc.freeze()  # a collection would copy every page of the fork server
    torch.set_num_threads(1)
    task = Classification(config.features)
    torch.manual_seed(config.seed)
    model = task.model()
    model.layers["block"].requires_grad_(False).attention.requires_grad_(True)
    params = [param for param in model.parameters() if param.requires_grad]
    optimizer = torch.optim.AdamW(params, _RATE, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / _WARM_UP_STEPS, 1 - step / config.steps)
    )
    batches = task.batches(config.seed).view(_MAX_STEPS, _NODES, _BATCH)
    members = Members(dist.TCPStore(address, port, is_master=False, wait_for_workers=False), node, nodes)
    run = dance.synchronous.attach(model, optimizer, members=members, codec=config.codec)
    run.register(scheduler=scheduler)
    for step in run.steps(config.steps):
        optimizer.zero_grad()
        model(batches[step, node])["loss"].backward()
        torch.nn.utils.clip_grad_norm_(params, 1.0)
        optimizer.step()
        scheduler.step()
        report(step, run.nodes)
    run.close()
    if node == run.nodes[0]:
        with torch.no_grad():
            loss = statistics.fmean(model(rows)["loss"].item() for rows in task.held_out.split(100))
        report(run.step, run.nodes, {"loss": loss, "batches": sum(run.stats()["steps_by_node"].values())})


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.faults.fine_tuning", description=__doc__)
    if not _WARM_UP_STEPS < config.steps <= _MAX_STEPS:
        raise SystemExit(f"fine_tuning: expected 11 to {_MAX_STEPS} steps, got {config.steps}")
    if (obstacle := why_unavailable()) is not None:
        raise SystemExit(f"fine_tuning: {obstacle}")
    from benchmarks.trainer_quality.tasks import Classification

    Classification(config.features).model()  # computes them, and downloads the model
    os.environ["HF_HUB_OFFLINE"] = "1"  # the nodes have no network, and would retry for a minute
    end_on_sigterm()
    with findings("benchmarks.faults.fine_tuning", config.out) as results:
        for seed in range(config.seed, config.seed + config.seeds):
            disturbed = _run_disturbed(replace(config, seed=seed))
            results.records.append({"run": "disturbed", "seed": seed, **disturbed})
            say(str(disturbed))
            calm_config = replace(config, seed=seed, steps=round(disturbed["batches"] / _NODES))
            with closing(Run(fine_tune, _NODES, Loopback(_NODES + 1), _PRELOADED, config=calm_config)) as run:
                results.records.append({"run": "undisturbed", "seed": seed, **_await_result(run)})
            say(str(results.records[-1]))
    config.publish(results, "A fine-tuning with a kill a minute", _summarize(results, config))
    return 0


def _list_reports(run: Run) -> list[Round]:
    """Returns the first report of each step, and the result once it is there."""
    if run.errors:
        raise RuntimeError(f"a node has failed: {run.errors}")
    reports = [report for node_reports in run.rounds.values() for report in node_reports]
    by_step = {report.number: report for report in sorted(reports, key=lambda report: -report.time_s)}
    return [by_step[step] for step in sorted(by_step)]


def _await_result(run: Run) -> dict[str, Any]:
    def has_ended() -> bool:
        return bool(run.errors) or any(reports and reports[-1].told for reports in run.rounds.values())

    if not run.listen(has_ended, _HANG_S):
        raise RuntimeError("the run hangs")
    result = _list_reports(run)[-1]
    return {"steps": result.number, **result.told}


def _run_disturbed(config: Config) -> dict[str, Any]:
    with (
        Testbed(_NODES + 1, rate_mbps=config.mbps, delay_s=config.round_trip_ms / 2000) as bed,
        closing(Run(fine_tune, _NODES, bed, _PRELOADED, config=config)) as run,
    ):
        run.listen(lambda: len(run.rounds[0]) > _WARM_UP_STEPS or bool(run.errors), _HANG_S)
        start_s = time.monotonic()
        loads = []
        restarts_s: list[float] = []
        while True:
            kill_s = start_s + _FIRST_KILL_S + len(restarts_s) * config.every_s
            run.listen(lambda: False, kill_s - time.monotonic())
            loads.append(os.getloadavg()[0])
            if _list_reports(run)[-1].number > _LAST_KILL * config.steps:
                break
            victim = len(restarts_s) % _NODES
            run.signal(SIGKILL, victim)
            run.listen(lambda: False, config.outage_s)
            run.start(victim)
            restarts_s.append(time.monotonic())
        result = _await_result(run)
    end_s = start_s + len(restarts_s) * config.every_s
    steps = [report for report in _list_reports(run)[:-1] if start_s <= report.time_s <= end_s]
    return result | _measure_speed(steps, restarts_s) | {"load": round(statistics.fmean(loads), 1)}


def _measure_speed(steps: Sequence[Round], restarts_s: Sequence[float]) -> dict[str, Any]:
    durations_s = {later.number: later.time_s - earlier.time_s for earlier, later in pairwise(steps)}
    kills = [later for earlier, later in pairwise(steps) if len(later.nodes) < len(earlier.nodes)]
    returns = [later for earlier, later in pairwise(steps) if len(later.nodes) > len(earlier.nodes)]
    disturbed_steps = {change.number + offset for change in kills + returns for offset in _STEPS_AROUND}
    disturbed_steps.update(step.number for step in steps if len(step.nodes) < _NODES)
    calm_s = statistics.fmean(seconds for step, seconds in durations_s.items() if step not in disturbed_steps)

    def measure_pause_s(change: Round) -> float:
        around_s = [durations_s.get(change.number + offset, calm_s) for offset in _STEPS_AROUND]
        return round(sum(around_s) - calm_s * len(around_s), 2)

    return {
        "calm_step_s": round(calm_s, 4),
        "share": round(calm_s / statistics.fmean(durations_s.values()), 4),
        "timed_s": round(sum(durations_s.values()), 1),
        "kill_pauses_s": list(map(measure_pause_s, kills)),
        "return_pauses_s": list(map(measure_pause_s, returns)),
        "catch_ups_s": [
            round(step.time_s - at_s, 1) for step, at_s in zip(returns, restarts_s, strict=False)
        ],
    }


def _describe_speed(run: dict[str, Any]) -> list[str]:
    paused_s = sum(run["kill_pauses_s"]) + sum(run["return_pauses_s"])
    return [
        str(run["seed"]),
        f"{run['load']:g}",
        f"{run['calm_step_s']:.3f}",
        f"{run['timed_s']:.0f}",
        str(len(run["kill_pauses_s"])),
        f"{100 * paused_s / run['timed_s']:.1f}",
        f"{100 * run['share']:.1f}",
    ]


def _summarize(results: Findings, config: Config) -> str:
    disturbed_runs = results.of(run="disturbed")
    lines = [
        f"Links of {config.mbps:g} Mbit/s with a round trip of {config.round_trip_ms:g} ms. The survivors' "
        "speed is their steps per second, relative to the calm steps. Steps of three nodes are shorter than "
        "those of four, which makes up for a part of the pauses."
    ]
    columns = ["seed", "load average", "calm step, s", "seconds", "kills", "pauses, %", "survivors' speed, %"]
    lines.append(table(columns, [_describe_speed(run) for run in disturbed_runs], left=1))
    rows = []
    for event, key in (
        ("pause after a kill", "kill_pauses_s"),
        ("pause for a return", "return_pauses_s"),
        ("from a node's start to its first step", "catch_ups_s"),
    ):
        if times_s := [seconds for run in disturbed_runs for seconds in run[key]]:
            round_trips = 1000 * statistics.median(times_s) / config.round_trip_ms
            rows.append([event, ", ".join(f"{seconds:.1f}" for seconds in times_s), f"{round_trips:.0f}"])
    lines.append(table(["event", "seconds", "median in round trips"], rows, left=1))
    rows = [
        [record["run"], *(str(record[key]) for key in ("seed", "steps", "batches")), f"{record['loss']:.3f}"]
        for record in results.records
    ]
    lines.append(table(["run", "seed", "steps", "batches", "held-out loss"], rows, left=1))
    return "\n\n".join(lines)


if __name__ == "__main__":
    raise SystemExit(main())
