"""A race: the held-out loss that two ranks reach in a fixed time over a shaped link, beside one rank alone.

    sudo python -m benchmarks.lowrank.wall_time        an hour; needs two idle cores, and torchft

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
from benchmarks.lowrank import four_ranks, methods, training
from benchmarks.lowrank.race_table import UNLIMITED, Record, choose_best_runs, format_tables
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
_OUR_METHODS = (methods.ATTACH, methods.LOW_RANK, methods.LOCAL_SGD)
_SEEDS = (1, 2, 3)
_LONE_RATE_FACTORS = (0.25, 0.5, 1.0, 2.0)  # of the task's learning rate
_RATE_FACTORS = (1.0, 0.5)  # of the lone rank's best
_DILOCO_COMPUTE_PER_WAIT = 3
_MAX_MESSAGE_SHARE = 0.5  # of a run; a method with a longer message is left out


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    tasks: tuple[str, ...] = tuple(TASKS)
    """Of fine-tuning and scratch."""
    methods: tuple[str, ...] = tuple(family for family in methods.FAMILIES if family != methods.ALONE)
    """Those that race with the lone rank on the first link."""
    methods_elsewhere: tuple[str, ...] = _OUR_METHODS
    """Those that race on the other links."""
    links: tuple[float, ...] = (1.0, 0.25, 4.0, UNLIMITED)
    """The steps that a message takes; 0 is an unlimited link, on which only lowrank runs."""
    round_trip_s: float = 0.01
    """Of the limited links."""
    seconds: float = 60.0
    """The length of each run."""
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
    global_batch: int | None = None


def _train(task: TimedTask, run: Run, clock: training.SharedClock, held_out: torch.Tensor) -> Curve:
    return training.train(
        task,
        run.method,
        clock,
        held_out=held_out,
        seconds=run.seconds,
        rate=run.rate,
        seed=run.seed,
        global_batch=run.global_batch,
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


def make_profile(budget: Budget, message_s: float, round_trip_s: float) -> Profile | None:
    """Returns the link on which a message at the floor takes ``message_s``; None for an unlimited one."""
    if message_s == UNLIMITED:
        return None
    message_bits = budget.numel * budget.choose_floor_bits(under_muon=False)
    mbps = message_bits / message_s / 1e6 / _PAYLOAD_SHARE
    return Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=round_trip_s)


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


class _Race:
    """The runs of one task. Those that ``results`` already has are not repeated."""

    def __init__(self, config: Config, name: str, results: Findings) -> None:
        self._config = config
        self._name = name
        self._results = results
        self._task = TASKS[name]()  # once, before the ranks are forked
        self._budget = Budget(param.shape for param in self._task.model().parameters() if param.requires_grad)

    def run(self) -> None:
        """Tunes the learning rates on the first link. The other links take them over."""
        lone_rate = self._run_alone()
        first_link, *other_links = self._config.links
        entries = self._list_entries(first_link)
        for family, method in entries.items():
            for factor in _RATE_FACTORS[: 1 if family == methods.DDP else None]:
                self._run_pair(first_link, method, factor * lone_rate, seed=1)
        best = {family: self._find_best(first_link, method) for family, method in entries.items()}
        rivals = [family for family in best if family not in (methods.ATTACH, methods.LOW_RANK)]
        best_rivals = sorted(rivals, key=lambda family: best[family]["losses"][-1])[:1]
        for link in other_links:
            for family, method in self._list_entries(link).items():
                self._run_pair(link, method, best[family]["rate"] if family in best else lone_rate, seed=1)
        if methods.ATTACH in best:
            self._run_four_ranks(first_link, best[methods.ATTACH]["rate"])
        for seed in _SEEDS[1:]:
            if seed == _SEEDS[-1]:  # between the other methods' runs, since a shared machine's speed drifts
                self._run_lanes(
                    [self._describe(UNLIMITED, methods.ALONE, lone_rate, seed=each) for each in _SEEDS]
                )
            for family in [family for family in best if family not in rivals or family in best_rivals]:
                self._run_pair(first_link, entries[family], best[family]["rate"], seed=seed)

    def _run_alone(self) -> float:
        """Returns the best learning rate. A shorter and a longer run at it turn losses into times."""
        run = self._describe(UNLIMITED, methods.ALONE, self._task.rate, seed=1)
        self._run_lanes([replace(run, rate=factor * run.rate) for factor in _LONE_RATE_FACTORS])
        run = replace(run, rate=self._find_best(UNLIMITED, methods.ALONE)["rate"])
        self._run_lanes([replace(run, seconds=factor * run.seconds) for factor in (0.5, 2.0)])
        return run.rate

    def _run_lanes(self, runs: Sequence[Run]) -> None:
        runs = [run for run in runs if not self._results.of(**asdict(run))]
        for run, curve in zip(runs, measure_lone_runs(self._task, runs), strict=True):
            self._record(run, curve, None)

    def _run_pair(self, link: float, method: str, rate: float, *, seed: int) -> None:
        run = self._describe(link, method, rate, seed=seed)
        if not self._results.of(**asdict(run)):
            profile = self._make_profile(link)
            self._record(run, measure_pair(self._task, run, profile), profile)

    def _run_four_ranks(self, link: float, rate: float) -> None:
        run = self._describe(link, four_ranks.NAME, rate, seed=1)
        profile = self._make_profile(link)
        if profile is not None and not self._results.of(**asdict(run)):
            compute_s = run.seconds / self._lone_steps
            curve = four_ranks.measure(
                self._task, profile, compute_s=compute_s, seconds=run.seconds, rate=rate
            )
            self._record(run, curve, profile)

    def _describe(self, link: float, method: str, rate: float, *, seed: int) -> Run:
        return Run(
            task=self._name, link=link, method=method, rate=rate, seed=seed, seconds=self._config.seconds
        )

    def _find_best(self, link: float, method: str) -> Record:
        runs = self._results.of(task=self._name, link=link, method=method, seconds=self._config.seconds)
        return choose_best_runs(runs)[0]

    def _list_entries(self, link: float) -> dict[str, str]:
        """Returns the method of each family that runs on ``link``."""
        if link == UNLIMITED:
            return {methods.LOW_RANK: methods.LOW_RANK}
        floor_bits = self._budget.choose_floor_bits(under_muon=False)
        families = self._config.methods if link == self._config.links[0] else self._config.methods_elsewhere
        entries = {family: _choose_option(family, link, floor_bits, self._lone_steps) for family in families}
        return {family: method for family, method in entries.items() if method is not None}

    @property
    def _lone_steps(self) -> int:
        runs = self._results.of(task=self._name, method=methods.ALONE, seconds=self._config.seconds, seed=1)
        return round(fmean(run["steps"] for run in runs))

    def _make_profile(self, link: float) -> Profile | None:
        message_s = link * self._config.seconds / self._lone_steps
        return make_profile(self._budget, message_s, self._config.round_trip_s)

    def _record(self, run: Run, curve: Curve, profile: Profile | None) -> None:
        conditions = {"mbps": profile and profile.up_mbps, "round_trip_s": profile and profile.round_trip_s}
        self._results.records.append(asdict(run) | conditions | asdict(curve))
        save(self._results, self._config.out)
        say(f"{run}: {curve.steps} steps, loss {curve.losses[-1]:.3f} {curve.describe_settings()}")


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    for method in config.methods + config.methods_elsewhere:
        methods.find_family(method)
    end_on_sigterm()
    torch.set_num_threads(1)
    earlier = load(config.out) if config.resume else None
    with findings(MODULE, config.out) as results:
        results.records = [] if earlier is None else earlier.records
        for name in config.tasks:
            _Race(config, name, results).run()
    if earlier is not None:
        results.seconds += earlier.seconds
        save(results, config.out)
    parts = heading(results), *format_tables(results, config.seconds)
    print(*parts, sep="\n\n")
    write_page(config.out, "Held-out loss in equal time", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
