"""`dance` of the race with real processes: whether they learn digits as its simulated workers do.

    python -m benchmarks.local_sgd.race_ranks      about five minutes; 4 and 8 processes on this machine

Both train with Muon, see the same batches, take as many steps and send packets with the same seeds, so only
the order of additions differs.
"""

from __future__ import annotations

import statistics
import sys
from dataclasses import dataclass
from typing import Any

from benchmarks.findings import RESULTS, Findings, findings, heading
from benchmarks.markdown import table
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, Parent, at_rank, bed_of, trial

MODULE = "benchmarks.local_sgd.race_ranks"
_PROCESSES = "LocalSGD, processes"
_COLUMNS = ("", "accuracy", "of DDP's gain", "KB sent")


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is trained."""

    ranks: tuple[int, ...] = (4, 8)
    """Numbers of processes."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Runs of each way, whose means count."""


def main() -> int:
    import torch
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    torch.set_num_threads(1)
    with findings(MODULE, RESULTS / "race_ranks.json") as found:
        for ranks in config.ranks:
            with bed_of(LOOPBACK, ranks) as bed, trial(MODULE, bed, {"seeds": config.seeds}) as records:
                found.records += ({"ranks": ranks, **record} for record in records)
            for seed in config.seeds:
                found.records += simulated(ranks, seed)
    text = f"{heading(found)}\n\n{table(_COLUMNS, _lines(found), left=1)}\n"
    (RESULTS / "race_ranks.md").write_text(text)
    print(text)
    return 0 if found.complete else 1


def _lines(found: Findings) -> list[list[str]]:
    lines = []
    for ranks in found.values("ranks"):
        runs = {way: found.of(ranks=ranks, way=way) for way in found.values("way")}
        loss = {way: statistics.fmean(each["loss"] for each in own) for way, own in runs.items()}
        for way, own in runs.items():
            share = (loss["alone"] - loss[way]) / (loss["alone"] - loss["DDP"])
            accuracy = statistics.fmean(each["accuracy"] for each in own)
            lines.append(
                [
                    f"{way}{'' if way == _PROCESSES else ', simulated'}, {ranks} workers",
                    f"{accuracy:.1%}",
                    f"{share:.0%}",
                    f"{own[0]['bytes'] / 1e3:,.0f}",
                ]
            )
    return lines


def simulated(ranks: int, seed: int) -> list[dict[str, Any]]:
    """Returns how the race's own workers end."""
    from benchmarks.race import TASKS, Network
    from benchmarks.race.running import train_all
    from benchmarks.race.strategies import Alone, Dance, Ddp
    from benchmarks.race.sweep import tuned

    task = TASKS["digits"]()
    ways = [tuned(each, "digits") for each in (Alone, Ddp, Dance)]
    points = train_all(ways, task, Network(workers=ranks), task.steps, seed, by_class=False)
    ends = {strategy.title(): point for strategy, point in points}
    return [
        {"ranks": ranks, "way": way, "loss": end.loss, "accuracy": end.accuracy, "bytes": end.bytes_sent}
        for way, end in ends.items()
    ]


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    for seed in work["seeds"]:
        parent.tell({"way": _PROCESSES, **learn(seed)})


def learn(seed: int) -> dict[str, Any]:
    """Trains this rank's model with `LocalSGD`; returns what it can at the end."""
    import torch
    import torch.distributed as dist

    from benchmarks.race import TASKS, Workers
    from benchmarks.race.running import schedule
    from benchmarks.race.strategies import Dance
    from benchmarks.race.strategy import Muon
    from benchmarks.race.sweep import tuned
    from benchmarks.race.tasks import split_examples
    from dance.local_sgd import LocalSGD

    task, settings = TASKS["digits"](), vars(tuned(Dance, "digits"))
    torch.manual_seed(seed)
    workers = Workers(task.model(), 1)
    weights = workers.weights
    optimizer = Muon(weights, workers, settings["rate"])
    local = LocalSGD({"weights": weights}, every=settings["every"], codec=settings["codec"])
    parts = split_examples(task, dist.get_world_size(), by_class=False, seed=seed)
    batches = torch.Generator().manual_seed(seed + 1)
    for step in range(1, task.steps + 1):
        drawn = [part[torch.randint(len(part), (task.batch,), generator=batches)] for part in parts]
        mine = drawn[dist.get_rank()][None]
        weights.grad = workers.gradients(task.train[0][mine], task.train[1][mine])
        optimizer.param_groups[0]["lr"] = settings["rate"] * schedule(step / task.steps)
        optimizer.step()
        if not local.step() and step == task.steps:
            local.sync()
    loss, accuracy = workers.test(weights.detach()[0], *task.test)
    sent = torch.tensor(local.bytes_sent)
    dist.all_reduce(sent, dist.ReduceOp.MAX)
    return {"loss": loss, "accuracy": accuracy, "bytes": int(sent)}


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
