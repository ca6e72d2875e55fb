"""The precision that `auto` keeps under DDP, at a round trip of 150 ms.

On the fast link round trips are the cost, and fewer bits would gain little. On the slow one bytes are. The
figures are of 20 steps, after 20 others.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import torch
from torch import nn

import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area import launch
from dance import ddp

_STEPS = 20
CASES = [(1000, 2, 120_000), (1000, 4, 120_000), (1000, 2, 1_000_000), (10, 2, 1_000_000)]


def _train(rank: int, world: int, numel: int, codec: str) -> tuple[float, float]:
    """Returns the seconds of a step, and the bits per element."""
    model = nn.parallel.DistributedDataParallel(nn.Linear(1000, numel // 1000, bias=False), init_sync=False)
    ddp.attach(model, codec=codec)
    for step in range(2 * _STEPS):
        if step == _STEPS:
            before = dd.stats()
            start_s = time.monotonic()
        model.zero_grad()
        model(torch.randn(4, 1000)).square().mean().backward()
    step_s = (time.monotonic() - start_s) / _STEPS
    after = dd.stats()
    return step_s, 32 * (after["bytes_sent"] - before["bytes_sent"]) / (
        after["raw_bytes"] - before["raw_bytes"]
    )


def _rows(mbps: int, world: int, numel: int) -> list[dict[str, Any]]:
    profile = Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=0.15)
    auto_s, bits = launch.run(_train, world, profile, numel, "auto")[0]
    figures = {"auto, bits": bits, "auto, s": auto_s}
    for codec in ("int8", "eden:bits=3"):
        figures[f"{codec}, s"] = launch.run(_train, world, profile, numel, codec)[0][0]
    case = f"{mbps} Mbit/s, {world} ranks, {numel:,} parameters"
    return [{"case": case, "figure": figure, "value": value} for figure, value in figures.items()]


def measure(run: int) -> list[dict[str, Any]]:
    results = launch.side_by_side([partial(_rows, *case) for case in CASES])
    return [row for rows in results for row in rows]


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "case", "figure", "value")
