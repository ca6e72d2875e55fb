"""Steps per second of local SGD over a slow link, as a share of those without a network; needs root.

    python -m benchmarks.local_sgd.slow_links    about 40 seconds; --help for other links and codecs

Every rank trains a small network in a namespace of its own, behind a link. A step computes a few milliseconds
and then waits for a fixed time, as it would for a GPU, because all ranks share this machine's cores. The ways
to train take their turns, each for two rounds of local SGD, in an order that each turn draws anew; a figure
is the time of the slowest rank.
"""

from __future__ import annotations

import random
import statistics
import sys
import time
from dataclasses import dataclass
from typing import Any

from benchmarks.findings import findings, heading
from benchmarks.markdown import spread, table
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial
from dance.bandwidth import parse_link

MODULE = "benchmarks.local_sgd.slow_links"
ALONE = "no network"
_PERIODS = 2
_WARM_UP = 10  # steps


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    ranks: int = 4
    """Processes."""
    link: str = "10mbit,50ms"
    """Rate of every rank's link in both directions, and how long a frame takes from rank to rank."""
    codec: str = "topk:ratio=0.015625,values=sign"
    """Codec of `LocalSGD`."""
    every: int = 20
    """Steps between two messages about the same parameter."""
    delays: tuple[int, ...] = (0, 5)
    """Steps that a message may take; 0: ranks wait for it."""
    side: int = 256
    """The network has four square matrices of so many rows."""
    idle_ms: float = 90.0
    """What a step waits. A message of two hops takes 270 ms where frames take 50."""
    turns: int = 2
    """How often each way is measured."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    reason = why_unavailable()
    if reason is not None:
        raise SystemExit(f"{MODULE}: no shaped links here: {reason}")
    link = parse_link(config.link)
    with (
        findings(MODULE, None) as found,
        Testbed(config.ranks, rate_mbps=link.rate_mbps, delay_s=link.delay_s) as bed,
        trial(MODULE, bed, {**vars(config), "delays": list(config.delays)}) as records,
    ):
        found.records += records
    print(heading(found))
    print(table(("", "ms per step", "steps per second, share", "KB per round"), _rows(found.records), left=1))
    return 0 if found.complete else 1


def _rows(records: list[dict[str, Any]]) -> list[list[str]]:
    alone = records[0]["seconds"]
    return [
        [
            record["way"],
            f"{1e3 * statistics.median(record['seconds']):.1f}",
            spread([base / each for each, base in zip(record["seconds"], alone, strict=True)]),
            f"{record['bytes'] / 1e3:.1f}",
        ]
        for record in records
    ]


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    import torch
    import torch.distributed as dist

    from dance.local_sgd import LocalSGD

    ways: dict[str, tuple[torch.nn.Module, LocalSGD | None]] = {}
    for delay in (None, *work["delays"]):
        torch.manual_seed(0)
        model = torch.nn.Sequential(*[torch.nn.Linear(work["side"], work["side"]) for _ in range(4)])
        if delay is None:
            ways[ALONE] = model, None
        else:
            local = LocalSGD(model, every=work["every"], delay=delay, codec=work["codec"])
            ways[f"delay={delay}" if delay else "ranks wait"] = model, local
    x = torch.randn(8, work["side"])
    steps = _PERIODS * work["every"]
    names = list(ways)
    seconds = torch.zeros(len(names), work["turns"] + 1, dtype=torch.float64)
    for turn in range(work["turns"] + 1):  # the first one warms up
        for k in random.Random(turn).sample(range(len(names)), len(names)):
            model, local = ways[names[k]]
            optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
            dist.barrier()
            start_s = time.perf_counter()
            for _ in range(steps if turn else _WARM_UP):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
                time.sleep(work["idle_ms"] / 1e3)
                if local is not None:
                    local.step()
            seconds[k, turn] = (time.perf_counter() - start_s) / steps
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    for name, each in zip(names, seconds[:, 1:].tolist(), strict=True):
        local = ways[name][1]
        sent = 0.0 if local is None else local.bytes_sent / local.round
        parent.tell({"way": name, "seconds": each, "bytes": sent})


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
