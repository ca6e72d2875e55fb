"""Kills a GAN run at any moment, resumes it, and compares it with one that nobody disturbed, bit by bit.

    python -m benchmarks.faults.resuming --tries 40

All nodes live in one process, which is killed with SIGKILL while it starts, trains, evaluates or writes, and
again after the run was resumed.
"""

from __future__ import annotations

import multiprocessing
import random
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.faults.trial import Trial
from benchmarks.findings import findings
from benchmarks.markdown import table

_KILLS = 2  # of each run
_ROUNDS = 60
_SAVED_EVERY = 5  # rounds
_MOMENT_S = 0.4  # the most between a checkpoint and a kill: longer than the next one takes


@dataclass(frozen=True, kw_only=True)
class Config(Trial):
    """How often a run is killed and resumed."""

    tries: int = 40


def train(folder: str) -> None:
    """Trains a small GAN to its end, from its last checkpoint on if there is one."""
    import torch

    from dance.gan import RunConfig
    from dance.gan.builtin.runner.engine import train

    torch.set_num_threads(1)
    config = RunConfig(
        simulate=True,
        layout="model-parallel",
        d_nodes=2,
        rounds=_ROUNDS,
        batch_size=8,
        g_widths=(16,),
        d_widths=(16,),
        evaluate_every=25,
        evaluate_images=50,
        evaluate_accuracy="off",
        checkpoint_every=_SAVED_EVERY,
        resume="auto",
        out=folder,
    )
    train(config)


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog="python -m benchmarks.faults.resuming", description=__doc__)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "dance.gan.builtin.runner.engine"])
    generator = random.Random(config.seed)

    def run(folder: Path, kill_after: int | None) -> None:
        """Trains; kills the process a moment after it saved the round ``kill_after``, if that is a number."""
        process = context.Process(target=train, args=(str(folder),))
        process.start()
        if kill_after is not None:
            while process.is_alive() and max(_saved_rounds(folder), default=0) < kill_after:
                time.sleep(0.01)
            time.sleep(generator.uniform(0.0, _MOMENT_S))
            process.kill()
        process.join()

    with findings("benchmarks.faults.resuming", config.out) as found, TemporaryDirectory() as place:
        calm = Path(place) / "calm"
        run(calm, None)
        whole = _last(calm)
        assert whole, "the undisturbed run saved nothing"
        for number in range(config.tries):
            folder = Path(place) / f"{number}"
            reached = []
            for moment in sorted(generator.choices(range(0, _ROUNDS, _SAVED_EVERY), k=_KILLS)):
                run(folder, moment)
                reached.append(max(_saved_rounds(folder), default=0))
            run(folder, None)
            entry = {"killed_after": reached, "equal": _last(folder) == whole}
            found.records.append(entry)
            print(entry, file=sys.stderr)
    equal = sum(each["equal"] for each in found.records)
    row = [str(len(found.records)), str(_KILLS * len(found.records)), str(equal)]
    config.publish(
        found, "Killed and resumed", table(["runs", "kills", "ended with equal bits"], [row], left=0)
    )
    return int(equal < len(found.records))


def _saved_rounds(folder: Path) -> list[int]:
    return [int(path.name[6:]) for path in folder.glob("checkpoints/round-*")]


def _last(folder: Path) -> dict[str, bytes]:
    """Returns the files of the last checkpoint's tensors, those of all nodes."""
    paths = (folder / "checkpoints" / f"round-{_ROUNDS:08d}").glob("*.safetensors")
    return {path.name: path.read_bytes() for path in paths}


if __name__ == "__main__":
    raise SystemExit(main())
