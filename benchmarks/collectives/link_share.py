"""How much of a link the compressed collectives use, beside a bare exchange of the same bytes.

    python -m benchmarks.collectives.link_share    as root, on an idle machine

The limit is the time of a rank's packets at TCP's goodput, plus one round trip. The bare exchange sends those
bytes through plain gloo, to all peers at once or to one after another, whichever is faster.
"""

from __future__ import annotations

import os
import statistics
import sys
from dataclasses import dataclass
from functools import partial
from itertools import product

import torch
import torch.distributed as dist

import dance.distributed as dd
from benchmarks.collectives.timing import Call, compute_limit_s, time_calls
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area.launch import run
from dance.plan import Plan, plan


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    ranks: tuple[int, ...] = (2, 4, 8)
    """Group sizes."""
    mbps: tuple[float, ...] = (20, 100)
    """Rates of each rank's link."""
    round_trip_ms: tuple[float, ...] = (0, 50)
    """Round trips between two ranks."""
    collectives: tuple[str, ...] = ("all_reduce", "reduce_scatter", "all_gather")
    """Any of these three."""
    codecs: tuple[str, ...] = ("int8", "int4", "sign")
    """Dense codecs."""
    numel: int = 1 << 20
    """Elements of the whole tensor, of which each rank scatters or gathers one shard."""
    rounds: int = 5
    """Calls of each kind; the median is shown."""


def exchange_bytes(cost: Plan, shards: torch.Tensor, *, in_turn: bool) -> None:
    """Sends the first of ``shards`` to all peers in each phase, and receives the others."""
    rank, world = dist.get_rank(), dist.get_world_size()
    shifts = range(1, world)
    for phase in range(cost.phases):
        works = [dist.irecv(shards[shift], (rank - shift) % world, tag=phase) for shift in shifts]
        for shift in shifts:
            works.append(dist.isend(shards[0], (rank + shift) % world, tag=phase))
            if in_turn:
                works.pop(0).wait()
        for work in works:
            work.wait()


def make_calls(collective: str, codec: str, whole: torch.Tensor, cost: Plan) -> dict[str, Call]:
    """Returns dance's call, and the two bare exchanges."""
    world = dist.get_world_size()
    shard = torch.randn(len(whole) // world)
    compressed = {
        "all_reduce": partial(dd.all_reduce, whole, codec=codec),
        "reduce_scatter": partial(dd.reduce_scatter_tensor, shard, whole, codec=codec),
        "all_gather": partial(dd.all_gather_into_tensor, whole, shard, codec=codec),
    }
    shards = torch.zeros(world, cost.bytes_sent // cost.phases // (world - 1), dtype=torch.uint8)
    return {
        "dance": compressed[collective],
        "at once": partial(exchange_bytes, cost, shards, in_turn=False),
        "in turn": partial(exchange_bytes, cost, shards, in_turn=True),
    }


def measure(rank: int, world: int, link: Profile, config: Config) -> None:
    """Rank 0 prints a row for each collective and codec."""
    source = torch.randn(config.numel // world * world)
    whole = source.clone()
    for collective, codec in product(config.collectives, config.codecs):
        numel = len(whole) // world if collective == "all_gather" else len(whole)
        cost = plan(collective, codec, numel, world)
        calls = make_calls(collective, codec, whole, cost)
        calls["dance"]()
        timings = time_calls(calls, partial(whole.copy_, source), config.rounds, link)
        seconds, *bare_s = (statistics.median(timing.seconds) for timing in timings.values())
        busy_s = statistics.median(timings["dance"].cpu_s) / len(os.sched_getaffinity(0))
        parts_s = compute_limit_s(cost.bytes_sent, link), min(bare_s), busy_s
        if rank == 0:
            cells = [world, f"{link.up_mbps:g}", f"{1e3 * link.round_trip_s:g}", collective, codec]
            cells += [f"{part_s / seconds:.2f}" for part_s in parts_s]
            print("|", " | ".join(map(str, cells)), "|", flush=True)


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.collectives.link_share", description=__doc__)
    print("| ranks | Mbit/s | round trip, ms | collective | codec | of the limit | of bare | CPUs busy |")
    print("|--:|--:|--:|---|---|--:|--:|--:|", flush=True)
    for world, mbps, round_trip_ms in product(config.ranks, config.mbps, config.round_trip_ms):
        link = Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=round_trip_ms / 1e3)
        run(measure, world, link, link, config)
    return 0


if __name__ == "__main__":
    sys.exit(main())
