"""What compressing the gradients of many small parameters costs: CPU time beside a plain backward pass.

    python -m benchmarks.ddp.many_parameters          about 1 minute, over loopback; --help for less

The model only multiplies all parameters by numbers and adds up, in one operation each: hardly anything has a
cheaper backward pass, so that a real model sees lower ratios. One model a way of training, all in one process
for each rank, which take their turns in an order that each round draws anew. A figure is the CPU time of all
threads of a rank, of the busiest one, over that of a backward pass of DDP without a hook in the same round;
of LocalSGD and ChocoGossip it is that of the call that sends.
"""

from __future__ import annotations

import random
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from benchmarks.findings import findings, heading
from benchmarks.markdown import spread, table
from benchmarks.testbed.ranks import Loopback, end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial

MODULE = "benchmarks.ddp.many_parameters"
NO_HOOK, LOCAL_SGD, GOSSIP = "no hook", "LocalSGD", "ChocoGossip"
_TARGETS = {"int8": 1.3, "powersgd": 2.0}  # times the CPU time without a hook, at most ...
_MANY = 1000  # ... of so many parameters; of fewer, the few milliseconds that any message takes show
_WARM_UP = 4  # steps: buckets are rebuilt after the first, and auto has settled


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    parameters: tuple[int, ...] = (300, 3000)
    """Numbers of parameters."""
    side: int = 4
    """Each of them is a square matrix of so many rows."""
    ranks: int = 2
    """Processes."""
    codecs: tuple[str, ...] = (
        "int8",
        "sign",
        "topk:ratio=0.01",
        "auto",
        "powersgd:rank=1",
        "powersgd:rank=4",
    )
    """What dance.ddp.attach is given; of 4 x 4 matrices PowerSGD sends factors of rank 1 alone."""
    rounds: int = 21
    """Steps that are measured."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    with findings(MODULE, None) as found:
        for parameters in config.parameters:
            work = {"parameters": parameters, "side": config.side, "rounds": config.rounds}
            ways = [NO_HOOK, *config.codecs, LOCAL_SGD, GOSSIP]
            with trial(MODULE, Loopback(config.ranks), {**work, "ways": ways}) as records:
                found.records += [{"parameters": parameters, **record} for record in records]
    print(heading(found))
    print(table(("parameters", "", "ms of CPU", "x no hook", "target"), _rows(found.records), left=2))
    return 0 if found.complete else 1


def _rows(records: list[dict[str, Any]]) -> list[list[str]]:
    rows = []
    plain: list[float] = []
    for record in records:
        seconds, way = record["seconds"], record["way"]
        if way == NO_HOOK:
            plain = seconds
        ratios = [each / base for each, base in zip(seconds, plain, strict=True)]
        target = _TARGETS.get(way.partition(":")[0]) if record["parameters"] >= _MANY else None
        rows.append(
            [
                str(record["parameters"]),
                way,
                f"{1e3 * statistics.median(seconds):.1f}",
                "" if way == NO_HOOK else spread(ratios),
                "" if target is None else f"<= {target:g}",
            ]
        )
    return rows


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    import torch
    import torch.distributed as dist

    names = list(work["ways"])
    steps = [_step(way, work["parameters"], work["side"]) for way in names]
    seconds = torch.zeros(len(names), work["rounds"], dtype=torch.float64)
    for number in range(-_WARM_UP, work["rounds"]):
        for k in random.Random(number).sample(range(len(names)), len(names)):
            timed = steps[k]()
            dist.barrier()
            start = time.process_time()
            timed()
            dist.barrier()  # threads of a group may still have something to do
            if number >= 0:
                seconds[k, number] = time.process_time() - start
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    for way, each in zip(names, seconds.tolist(), strict=True):
        parent.tell({"way": way, "seconds": each})


def _step(way: str, parameters: int, side: int) -> Callable[[], Callable[[], object]]:
    """Returns what prepares a step and returns the part of it that is measured."""
    import torch
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

    import dance

    torch.manual_seed(0)

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.each = torch.nn.ParameterList(torch.randn(side, side) for _ in range(parameters))

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return (torch.stack(list(self.each)) * x).sum()

    model = Model()
    if way == LOCAL_SGD:
        local = dance.local_sgd.LocalSGD(model, every=1)
        return lambda: local.sync
    if way == GOSSIP:
        ring = dance.topology.ring(dist.get_world_size())
        gossip = dance.ChocoGossip(model.named_parameters(), ring, "sign")
        return lambda: gossip.step
    ddp = DistributedDataParallel(model)
    if way != NO_HOOK:
        dance.ddp.attach(ddp, way, min_bytes=0)

    def forward() -> Callable[[], object]:
        ddp.zero_grad()
        return ddp(torch.randn(parameters, side, side)).backward  # type: ignore[no-any-return]

    return forward


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
