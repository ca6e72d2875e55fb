"""Measures the round trips of a step over a shaped link, for the time of `benchmarks.paper`; needs root.

    python -m benchmarks.paper.shaped          six minutes

They are the time that remains of a real step after its CPU time and its bytes. The ranks share the machine's
cores, which lengthens their steps; a long round trip makes that part small.
"""

from __future__ import annotations

import statistics
import sys
import time
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any, Literal

import torch
import torch.distributed as dist

import dance
from benchmarks.markdown import table
from benchmarks.outside import tcp_bytes
from benchmarks.own_gan.gans import make_gan
from benchmarks.own_gan.images import divide_train_images
from benchmarks.paper.clock import Cost, RecordedLink
from benchmarks.paper.methods import GRADIENT_CODEC, SLOW_LINK, TASK
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial
from dance.bandwidth import steps
from dance.cli.parsing import parse

MODULE = "benchmarks.paper.shaped"
_FIRST_STEPS = 12  # which are slower, and are not timed


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    methods: tuple[Literal["ac-gan", "synchronous"], ...] = ("ac-gan", "synchronous")
    """The methods of `dance.gan.attach`."""
    mbps: float = 2.0
    """The rate of each site's link."""
    round_trip_ms: float = 1000.0
    """The round trip between any two ranks."""
    steps: int = 12
    """The steps that are timed."""


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank; the last one notes when its steps end."""
    has_server = work["method"] == "ac-gan"
    site = dist.get_rank() - has_server
    images = divide_train_images(TASK)[site]
    nets = make_gan(TASK, seed=0)
    torch.manual_seed(site + 2)
    codec = SLOW_LINK if has_server else GRADIENT_CODEC
    gan = dance.gan.attach(nets.g, nets.d, nets.g_adam, nets.d_adam, method=work["method"], codec=codec)
    nets.randn = gan.randn
    for count in (_FIRST_STEPS, work["steps"]):
        start_nbytes = tcp_bytes()
        start_cpu_s = time.process_time()
        ends_s = []
        for _ in gan.batches(range(count) if site >= 0 else None):
            nets.step(images.draw(TASK.site_batch))
            ends_s.append(time.monotonic())
    report = {
        "cpu_s": (time.process_time() - start_cpu_s) / count,
        "nbytes": (tcp_bytes() - start_nbytes) / count,
        "steps_s": [later - earlier for earlier, later in pairwise(ends_s)],
    }
    reports = [report] * dist.get_world_size()
    dist.all_gather_object(reports, report)
    parent.tell({"ranks": reports})
    gan.close()


def _measure_method(method: str, config: Config) -> list[str]:
    """Returns a row of the table."""
    servers = int(method == "ac-gan")
    round_trip_s = config.round_trip_ms / 1e3
    with Testbed(servers + TASK.sites, rate_mbps=config.mbps, delay_s=round_trip_s / 2) as bed:
        if servers:
            bed.set_rate_of(0, 1000.0)
        with trial(MODULE, bed, {**asdict(config), "method": method}) as records:
            (record,) = records
    ranks = record["ranks"]
    step = Cost(
        cpu_s=sum(rank["cpu_s"] for rank in ranks[:servers]) + max(rank["cpu_s"] for rank in ranks[servers:]),
        nbytes=sum(rank["nbytes"] for rank in ranks) / TASK.sites,
    )
    link = RecordedLink(name="steady", trace=steps([config.mbps]), round_trip_s=round_trip_s)
    (busy_s,) = link.time_run(step, Cost(), [1], starts=1)
    real_s = statistics.median(ranks[-1]["steps_s"])
    figures = [step.nbytes / 1e3, 1e3 * step.cpu_s, 1e3 * real_s]
    return [method, *(f"{figure:.0f}" for figure in figures), f"{(real_s - busy_s) / round_trip_s:.2f}"]


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    if config.steps < 2:
        sys.exit(f"--steps: expected at least 2, got {config.steps}")
    if config.round_trip_ms <= 0:
        sys.exit(f"--round-trip-ms: expected more than 0, got {config.round_trip_ms:g}")
    if reason := why_unavailable():
        sys.exit(f"no shaped links here: {reason}")
    end_on_sigterm()
    rows = [_measure_method(method, config) for method in config.methods]
    columns = ["method", "kB per step", "CPU ms", "step ms, median", "round trips"]
    print(table(columns, rows, left=1))
    return 0


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
