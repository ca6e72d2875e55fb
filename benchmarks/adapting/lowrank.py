"""Time to a held-out loss for `dance.attach` and for other settings of "lowrank", over recorded traces.

    sudo python -m benchmarks.adapting.lowrank --traces FILE FILE FILE    nine minutes; needs two idle cores

Two ranks train at a constant learning rate, while Linux shapes their link to follow a trace. The kernel
counts the bytes of rank 0.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

import torch
import torch.distributed as dist

from benchmarks.adapting.races import AUTO, Result, cut_trace, name_trace, write_report
from benchmarks.findings import RESULTS, findings, say
from benchmarks.lowrank import methods, training
from benchmarks.lowrank.tasks import FromScratch
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import Profile
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.replay import Replay
from benchmarks.wide_area.launch import run_nodes
from dance.bandwidth import Trace
from dance.cli.parsing import parse

MODULE = "benchmarks.adapting.lowrank"
_EVALUATIONS = 12
_LEARNING_RATE = 3e-3
_OUTAGE_MBPS = 1.0
_ROUND_TRIP_S = 0.002


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    traces: tuple[Path, ...] = ()
    """Recorded bandwidth traces. The first has seed 1, the second seed 2, and so on."""
    rivals: tuple[str, ...] = (
        "lowrank",
        "lowrank:bits=1",
        "lowrank:bits=4",
        "lowrank:bits=0.25,wait=0.125",
        "lowrank:bits=1,wait=0.125",
    )
    """The codecs that race with `dance.attach`."""
    scale: float = 1.0
    """Multiplies the rates of the traces."""
    start_s: float = 10.0
    """Where in each trace the runs begin."""
    seconds: float = 30.0
    """The length of each run."""
    out: Path = RESULTS / "adapting_lowrank.json"
    """Where results go; the table is written beside it."""


def measure(task: FromScratch, trace: Trace, method: str, seconds: float, seed: int) -> training.Curve:
    """Returns the curve of rank 0. Each rank evaluates half of the held-out examples."""
    clock = training.SharedClock()

    def train_at(rank: int, bed: Testbed) -> training.Curve:
        torch.set_num_threads(1)  # renews torch's pool after the fork
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=2, rank=rank)
        return training.train(
            task,
            method,
            clock,
            held_out=task.held_out.chunk(2)[rank],
            seconds=seconds,
            rate=_LEARNING_RATE,
            seed=seed,
            decays=False,
            num_points=_EVALUATIONS,
            during=nullcontext() if rank else Replay(bed, trace),
        )

    with tempfile.TemporaryDirectory() as folder:
        mbps = float(trace.mbps.max())
        first, second = run_nodes(
            train_at, 2, Profile(up_mbps=mbps, down_mbps=mbps, round_trip_s=_ROUND_TRIP_S)
        )
    first.losses = [fmean(halves) for halves in zip(first.losses, second.losses, strict=True)]
    return first


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    if not config.traces:
        sys.exit("--traces: pass at least one file that `dance.bandwidth.read_trace` reads")
    end_on_sigterm()
    torch.set_num_threads(1)
    task = FromScratch()  # once, before the ranks are forked
    with findings(MODULE, config.out) as found:
        for seed, path in enumerate(config.traces, start=1):
            trace = cut_trace(
                path,
                start_s=config.start_s,
                seconds=config.seconds,
                scale=config.scale,
                floor_mbps=_OUTAGE_MBPS,
            )
            for method in (methods.ATTACH, *config.rivals):
                curve = measure(task, trace, method, config.seconds, seed)
                result = Result(
                    trace=name_trace(path, trace),
                    setting=AUTO if method == methods.ATTACH else method,
                    times_s=curve.times_s,
                    scores=curve.losses,
                    nbytes=curve.nbytes,
                    note=f"steps: {curve.describe_settings()}",
                )
                found.records.append(asdict(result))
                say(f"{result.trace}, {result.setting}: loss {result.scores[-1]:.3f}, {result.note}")
    task_text = f"{FromScratch.__doc__} It has two ranks. An outage counts as {_OUTAGE_MBPS:g} Mbit/s."
    write_report(found, config.out, "The automatic rate of lowrank", task_text, "held-out loss")
    return 0 if found.complete else 1


if __name__ == "__main__":
    sys.exit(main())
