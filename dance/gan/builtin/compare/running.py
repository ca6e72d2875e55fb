"""Trains the runs of a comparison in worker processes, which take their settings from a folder in turn."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dance.base.files import write_file, write_private_file
from dance.base.launch import collect_stop_signals, interrupt_on_stop_signals, make_child_command
from dance.base.progress import Progress
from dance.base.transcript import say
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.compare.folder import DIVERGED_FILE, find_state, measure_progress
from dance.gan.builtin.config import AUTO, RunConfig
from dance.gan.builtin.config.named_settings import setting_types
from dance.gan.builtin.output.report import read_metrics
from dance.gan.common.settings import PRIVATE

_POLL_S = 0.5


def locate_log(config: RunConfig) -> Path:
    """It may name the user's files. It is beside the run's folder, which a new run clears."""
    return config.folder.parent / PRIVATE / f"{config.folder.name}.log"


def train_all(runs: Mapping[str, RunConfig], jobs: int) -> bool:
    """Trains the unfinished ``runs``, which are by name. Returns whether a signal has stopped them."""
    pending = {name: config for name, config in runs.items() if find_state(config) != "done"}
    say(f"{len(pending)} of {len(runs)} runs to train, {jobs} at a time")
    progress = Progress("all runs", len(runs), done=len(runs) - len(pending))
    with tempfile.TemporaryDirectory() as queue, collect_stop_signals() as signals, progress:
        tickets = {name: Path(queue, f"{number:06}.json") for number, name in enumerate(pending)}
        for name, config in pending.items():
            write_private_file(locate_log(config), b"")
            tickets[name].write_text(json.dumps(config.to_json()))
        command = make_child_command(__name__, [queue])
        # In sessions of their own, they get a terminal's Ctrl-C only once.
        workers = [subprocess.Popen(command, start_new_session=True) for _ in range(min(jobs, len(pending)))]
        num_forwarded = 0
        while any(worker.poll() is None for worker in workers):
            time.sleep(_POLL_S)
            if signals[num_forwarded:]:
                num_forwarded = len(signals)
                say("stopping; the runs are being saved")
                Path(queue, "stop").touch()
                for worker in workers:
                    worker.send_signal(signals[-1])
            for name in [name for name in pending if tickets[name].with_suffix(".ended").exists()]:
                outcome = (
                    "done" if find_state(pending.pop(name)) == "done" else "stopped" if signals else "failed"
                )
                say(f"{name}: {outcome}")
            begun = [config for name, config in pending.items() if not tickets[name].exists()]
            progress.update(len(runs) - len(pending) + sum(map(_read_progress, begun)))
    return bool(signals)


def _read_progress(config: RunConfig) -> float:
    lines = read_metrics(config.folder / "metrics.jsonl")
    return measure_progress(lines[-1], config) if lines else 0.0


def _work(queue: Path) -> None:
    for ticket in sorted(queue.glob("*.json")):
        try:
            taken = ticket.rename(ticket.with_suffix(".taken"))
        except FileNotFoundError:  # another worker was faster
            continue
        config = RunConfig.from_json(json.loads(taken.read_text()))
        with open(locate_log(config), "ab") as log:
            for stream in (sys.stdout, sys.stderr):
                stream.flush()
                os.dup2(log.fileno(), stream.fileno())
        try:
            _train(config)
        except NonFiniteError as error:
            write_file(config.folder / DIVERGED_FILE, json.dumps({"error": str(error)}).encode())
        except (DanceError, ValueError) as error:
            print(error, flush=True)
        taken.rename(ticket.with_suffix(".ended"))
        if (queue / "stop").exists():
            return


def _train(config: RunConfig) -> None:
    from dance.gan.builtin.run import train  # it needs torch, which --help does not

    if find_state(config) == "begun":
        config = replace(config, resume=AUTO)
    (config.folder / DIVERGED_FILE).unlink(missing_ok=True)
    train(config, named=setting_types().keys() - {"num_classes"})  # the plan has applied all defaults


if __name__ == "__main__":
    with suppress(KeyboardInterrupt), interrupt_on_stop_signals():
        _work(Path(sys.argv[1]))
