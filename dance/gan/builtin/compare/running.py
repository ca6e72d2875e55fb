"""Trains the runs of a comparison in worker processes, which take their settings from a folder in turn.

The libraries are imported once. The workers, each of their runs, and each of its nodes are forks.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from dance.base.files import write_file, write_private_file
from dance.base.forking import fork
from dance.base.launch import supervise
from dance.base.progress import Progress
from dance.base.transcript import say
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.compare.folder import DIVERGED_FILE, find_state, measure_progress
from dance.gan.builtin.config import AUTO, RunConfig
from dance.gan.builtin.config.named_settings import setting_types
from dance.gan.builtin.output.files import read_metrics
from dance.gan.common.ranks import import_modules, launch_ranks
from dance.gan.common.settings import PRIVATE

_POLL_S = 0.5
_PRELOADED = (
    "dance.gan.builtin.run",
    "dance.gan.builtin.training",
    "dance.gan.builtin.simulate",
    "matplotlib.backends.backend_agg",
    "matplotlib.figure",
    "sklearn.datasets",
)


def locate_log(config: RunConfig) -> Path:
    """It may name the user's files. It is beside the run's folder, which a new run clears."""
    return config.folder.parent / PRIVATE / f"{config.folder.name}.log"


def train_all(runs: Mapping[str, RunConfig], jobs: int) -> bool:
    """Trains the unfinished ``runs``, which are by name. Returns whether a signal has stopped them."""
    pending = {name: config for name, config in runs.items() if find_state(config) != "done"}
    say(f"{len(pending)} of {len(runs)} runs to train, {jobs} at a time")
    if not pending:
        return False
    progress = Progress("all runs", len(runs), done=len(runs) - len(pending))
    with tempfile.TemporaryDirectory() as queue, progress:
        tickets = {name: Path(queue, f"{number:06}.json") for number, name in enumerate(pending)}
        for name, config in pending.items():
            write_private_file(locate_log(config), b"")
            tickets[name].write_text(json.dumps(config.to_json()))

        def show_progress() -> None:
            time.sleep(_POLL_S)
            for name in [name for name in pending if tickets[name].with_suffix(".ended").exists()]:
                say(f"{name}: {'done' if find_state(pending.pop(name)) == 'done' else 'not finished'}")
            begun = [config for name, config in pending.items() if not tickets[name].exists()]
            progress.update(len(runs) - len(pending) + sum(map(_read_progress, begun)))

        return launch_ranks(
            partial(_work, Path(queue)),
            partial(import_modules, _PRELOADED),
            num_processes=min(jobs, len(pending)),
            device=next((run.device for run in pending.values() if run.device != "cpu"), "cpu"),
            environment={"OMP_NUM_THREADS": "1"},  # A pool of threads would not survive a fork.
            poll=show_progress,
        )


def _read_progress(config: RunConfig) -> float:
    lines = read_metrics(config.folder / "metrics.jsonl")
    return measure_progress(lines[-1], config) if lines else 0.0


def _work(queue: Path) -> None:
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):  # A worker is no node of a run.
        del os.environ[name]
    for ticket in sorted(queue.glob("*.json")):
        try:
            taken = ticket.rename(ticket.with_suffix(".taken"))
        except FileNotFoundError:  # another worker was faster
            continue
        work = partial(_train, RunConfig.from_json(json.loads(taken.read_text())))
        _, signals = supervise(lambda _: fork(work), 1, lambda: None, 0)  # noqa: B023  # it is called here
        taken.rename(ticket.with_suffix(".ended"))
        if signals:
            raise KeyboardInterrupt


def _train(config: RunConfig) -> int:
    """Returns the exit code. The log has all output."""
    from dance.gan.builtin.run import train  # it needs torch, which --help does not

    with open(locate_log(config), "ab") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    if find_state(config) == "begun":
        config = replace(config, resume=AUTO)
    (config.folder / DIVERGED_FILE).unlink(missing_ok=True)
    try:
        # The plan has applied all defaults.
        train(config, named=setting_types().keys() - {"num_classes"}, is_preloaded=True)
    except NonFiniteError as error:
        write_file(config.folder / DIVERGED_FILE, json.dumps({"error": str(error)}).encode())
    except (DanceError, ValueError) as error:
        print(error)
        return 1
    return 0
