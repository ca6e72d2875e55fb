"""The estimates of collectives, gossip and GANs over changing links, while busy loops saturate all cores.

    python -m benchmarks.collectives.busy_estimates [--traces FILE...]    as root; a minute for each link

Two ranks take steps over a link that Linux shapes, and rank 0 notes its estimate after each. An estimate is
*close* if it is within a factor of 1.5 of the link's mean rate during that step. A lower one that is marked
as a lower bound counts as *bound*. The last column divides each estimate by the highest rate of the last
eight steps, since a change takes some messages to be seen. `dance train` uses the exchange of gossip.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import dance
import dance.distributed as dd
from benchmarks import markdown
from benchmarks.findings import RESULTS, findings, heading, say
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import Profile
from benchmarks.testbed.replay import Replay, parse_steps
from benchmarks.wide_area import launch
from dance.bandwidth import LinkMeter, Trace, read_trace
from dance.cli.parsing import parse

MODULE = "benchmarks.collectives.busy_estimates"
_STEPS = "40mbit@4s,4mbit@6s"
_MESSAGE_S = 0.02  # at the link's mean rate; as short as the scheduler's delays
_MIN_NBYTES = 32_000  # well above what the testbed's token bucket lets through at once
_FLOOR_SHARE = 0.1  # of the mean rate, to which outages are raised
_CLOSE_FACTOR = 1.5
_STEPS_TO_SEE = 8
_BATCH = 32


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    traces: tuple[Path, ...] = ()
    """Recorded traces, in addition to a link that steps between 40 and 4 Mbit/s."""
    seconds: float = 20.0
    """The length of each run."""
    round_trip_ms: float = 0.0
    """The round trip of the link."""
    out: Path = RESULTS / "busy_estimates.json"
    """The results file; the table is written beside it."""


@dataclass(frozen=True)
class Reading:
    """The estimate after one step."""

    time_s: float
    mbps: float
    is_lower_bound: bool


def _read_meter(meter: LinkMeter) -> Reading:
    assert meter.rate_mbps is not None
    return Reading(time.monotonic(), meter.rate_mbps, meter.is_lower_bound)


def _count_steps(end_s: float) -> Iterator[None]:
    """Yields equally often at both ranks, until ``end_s``."""
    is_over = torch.zeros(1)
    while not is_over.item():
        yield from [None] * _STEPS_TO_SEE
        is_over.fill_(time.monotonic() > end_s)
        dist.all_reduce(is_over)


def _run_collectives(rank: int, num_bytes: int, end_s: float) -> Iterator[Reading]:
    values = torch.randn(num_bytes)
    for _ in _count_steps(end_s):
        dd.all_reduce(values, dist.ReduceOp.AVG, codec="int8", min_bytes=0)
        yield _read_meter(dd.links()[1 - rank])


def _run_gossip(rank: int, num_bytes: int, end_s: float) -> Iterator[Reading]:
    gossip = dance.ChocoGossip(nn.Linear(num_bytes, 1), dance.topology.ring(2), "int8")
    for _ in _count_steps(end_s):
        gossip.step()
        yield _read_meter(gossip.exchange.links[1 - rank, rank])


def _run_gan(rank: int, num_bytes: int, end_s: float) -> Iterator[Reading]:
    """Samples travel in int8 or finer, as the estimate allows."""
    generator = nn.Linear(8, num_bytes // _BATCH)
    discriminator = nn.Linear(num_bytes // _BATCH, 1)
    g_optimizer = torch.optim.Adam(generator.parameters(), 1e-4)
    d_optimizer = torch.optim.Adam(discriminator.parameters(), 1e-4)
    gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, main_has_data=True)
    torch.manual_seed(rank)
    for _ in gan.batches(_count_steps(end_s)):
        g_optimizer.zero_grad()
        discriminator(generator(gan.randn(_BATCH, 8))).square().mean().backward()
        g_optimizer.step()
        link = gan.stats()["links"].get(1 - rank)
        if link is not None and link["mbps"] is not None:
            yield Reading(time.monotonic(), link["mbps"], link["is_lower_bound"])
    gan.close()


_METHODS: dict[str, Callable[[int, int, float], Iterator[Reading]]] = {
    "collectives": _run_collectives,
    "gossip": _run_gossip,
    "gan.attach": _run_gan,
}


@contextmanager
def _saturate_cores() -> Iterator[None]:
    loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in os.sched_getaffinity(0)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def _score(readings: Sequence[Reading], replay: Replay) -> dict[str, float]:
    """Compares the estimates with the rates that the link really had."""
    change_times_s = [change.time_s for change in replay.changes]
    rates_mbps = [change.mbps for change in replay.changes]
    times_s = [reading.time_s - replay.started for reading in readings]
    num_close = 0
    num_bounds = 0
    max_ratio = 0.0
    for step in range(1, len(readings)):
        reading = readings[step]
        instants_s = np.linspace(times_s[step - 1], times_s[step])
        step_mbps = np.take(rates_mbps, np.searchsorted(change_times_s, instants_s) - 1).mean()
        ratio = reading.mbps / step_mbps
        num_close += 1 / _CLOSE_FACTOR <= ratio <= _CLOSE_FACTOR
        num_bounds += ratio < 1 / _CLOSE_FACTOR and reading.is_lower_bound
        first, last = np.searchsorted(change_times_s, [times_s[max(0, step - _STEPS_TO_SEE)], times_s[step]])
        max_ratio = max(max_ratio, reading.mbps / max(rates_mbps[first - 1 : last]))
    count = len(readings) - 1
    return {"count": count, "close": num_close / count, "bound": num_bounds / count, "max_ratio": max_ratio}


def _measure(method: str, trace: Trace, config: Config) -> dict[str, float]:
    mean_mbps = trace.mean_mbps(0.0, config.seconds)
    num_bytes = max(_MIN_NBYTES, round(_MESSAGE_S * mean_mbps * 1e6 / 8))

    def run_rank(rank: int, bed: Testbed) -> dict[str, float]:
        dist.init_process_group("gloo")
        steps = _METHODS[method](rank, num_bytes, time.monotonic() + config.seconds)
        if rank > 0:
            return {"count": len(list(steps))}
        with Replay(bed, trace, floor_mbps=_FLOOR_SHARE * mean_mbps) as replay:
            readings = list(steps)
        return _score(readings, replay)

    with _saturate_cores():
        return launch.run_nodes(run_rank, 2, Profile(round_trip_s=config.round_trip_ms / 1e3))[0]


def main() -> None:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    links = {_STEPS: parse_steps(_STEPS)} | {path.stem: read_trace(path) for path in config.traces}
    rows = []
    with findings(MODULE, config.out) as results:
        for link, trace in links.items():
            for method in _METHODS:
                say(f"{link}: {method}")
                score = _measure(method, trace, config)
                results.records.append({"link": link, "method": method, **score})
                shares = [score["close"], score["bound"], score["close"] + score["bound"]]
                percents = [f"{100 * share:.0f}" for share in shares]
                rows.append([link, method, f"{score['count']}", *percents, f"{score['max_ratio']:.2f}"])
    columns = ["link", "method", "estimates", "close, %", "bound, %", "either, %", "highest estimate / rate"]
    table = markdown.table(columns, rows, left=2)
    print(table)
    legend = __doc__.split("\n\n")[-1].strip()
    markdown.write_page(config.out, "Estimates on a busy machine", heading(results), legend, table)


if __name__ == "__main__":
    main()
