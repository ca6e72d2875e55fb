"""Speed with Linux's default buffers, where BBR is allowed and where it is refused.

The shares of the time in which two ranks train are those of dance in the part `training`, after five steps.
The last column is the Mbit/s of a broadcast of 160 MB over 1 Gbit/s with a round trip of 150 ms and no loss,
after two others. Plain gloo sends as many bytes over its one connection.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.profiles import PROFILES, Profile
from benchmarks.wide_area import launch, training

_METHODS = {"dance": True, "dance, BBR refused": False}
_LONG_LINK = Profile(up_mbps=1000.0, down_mbps=1000.0, round_trip_s=0.15)
_NBYTES = 160_000_000


def _broadcast_mbps(rank: int, world: int, *, plain: bool) -> float:
    values = torch.ones(_NBYTES // 2, dtype=torch.bfloat16 if plain else torch.float32)
    broadcast = dist.broadcast if plain else partial(dd.broadcast, codec="bf16")
    for _ in range(3):
        start_s = time.monotonic()
        broadcast(values, 0)
        dist.barrier()
    return 8e-6 * _NBYTES / (time.monotonic() - start_s)


def _training_row(method: str, link: str) -> dict[str, Any]:
    shares = launch.run(training.METHODS["dance"], 2, replace(PROFILES[link], allows_bbr=_METHODS[method]))
    return {"method": method, "figure": f"% training, {link}", "value": 100 * statistics.mean(shares)}


def measure(run: int) -> list[dict[str, Any]]:
    links = ("continental", "intercontinental")
    rows = [_training_row(method, link) for method in _METHODS for link in links]
    for method in ("dance, BBR refused", "plain gloo"):
        function = partial(_broadcast_mbps, plain=method == "plain gloo")
        mbps, _ = launch.run(function, 2, replace(_LONG_LINK, allows_bbr=False))
        rows.append({"method": method, "figure": "Mbit/s at 150 ms", "value": mbps})
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    return markdown.pivot(rows, "method", "figure", "value", ".0f")
