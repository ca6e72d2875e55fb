"""Estimates of links on which every message has the same size.

Ranks repeat one all-reduce in int8. The rates are those of `dd.stats()`, of `dd.links()` and of a policy's
`link_estimate()` at rank 0, in each run; ≥ marks a lower bound. Headers take 4 % of a link's rate. At
1,000 Mbit/s the emulated link needs most of a CPU.
"""

from __future__ import annotations

from itertools import product
from typing import Any

import torch
import torch.distributed as dist

import dance.distributed as dd
from benchmarks import markdown
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area import launch
from dance.policy import Auto

_LARGE_NBYTES = {10: 1_500_000, 100: 8_000_000, 1000: 16_000_000}
_SOURCES = ("stats", "links", "policy")


def _estimate(rank: int, world: int, nbytes: int) -> dict[str, Any]:
    values = torch.randn(nbytes)
    policy = Auto(["int8"])
    for _ in range(8):
        dd.all_reduce(values, dist.ReduceOp.AVG, codec=policy)
    stats = dd.stats()
    received = dd.links()[(rank + 1) % world].estimate()
    agreed = policy.link_estimate()
    return {
        "stats": (stats["link_mbps"], stats["link_is_lower_bound"]),
        "links": (received.rate_mbps, received.is_lower_bound),
        "policy": (agreed.rate_mbps, agreed.is_lower_bound),
        "round_trip_ms": 1e3 * stats["round_trip_s"],
        "loss_percent": 100 * stats["packet_loss"],
    }


def _row(mbps: int, round_trip_ms: int, nbytes: int, loss: float = 0.0, world: int = 2) -> dict[str, Any]:
    profile = Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=round_trip_ms / 1e3, loss=loss)
    case = f"{mbps} Mbit/s, {round_trip_ms} ms, {100 * loss:g} %; {world} ranks, {nbytes / 1e6:g} MB"
    return {"case": case, **launch.run(_estimate, world, profile, nbytes)[0]}


def measure(run: int) -> list[dict[str, Any]]:
    rows = []
    for mbps, round_trip_ms in product(_LARGE_NBYTES, (1, 20, 150)):
        rows += [_row(mbps, round_trip_ms, nbytes) for nbytes in (200_000, _LARGE_NBYTES[mbps])]
    rows.append(_row(100, 100, 4_000_000, loss=0.003))
    rows.append(_row(100, 150, 4_000_000, loss=0.01))
    rows.append(_row(1000, 150, 200_000, world=8))
    return rows


def _rate(mbps: float | None, is_lower_bound: bool) -> str:
    if mbps is None:
        return "none yet"
    return f"{'≥' * is_lower_bound}{mbps:.{int(mbps < 20)}f}"


def table(rows: list[dict[str, Any]]) -> str:
    lines = []
    for case in dict.fromkeys(row["case"] for row in rows):
        runs = [row for row in rows if row["case"] == case]
        rates = [", ".join(_rate(*row[source]) for row in runs) for source in _SOURCES]
        others = [markdown.spread([row[name] for row in runs]) for name in ("round_trip_ms", "loss_percent")]
        lines.append([case, *rates, *others])
    columns = ["link; call", *(f"{source}, Mbit/s" for source in _SOURCES), "round trip, ms", "loss, %"]
    return markdown.table(columns, lines, left=1)
