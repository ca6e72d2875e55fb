"""Time to a distance for AC-GAN with automatic and with fixed codecs, over recorded traces.

    python -m benchmarks.adapting.ac_gan --traces FILE FILE FILE        ten minutes of one core

`dance.gan.run` trains real networks and encodes real messages; its links and its clock are simulated.
"""

from __future__ import annotations

import json
import sys
import tempfile
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch

from benchmarks.adapting.races import AUTO, Result, cut_trace, name_trace, write_report
from benchmarks.findings import RESULTS, findings, say
from dance.bandwidth import Trace
from dance.cli.parsing import parse
from dance.gan import AcganConfig, RunConfig, run

MODULE = "benchmarks.adapting.ac_gan"
_TASK = (
    "MLPs learn scikit-learn's digits of 8 pixels at four sites with three classes each, for {rounds} rounds "
    "of 50 ms of computation. The traces are scaled by {scale:g}, and an outage counts as {floor:g} Mbit/s. "
    "The distance is the FID of dance's own classifier."
)
_EVALUATIONS = 12
_SCALE = 0.05  # these networks are small
_OUTAGE_MBPS = 0.2
_BASE = RunConfig(
    layout="model-parallel",
    partition="classes:3",
    d_learning_rate=2e-3,
    simulate=True,
    compute="50ms",
    evaluate_images=400,
    checkpoint_every=0,
)
_COARSE = {"gossip": "sign", "image": "int4", "feedback": "sign:block=image"}
_SETTINGS = {
    AUTO: replace(_BASE, codec="auto"),
    "uncompressed": replace(_BASE, codec="none", acgan=AcganConfig(period=1)),
    "1 bit, gossip in each round": replace(_BASE, codecs=_COARSE, acgan=AcganConfig(period=1)),
    "1 bit, gossip in every tenth": replace(_BASE, codecs=_COARSE, acgan=AcganConfig(period=10)),
}


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    traces: tuple[Path, ...] = ()
    """Recorded bandwidth traces. The first has seed 1, the second seed 2, and so on."""
    rounds: int = 720
    """The length of each run."""
    start_s: float = 10.0
    """Where in each trace the runs begin."""
    seconds: float = 50.0
    """After this time a trace repeats."""
    out: Path = RESULTS / "adapting_ac_gan.json"
    """Where results go; the table is written beside it."""


def measure(setting: str, trace: Trace, name: str, rounds: int, seed: int) -> Result:
    with tempfile.TemporaryDirectory() as folder:
        links = Path(folder, "link.trace")
        samples = zip(trace.times_s, trace.mbps, strict=False)
        links.write_text("".join(f"{time_s} {mbps}\n" for time_s, mbps in samples))
        out = Path(folder, "run")
        settings = {"rounds": rounds, "evaluate_every": rounds // _EVALUATIONS, "seed": seed}
        run(replace(_SETTINGS[setting], links=str(links), out=str(out), **settings))
        lines = [json.loads(text) for text in (out / "metrics.jsonl").read_text().splitlines()]
    gossip_codecs = dict.fromkeys(line["codecs"]["gossip"] for line in lines if "gossip" in line["codecs"])
    return Result(
        trace=name,
        setting=setting,
        times_s=[line["virtual_s"] for line in lines],
        scores=[line["fid"] for line in lines],
        nbytes=lines[-1]["bytes_per_node"],
        note="gossip in " + ", ".join(gossip_codecs),
    )


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    if not config.traces:
        sys.exit("--traces: pass at least one file that `dance.bandwidth.read_trace` reads")
    torch.set_num_threads(1)
    with findings(MODULE, config.out) as found:
        for seed, path in enumerate(config.traces, start=1):
            trace = cut_trace(
                path, start_s=config.start_s, seconds=config.seconds, scale=_SCALE, floor_mbps=_OUTAGE_MBPS
            )
            for setting in _SETTINGS:
                result = measure(setting, trace, name_trace(path, trace), config.rounds, seed)
                found.records.append(asdict(result))
                say(f"{result.trace}, {setting}: distance {result.scores[-1]:.3g}")
    task_text = _TASK.format(rounds=config.rounds, scale=_SCALE, floor=_OUTAGE_MBPS)
    write_report(found, config.out, "The automatic codecs of AC-GAN", task_text, "distance")
    return 0 if found.complete else 1


if __name__ == "__main__":
    sys.exit(main())
