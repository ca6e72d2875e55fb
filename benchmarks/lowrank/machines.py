"""The race's middle link, and a faster one, with machines that get lost, or that differ in speed.

    sudo python -m benchmarks.lowrank.machines        ten minutes; needs two idle cores, and torchft

Two machines train the task "scratch" of `benchmarks.lowrank.wall_time` under `dance.attach` with members.
With kills, the second gets SIGKILL every minute and starts again 5 s later. A pause is what a step at the
first takes beyond three times the median; under DiLoCo that includes the rounds. In the runs with unequal
speeds the second sleeps for twice the time that it computes, and the first may follow the report's advice.
torchft 0.2 imports with opentelemetry-sdk 1.39, but not with the latest one.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist

import dance
from benchmarks.findings import RESULTS, Findings, findings, heading, load, save, say
from benchmarks.lowrank import methods, training
from benchmarks.lowrank.tasks import FromScratch
from benchmarks.markdown import table, write_page
from benchmarks.testbed.profiles import Profile
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.wide_area import launch
from dance.cli.parsing import parse

MODULE = "benchmarks.lowrank.machines"
_MIDDLE_MBPS = 4.4  # a message at the floor takes one step
_FAST_MBPS = 44.0
_FIRST_KILL_S = 20.0
_KILL_EVERY_S = 60.0
_RESTART_S = 5.0
_DILOCO_EVERY = 70  # as in the race
_DILOCO_TIMEOUT = timedelta(seconds=6)  # a round takes 3.6 s; only this ends one that a kill has interrupted
_TIMED_STEPS = 12


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    seconds: float = 110.0
    """The length of the runs with and without kills; those with unequal speeds take a quarter."""
    resume: bool = False
    """Keep the runs that the results file has, and add the others."""
    out: Path = RESULTS / "lowrank_machines.json"
    """Where results go; the table is written beside it."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    name: str
    seconds: float
    mbps: float
    is_ours: bool = True
    has_kills: bool = False
    slowdown: int = 1  # of the second machine
    accumulation: int = 1  # of the first


@dataclass(kw_only=True)
class Result:
    """What a machine has seen. ``alone_s`` is the time of one batch without the other."""

    alone_s: float = 0.0
    times_s: list[float] = field(default_factory=list)
    batches: int = 0  # of both machines
    loss: float = 0.0


class _Learner:
    def __init__(self, task: FromScratch, trial: Trial, rank: int) -> None:
        torch.manual_seed(1)
        self.model = task.model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), weight_decay=0.0, fused=True)
        self._task = task
        self._sleep_s = 0.0
        torch.manual_seed(time.monotonic_ns())  # a restarted machine draws new batches
        self.result = Result()
        if trial.slowdown > 1:
            self._sleep_s = (trial.slowdown - 1) * self._time_batch() * rank
            self.result.alone_s = self._time_batch()

    def _time_batch(self) -> float:
        times_s = []
        for _ in range(_TIMED_STEPS):
            times_s.append(time.monotonic())
            self.compute(1)
        self.optimizer.zero_grad()
        return median(end - start for start, end in pairwise(times_s))

    def compute(self, accumulation: int) -> None:
        time.sleep(self._sleep_s)
        batch = self._task.training[torch.randint(len(self._task.training), (self._task.batch,))]
        (self.model(batch)["loss"] / accumulation).backward()

    def update(self, step: int, progress: float) -> None:
        self.optimizer.param_groups[0]["lr"] = self._task.rate * min(
            (step + 1) / self._task.warmup_steps, 1 - progress
        )
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.result.times_s.append(time.monotonic())

    def evaluate(self) -> Result:
        with torch.no_grad():
            self.result.loss = float(self.model.eval()(self._task.held_out)["loss"])
        return self.result


def _train_ours(task: FromScratch, trial: Trial, rank: int, clock: training.SharedClock) -> Result:
    learner = _Learner(task, trial, rank)
    run = dance.attach(learner.model, learner.optimizer, members=dance.Members.per_machine())
    accumulation = trial.accumulation if rank == 0 else 1
    run.weight = accumulation
    for step in run.steps(1 << 20):
        progress = clock.read_s(step) / trial.seconds
        if progress >= 1.0:
            break
        for index in range(accumulation):
            with run.no_sync() if index < accumulation - 1 else nullcontext():
                learner.compute(accumulation)
        learner.update(step, progress)
        learner.result.batches += trial.accumulation + len(run.nodes) - 1
    run.close()
    return learner.evaluate()


def _train_torchft(task: FromScratch, trial: Trial, rank: int, clock: training.SharedClock) -> Result:
    learner = _Learner(task, trial, rank)
    method = methods.set_up_diloco(
        learner.model, learner.optimizer, _DILOCO_EVERY, rank=rank, min_ranks=1, timeout=_DILOCO_TIMEOUT
    )
    for step in count():
        progress = clock.measure_s() / trial.seconds
        if progress >= 1.0:
            break
        learner.compute(1)
        learner.update(step, progress)
    method.finish()
    return learner.evaluate()


def _list_lives_s(trial: Trial) -> Iterator[float]:
    """Yields for how long each process of the second machine lives."""
    yield _FIRST_KILL_S
    for _ in range(int((trial.seconds - _FIRST_KILL_S) // _KILL_EVERY_S)):
        yield _KILL_EVERY_S - _RESTART_S
    yield (trial.seconds - _FIRST_KILL_S) % _KILL_EVERY_S


def _kill_and_restart(train: Callable[[], Result], trial: Trial) -> None:
    for life_s in _list_lives_s(trial):
        process = multiprocessing.get_context("fork").Process(target=train)
        process.start()
        process.join(life_s)
        process.kill()
        time.sleep(_RESTART_S)


def measure(task: FromScratch, trial: Trial) -> list[Result | None]:
    profile = Profile(up_mbps=trial.mbps, down_mbps=trial.mbps, round_trip_s=0.01)
    clock = training.SharedClock()

    def train_at(rank: int, *_: object) -> Result | None:
        os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
        stores = []
        if rank == 0 and trial.is_ours:
            address = os.environ["MASTER_ADDR"]
            stores.append(
                dist.TCPStore(address, int(os.environ["MASTER_PORT"]), is_master=True, wait_for_workers=False)
            )
        train = partial(_train_ours if trial.is_ours else _train_torchft, task, trial, rank, clock)
        if rank == 0 or not trial.has_kills:
            result = train()
            time.sleep(1.0)  # the other machine may still need the store
            return result
        _kill_and_restart(train, trial)
        return None

    return launch.run_nodes(train_at, 2, profile)


def _summarize(trial: Trial, results: list[Result | None]) -> dict[str, object]:
    first, second = results
    assert first is not None
    steps_s = [end - start for start, end in pairwise(first.times_s)]
    figures: dict[str, object] = {
        "steps": len(first.times_s),
        "loss": first.loss,
        "paused": sum(max(0.0, step_s - 3 * median(steps_s)) for step_s in steps_s) / trial.seconds,
    }
    if trial.is_ours and trial.has_kills:
        figures["joint_steps"] = first.batches - len(first.times_s)
    if second is not None and first.alone_s:
        figures["share"] = first.batches / trial.seconds / (1 / first.alone_s + 1 / second.alone_s)
    return asdict(trial) | figures


def _format_table(results: Findings) -> str:
    columns = (
        "run",
        "Mbit/s",
        "seconds",
        "steps of the first machine",
        "of these with both",
        "time in pauses",
        "loss",
        "of both alone",
    )
    rows = [
        [
            record["name"],
            f"{record['mbps']:g}",
            f"{record['seconds']:g}",
            str(record["steps"]),
            str(record.get("joint_steps", "")),
            f"{100 * record['paused']:.1f} %",
            f"{record['loss']:.3f}",
            f"{100 * record['share']:.0f} % of the examples" if "share" in record else "",
        ]
        for record in sorted(results.records, key=lambda record: (record["mbps"], -record["seconds"]))
    ]
    return table(columns, rows, left=1)


def _list_trials(config: Config) -> list[Trial]:
    middle = Trial(name="undisturbed", seconds=config.seconds, mbps=_MIDDLE_MBPS)
    killed = replace(middle, name="a kill a minute", has_kills=True)
    unequal = replace(middle, name="speeds of 3 to 1", seconds=config.seconds / 4, slowdown=3)
    advised = replace(unequal, name="speeds of 3 to 1, as advised", accumulation=3)
    rival = replace(killed, name="torchft's DiLoCo, a kill a minute", is_ours=False)
    fast_trials = [replace(trial, mbps=_FAST_MBPS) for trial in (killed, advised)]
    return [middle, killed, rival, unequal, advised, *fast_trials]


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    end_on_sigterm()
    torch.set_num_threads(1)
    task = FromScratch()  # once, before the ranks are forked
    earlier = load(config.out) if config.resume else None
    with findings(MODULE, config.out) as results:
        results.records = [] if earlier is None else earlier.records
        for trial in _list_trials(config):
            if not results.of(**asdict(trial)):
                results.records.append(_summarize(trial, measure(task, trial)))
                save(results, config.out)
                say(str(results.records[-1]))
    parts = heading(results), _format_table(results)
    print(*parts, sep="\n\n")
    write_page(config.out, "Lost and unequal machines", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
