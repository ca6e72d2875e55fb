"""Round trips of small calls.

The mean time of a call at the slowest rank, in round trips of 150 ms, at 1,000 Mbit/s without loss. It
includes the bytes, TCP's pacing and the CPU time of all ranks.
Cells hold the median of the runs, and their range.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch._dynamo  # DDP imports it: once, not at each rank
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import dance.ddp
import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area import launch
from dance.local_sgd import LocalSGD

PROFILE = Profile(up_mbps=1000, down_mbps=1000, round_trip_s=0.15)
WORLDS = (2, 8)
TURNS = 4
INT8 = "all_reduce of 128 KiB, int8"
AUTO = "all_reduce of 128 KiB, auto"


def count_round_trips(call: Callable[[], object], *, warm_up: int, calls: int) -> float:
    for _ in range(warm_up):
        call()
    start_s = time.monotonic()
    for _ in range(calls):
        call()
    return (time.monotonic() - start_s) / calls / PROFILE.round_trip_s


def make_all_reduce(function: Callable[..., object], numel: int, **options: str) -> Callable[[], object]:
    values = torch.randn(numel)
    return lambda: function(values.clone(), **options)


def make_ddp_step(codec: str | None) -> Callable[[], None]:
    layers = torch.nn.Sequential(*(torch.nn.Linear(140, 140, bias=False) for _ in range(6)))
    model = DistributedDataParallel(layers, bucket_cap_mb=0.07, init_sync=False)
    if codec is not None:
        dance.ddp.attach(model, codec)

    def step() -> None:
        model.zero_grad()
        model(torch.randn(2, 140)).sum().backward()

    return step


def compare_codecs() -> dict[str, float]:
    """Times 64 calls of each codec, with the trials of auto, in turns so that other load affects both."""
    calls = {
        INT8: make_all_reduce(dd.all_reduce, 1 << 15, codec="int8"),
        AUTO: make_all_reduce(dd.all_reduce, 1 << 15, codec="auto"),
    }
    means = dict.fromkeys(calls, 0.0)
    for turn in range(TURNS):
        for name, call in calls.items():
            means[name] += count_round_trips(call, warm_up=0 if turn else 12, calls=16) / TURNS
    return means


def at_rank(rank: int, world: int) -> dict[str, float]:
    warnings.filterwarnings("ignore", "local_sgd: this rank has waited")
    briefly = partial(count_round_trips, warm_up=2, calls=2)
    usually = partial(count_round_trips, warm_up=4, calls=24)
    return {
        "all_reduce of 60 kB, plain gloo": briefly(make_all_reduce(dist.all_reduce, 15_000)),
        "all_reduce of 60 kB, under min_bytes": usually(make_all_reduce(dd.all_reduce, 15_000)),
        "all_reduce of 128 KiB, plain gloo": briefly(make_all_reduce(dist.all_reduce, 1 << 15)),
        **compare_codecs(),
        "DDP step of six buckets, plain gloo": briefly(make_ddp_step(None)),
        "DDP step of six buckets, int8": usually(make_ddp_step("int8")),
        "DDP step of six buckets, auto": usually(make_ddp_step("auto")),
        "message of local SGD, 40 kB": usually(LocalSGD(torch.nn.Linear(200, 200), every=1).step),
    }


def measure(run: int) -> list[dict[str, Any]]:
    jobs = [partial(launch.run, at_rank, world, PROFILE) for world in WORLDS]
    rows = []
    for world, ranks in zip(WORLDS, launch.side_by_side(jobs), strict=True):
        slowest = {call: max(rank[call] for rank in ranks) for call in ranks[0]}
        slowest["time of auto over that of int8"] = slowest[AUTO] / slowest[INT8]
        for call, value in slowest.items():
            rows.append({"run": run, "ranks": world, "call": call, "value": value})
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    lines = []
    for call in dict.fromkeys(row["call"] for row in rows):
        line = [call]
        for world in WORLDS:
            values = [row["value"] for row in rows if (row["call"], row["ranks"]) == (call, world)]
            line.append(markdown.spread(values))
        lines.append(line)
    return markdown.table(["", *(f"{world} ranks" for world in WORLDS)], lines, left=1)
