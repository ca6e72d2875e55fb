"""Steps of `dance.gan.attach` over links that move between 100 and 2 Mbit/s, by codec; needs root.

    python -m benchmarks.own_gan.link         about four minutes

The study's DCGAN trains at four sites in the model parallel layout. All five ranks are behind links of the
same rate, which changes after each phase. The codecs take turns, so that a busy machine slows all alike.
"""

from __future__ import annotations

import itertools
import statistics
import sys
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import dance
from benchmarks.findings import RESULTS, findings, heading, say
from benchmarks.markdown import table, write_page
from benchmarks.own_gan.gans import make_gan
from benchmarks.own_gan.images import divide_train_images
from benchmarks.own_gan.studies import STUDIES
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial
from dance.cli.parsing import parse

MODULE = "benchmarks.own_gan.link"
_SITES = 4
_BATCH = 32


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    codecs: tuple[str, ...] = ("auto", "eden:bits=1", "int8")
    """Values of the argument `codec`; "eden:bits=1" gives each kind of tensor its coarsest safe codec."""
    mbps: tuple[float, ...] = (100.0, 2.0, 100.0, 2.0)
    """The rate in each phase."""
    phase_s: float = 5.0
    """Seconds of a phase."""
    turns: int = 3
    """Runs of each codec."""
    out: Path = RESULTS / "own_gan_link.json"
    """Where results go; the table is written beside it."""


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank. The G-Node notes the time of each step, and the sites stop by the clock."""
    rank, seconds = dist.get_rank(), work["phase_s"] * len(work["mbps"])
    task = replace(STUDIES["dcgan"].task, sites=_SITES)
    images = divide_train_images(task)[rank - 1]
    for codec in work["codecs"] * work["turns"]:
        nets, times = make_gan(task, seed=0), list[float]()
        nets.g_adam.register_step_post_hook(lambda *_, times=times: times.append(time.monotonic()))
        gan = dance.gan.attach(nets.g, nets.d, nets.g_adam, nets.d_adam, codec=codec)
        for _ in gan.batches(range(2) if rank else None):  # first calls are slow
            nets.step(images.draw(_BATCH))
        parent.ask({})
        dist.barrier()
        start_s = time.monotonic()
        for _ in gan.batches(itertools.count() if rank else None):
            nets.step(images.draw(_BATCH))
            if time.monotonic() > start_s + seconds:
                break
        gan.close()
        parent.tell({"codec": codec, "steps": sum(start_s < each < start_s + seconds for each in times)})


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    end_on_sigterm()
    torch.set_num_threads(1)
    work = {**asdict(config), "out": None}
    with (
        findings(MODULE, config.out) as found,
        Testbed(_SITES + 1, rate_mbps=config.mbps[0]) as bed,
        trial(MODULE, bed, work, timeout_s=3600) as records,
    ):
        for record in records:
            if record:
                found.records.append(record)
                say(str(record))
                continue
            records.answer()
            start_s = time.monotonic()
            for phase, mbps in enumerate([*config.mbps[1:], config.mbps[0]], 1):
                time.sleep(max(0.0, start_s + phase * config.phase_s - time.monotonic()))
                bed.set_rate(mbps)
    steps = {codec: [each["steps"] for each in found.of(codec=codec)] for codec in found.values("codec")}
    best = max(statistics.mean(each) for codec, each in steps.items() if codec != "auto")
    rows = [[f"`{k}`", ", ".join(map(str, v)), f"{statistics.mean(v) / best:.2f}"] for k, v in steps.items()]
    columns = ["codec", "steps in each run", "share of the best fixed codec"]
    write_page(config.out, "A DCGAN over a changing link", heading(found), table(columns, rows, left=1))
    return 0


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
