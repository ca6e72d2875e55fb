"""A race: the held-out loss that two ranks reach in a fixed time over a shaped link, beside one rank alone.

    sudo python -m benchmarks.lowrank.wall_time        25 minutes; needs two idle cores, and torchft

tasks.py describes the tasks. A link is named by how many of a lone rank's steps one message of "lowrank"
takes at its floor. The learning rate falls to zero with the time. Bytes are the kernel's count at rank 0.
torchft 0.2.0 imports only beside version 1.39 of OpenTelemetry's packages.
A lone rank runs beside another, because a virtual core is faster while its neighbour is idle.
"""

from __future__ import annotations

import math
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean

import torch
import torch.distributed as dist

from benchmarks.findings import RESULTS, Findings, findings, heading, load, save, say
from benchmarks.lowrank import methods, training
from benchmarks.lowrank.race_table import UNLIMITED, format_tables
from benchmarks.lowrank.tasks import TASKS, TimedTask
from benchmarks.lowrank.training import Curve
from benchmarks.markdown import write_page
from benchmarks.testbed.profiles import Profile
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.wide_area import launch
from dance.cli.parsing import parse
from dance.lowrank.budget import Budget

MODULE = "benchmarks.lowrank.wall_time"
_PAYLOAD_SHARE = 0.94  # of a link's rate
_DILOCO_COMPUTE_PER_WAIT = 3
_MAX_MESSAGE_SHARE = 0.5  # of a run; a method with a longer message is left out


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    tasks: tuple[str, ...] = tuple(TASKS)
    """Of fine-tuning and scratch."""
    methods: tuple[str, ...] = tuple(family for family in methods.FAMILIES if family != methods.ALONE)
    """Those that race with the lone rank. Without a number at its end, a rival's follows the link."""
    links: tuple[float, ...] = (1.0, 0.25, 4.0, UNLIMITED)
    """The steps that a message takes; 0 is an unlimited link, on which only lowrank runs."""
    round_trip_s: float = 0.01
    """Of the limited links."""
    seconds: float = 30.0
    """The length of each run."""
    rates: tuple[float, ...] = ()
    """Peak learning rates; by default the task's. The table shows each method's best."""
    seeds: tuple[int, ...] = (1,)
    """Initial weights and batches."""
    resume: bool = False
    """Keep the runs that the results file has, and add the others."""
    out: Path = RESULTS / "lowrank_wall_time.json"
    """Where results go; the table is written beside it."""


@dataclass(frozen=True, kw_only=True)
class Run:
    task: str
    link: float
    method: str
    rate: float
    seed: int
    seconds: float


def _train(task: TimedTask, run: Run, clock: training.SharedClock, held_out: torch.Tensor) -> Curve:
    return training.train(
        task, run.method, clock, held_out=held_out, seconds=run.seconds, rate=run.rate, seed=run.seed
    )


def measure_pair(task: TimedTask, run: Run, profile: Profile | None) -> Curve:
    """Returns the curve of rank 0. Each rank evaluates half of the held-out examples."""
    clock = training.SharedClock()

    def train_at(rank: int, *_: object) -> Curve:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=2, rank=rank)
        return _train(task, run, clock, task.held_out.chunk(2)[rank])

    with tempfile.TemporaryDirectory() as folder:
        if profile is None:
            first, second = launch.side_by_side([partial(train_at, rank) for rank in range(2)])
        else:
            first, second = launch.run_nodes(train_at, 2, profile)
    return replace(first, losses=[fmean(halves) for halves in zip(first.losses, second.losses, strict=True)])


def measure_lone_runs(task: TimedTask, runs: Sequence[Run]) -> list[Curve]:
    """Runs two at a time, in two lanes of about equal length."""
    lanes: list[list[Run]] = [[], []]
    for run in sorted(runs, key=lambda run: -run.seconds):
        min(lanes, key=lambda lane: sum(run.seconds for run in lane)).append(run)

    def train_in_turn(lane: Sequence[Run]) -> dict[Run, Curve]:
        torch.set_num_threads(1)
        dist.init_process_group("gloo", store=dist.HashStore(), world_size=1, rank=0)
        return {run: _train(task, run, training.SharedClock(), task.held_out) for run in lane}

    first, second = launch.side_by_side([partial(train_in_turn, lane) for lane in lanes])
    return [(first | second)[run] for run in runs]


def _list_lone_runs(config: Config, name: str, task: TimedTask) -> list[Run]:
    """Three seeds, and a shorter and a longer run, by which the table turns losses into times."""
    run = Run(task=name, link=UNLIMITED, method=methods.ALONE, rate=task.rate, seed=1, seconds=config.seconds)
    runs = [replace(run, seed=seed) for seed in (1, 2, 3)]
    runs += [replace(run, seconds=factor * config.seconds) for factor in (0.5, 2.0)]
    return runs + [replace(run, rate=rate) for rate in config.rates if rate != task.rate]


def _choose_option(family: str, link: float, floor_bits: float, lone_steps: int) -> str | None:
    """Returns the name of a method that suits the link; None if its message takes most of a run."""
    steps_per_bit = link / floor_bits  # per parameter
    if family in (methods.DDP, methods.DILOCO) and 32 * steps_per_bit > _MAX_MESSAGE_SHARE * lone_steps:
        return None
    if family == methods.DILOCO:
        transfer_steps = 32 * steps_per_bit
        num_rounds = math.ceil(lone_steps / (transfer_steps * (1 + _DILOCO_COMPUTE_PER_WAIT)))
        return f"{family} {round(0.95 * lone_steps / num_rounds - transfer_steps)}"
    if family == methods.LOCAL_SGD:
        return f"{family} {math.ceil(steps_per_bit / 4)}"  # a fifth of the model at one bit, and latency
    if family == methods.POWERSGD:
        return f"{family} {4 if link < 1 else 2 if link == 1 else 1}"
    return family


def _race(config: Config, name: str, results: Findings) -> None:
    task = TASKS[name]()  # once, before the ranks are forked

    def record(run: Run, curve: Curve, profile: Profile | None) -> None:
        conditions = {"mbps": profile and profile.up_mbps, "round_trip_s": profile and profile.round_trip_s}
        results.records.append(asdict(run) | conditions | asdict(curve))
        save(results, config.out)
        say(f"{run}: {curve.steps} steps, loss {curve.losses[-1]:.3f} {curve.describe_settings()}")

    lone_runs = [run for run in _list_lone_runs(config, name, task) if not results.of(**asdict(run))]
    for run, curve in zip(lone_runs, measure_lone_runs(task, lone_runs), strict=True):
        record(run, curve, None)
    lone_records = results.of(task=name, method=methods.ALONE, seconds=config.seconds, rate=task.rate)
    lone_steps = round(fmean(record["steps"] for record in lone_records))
    budget = Budget(param.shape for param in task.model().parameters() if param.requires_grad)
    floor_bits = budget.choose_floor_bits(under_muon=False)
    for link in config.links:
        profile = None
        if link != UNLIMITED:
            mbps = budget.numel * floor_bits / (link * config.seconds / lone_steps) / 1e6 / _PAYLOAD_SHARE
            profile = Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=config.round_trip_s)
        for family in config.methods if profile else [methods.LOW_RANK]:
            method = _choose_option(family, link, floor_bits, lone_steps)
            if method is None:
                continue
            for rate in config.rates or [task.rate]:
                for seed in config.seeds:
                    run = Run(
                        task=name, link=link, method=method, rate=rate, seed=seed, seconds=config.seconds
                    )
                    if not results.of(**asdict(run)):
                        record(run, measure_pair(task, run, profile), profile)


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    for method in config.methods:
        methods.find_family(method)
    end_on_sigterm()
    torch.set_num_threads(1)
    earlier = load(config.out) if config.resume else None
    with findings(MODULE, config.out) as results:
        results.records = [] if earlier is None else earlier.records
        for name in config.tasks:
            _race(config, name, results)
    if earlier is not None:
        results.seconds += earlier.seconds
        save(results, config.out)
    parts = heading(results), *format_tables(results, config.seconds)
    print(*parts, sep="\n\n")
    write_page(config.out, "Held-out loss in equal time", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
