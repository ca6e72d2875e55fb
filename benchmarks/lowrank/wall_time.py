"""Held-out loss over wall time: two ranks train for a fixed time, without sleeps.

    sudo python -m benchmarks.lowrank.wall_time --trace FILE        15 minutes; needs two idle cores

tasks.py describes the tasks. Choose --mbps so that DDP takes a tenth of a lone rank's steps.
The trace is scaled to that mean rate. Bytes are the kernel's count at rank 0.
A lone rank runs beside another, because a virtual core is faster while its neighbour is idle.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Literal

import torch
import torch.distributed as dist

from benchmarks.findings import RESULTS, Findings, findings, heading, load, save, say
from benchmarks.lowrank import training
from benchmarks.lowrank.tasks import TASKS, TimedTask
from benchmarks.lowrank.training import ALONE, ALONE_AHEAD, DDP, LOCAL_SGD, LOW_RANK, POWERSGD, Curve
from benchmarks.markdown import table, write_page
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import Profile
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.replay import Replay
from benchmarks.wide_area import launch
from dance.bandwidth import Trace, read_trace

MODULE = "benchmarks.lowrank.wall_time"
_COLUMNS = ("link", "method", "rate", "seed", "steps", "final loss", "MB", "bits per parameter")


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    task: Literal["fine-tuning", "scratch"] = "fine-tuning"
    """For scratch, pass --mbps 8 --round-trip-s 0.02 --seconds 50 --rates 0.003, and another --out."""
    methods: tuple[str, ...] = (LOW_RANK, ALONE, ALONE_AHEAD, DDP, LOCAL_SGD, f"{POWERSGD}4", f"{POWERSGD}32")
    """The rows; PowerSGD takes any rank."""
    links: tuple[str, ...] = ("unlimited", "distant", "trace")
    """Lone ranks run only on the first, and the other rivals only on the others."""
    mbps: float = 60.0
    """The rate of the distant link."""
    round_trip_s: float = 0.04
    """Its round trip, and that of the trace."""
    trace: Path | None = None
    """A recorded bandwidth trace; without one, that link is left out."""
    seconds: float = 40.0
    """The length of each run."""
    rates: tuple[float, ...] = (5e-4,)
    """Peak learning rates."""
    seeds: tuple[int, ...] = (1,)
    """Initial weights and batches."""
    resume: bool = False
    """Keep the runs that the results file has, and add the others."""
    out: Path = RESULTS / "lowrank_wall_time.json"
    """Where results go; the table is written beside it."""


def measure(config: Config, task: TimedTask, *, link: str, method: str, rate: float, seed: int) -> Curve:
    """Returns the curve of rank 0. Each node evaluates half of the held-out examples."""
    world = 1 if method in (ALONE, ALONE_AHEAD) else 2
    clocks = [training.SharedClock() for _ in range(2 // world)]

    def train_at(node: int, bed: Testbed | None = None) -> Curve:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        group, rank = divmod(node, world)
        dist.init_process_group("gloo", f"file://{folder}/{group}", world_size=world, rank=rank)
        replays = bed is not None and link == "trace" and rank == 0
        with Replay(bed, _scale_trace(config)) if replays else nullcontext():
            return training.train(
                task,
                method,
                clocks[group],
                held_out=task.held_out.chunk(2)[node],
                seconds=config.seconds,
                rate=rate,
                seed=seed,
            )

    with tempfile.TemporaryDirectory() as folder:
        if link == "unlimited":
            curves = launch.side_by_side([partial(train_at, node) for node in range(2)])
        else:
            profile = Profile(up_mbps=config.mbps, down_mbps=config.mbps, round_trip_s=config.round_trip_s)
            curves = launch.run_nodes(train_at, world, profile)
    losses = [fmean(halves) for halves in zip(curves[0].losses, curves[1].losses, strict=True)]
    return replace(curves[0], losses=losses)


def _scale_trace(config: Config) -> Trace:
    trace = read_trace(config.trace)
    starts_s = trace.times_s[: len(trace.mbps)]
    mean_mbps = trace.mbps[starts_s < config.seconds].mean()
    return Trace(times_s=starts_s, mbps=trace.mbps * config.mbps / mean_mbps)


def _is_measured(config: Config, link: str, method: str) -> bool:
    if link == "trace" and config.trace is None:
        return False
    return method == LOW_RANK or (link == "unlimited") == (method in (ALONE, ALONE_AHEAD))


def _format_rows(results: Findings) -> list[list[str]]:
    rows = []
    for record in sorted(results.records, key=lambda record: (record["link"], record["losses"][-1])):
        bits = record["bits"]
        row = [str(record[name]) for name in ("link", "method", "rate", "seed", "steps")]
        row += [f"{record['losses'][-1]:.3f}", f"{record['nbytes'] / 1e6:.1f}"]
        rows.append([*row, f"{fmean(bits):.2f} ({min(bits):g}..{max(bits):g})" if bits else ""])
    return rows


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    for method in config.methods:
        if method not in Config.methods and not method.startswith(POWERSGD):
            raise SystemExit(f"{MODULE}: {method!r} is unknown; choose from: {', '.join(Config.methods)}")
    end_on_sigterm()
    torch.set_num_threads(1)
    task = TASKS[config.task]()  # once, before the ranks are forked
    earlier = load(config.out) if config.resume else None
    with findings(MODULE, config.out) as results:
        results.records = [] if earlier is None else earlier.records
        for seed, rate, link, method in product(config.seeds, config.rates, config.links, config.methods):
            run = {"link": link, "method": method, "rate": rate, "seed": seed}
            if _is_measured(config, link, method) and not results.of(**run):
                curve = measure(config, task, **run)
                conditions = {"mbps": config.mbps, "round_trip_s": config.round_trip_s}
                results.records.append(run | conditions | asdict(curve))
                save(results, config.out)
                say(f"{link}, {method}, rate {rate:g}: {curve.steps} steps, loss {curve.losses[-1]:.3f}")
    if earlier is not None:
        results.seconds += earlier.seconds
        save(results, config.out)
    parts = heading(results), table(_COLUMNS, _format_rows(results), left=2)
    print(*parts, sep="\n\n")
    write_page(config.out, "Held-out loss in equal time", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
