"""Bytes that the busiest rank sends for a step, by the number of ranks: they hardly grow with it.

    python -m benchmarks.local_sgd.traffic      about a minute; 2, 4 and 8 processes on this machine

The processes train a network of a million parameters. Local SGD sends one message in 20 steps.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

from benchmarks.findings import findings, heading
from benchmarks.markdown import table
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, Parent, at_rank, bed_of, trial

MODULE = "benchmarks.local_sgd.traffic"
SPARSE = "topk:ratio=0.0625,values=sign"
_SIDE, _EVERY = 512, 20


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    ranks: tuple[int, ...] = (2, 4, 8)
    """Numbers of processes."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    with findings(MODULE, None) as found:
        for ranks in config.ranks:
            with bed_of(LOOPBACK, ranks) as bed, trial(MODULE, bed, {}) as records:
                found.records += ({"ranks": ranks, **record} for record in records)
    print(heading(found))
    kilobytes = {(each["way"], each["ranks"]): f"{each['bytes'] / 1e3:.1f}" for each in found.records}
    ways = dict.fromkeys(way for way, _ in kilobytes)
    rows = [[way, *(kilobytes[way, ranks] for ranks in config.ranks)] for way in ways]
    print(table(("KB per step", *(f"{ranks} ranks" for ranks in config.ranks)), rows, left=1))
    return 0 if found.complete else 1


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    import torch
    from torch.distributed.fsdp import fully_shard
    from torch.nn.parallel import DistributedDataParallel

    import dance.ddp
    import dance.fsdp
    from dance.local_sgd import LocalSGD

    def network() -> torch.nn.Module:
        torch.manual_seed(0)
        return torch.nn.Sequential(*[torch.nn.Linear(_SIDE, _SIDE) for _ in range(4)])

    def step(model: torch.nn.Module) -> None:
        model(torch.randn(8, _SIDE)).square().mean().backward()

    for codec in ("none", "int8", SPARSE):
        ddp = DistributedDataParallel(network())
        state = dance.ddp.attach(ddp, codec)
        step(ddp)
        _tell(parent, f"DDP, {codec}", state.stats()["bytes_sent"])
    for codec in ("int8", SPARSE):
        sharded = fully_shard(network())
        compression = dance.fsdp.attach(sharded, codec, gather_codec="int8")
        step(sharded)
        _tell(parent, f"FSDP2, {codec}; weights in int8", sum(compression.bytes_sent.values()))
    for codec in ("int8", SPARSE):
        local = LocalSGD(network(), every=_EVERY, codec=codec)
        local.sync()
        _tell(parent, f"local SGD, {codec}", local.bytes_sent / _EVERY)


def _tell(parent: Parent, way: str, num_bytes: float) -> None:
    """Tells the most that any rank has sent."""
    import torch
    import torch.distributed as dist

    most = torch.tensor(float(num_bytes), dtype=torch.float64)
    dist.all_reduce(most, dist.ReduceOp.MAX)
    parent.tell({"way": way, "bytes": float(most)})


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
