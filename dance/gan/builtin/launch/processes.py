"""Launches a local process for each node of a run. Each executes `python -m dance.gan`."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from dance.base.launch import launch
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.commands import RUN, resume_command
from dance.gan.builtin.output.following import Follower, OnEvaluation
from dance.gan.builtin.session.reports import Result

_MAX_RESTARTS = 3  # of a node that the system has killed


def train_in_processes(
    config: RunConfig, input_files: Sequence[IO[bytes]], session: str, on_evaluation: OnEvaluation | None
) -> Result:
    """Starts the processes, waits for them, and reads the result from the run's folder.

    Args:
        config: The final settings.
        input_files: Open files with the data and, optionally, custom networks. They are closed here.
        session: An id that all processes of this launch share.
        on_evaluation: Is called in this process with each new line of metrics.jsonl.
    """
    rounds_done = 0
    if config.resume is not None:  # Thus a damaged checkpoint is reported once, not by every process.
        rounds_done = checkpoint.round_of(checkpoint.newest_readable(Path(config.resume)))
    metrics_path = config.folder / "metrics.jsonl"
    poll = (lambda: None) if on_evaluation is None else Follower(metrics_path, on_evaluation, rounds_done)
    summary_path = config.folder / "summary.json"
    old_mtime_ns = summary_path.stat().st_mtime_ns if summary_path.exists() else None
    try:
        interrupted = _launch_nodes(config, input_files, session, poll)
    except NonFiniteError:  # Its message already names a remedy.
        raise
    except DanceError as error:
        checkpoint_path = checkpoint.latest(config.folder)
        if checkpoint_path is None:
            raise
        saved_round = checkpoint.round_of(checkpoint_path)
        raise DanceError(
            f"{error}; round {saved_round} is saved: resume with {resume_command(config)}"
        ) from error
    if not summary_path.exists() or summary_path.stat().st_mtime_ns == old_mtime_ns:
        # The nodes were stopped before the first round.
        return Result(folder=config.folder, rounds=0, interrupted=True)
    summary = json.loads(summary_path.read_text(encoding="utf-8"))
    interrupted = interrupted or summary["interrupted"]
    return Result(folder=config.folder, rounds=summary["rounds"], interrupted=interrupted, summary=summary)


def _launch_nodes(
    config: RunConfig, input_files: Sequence[IO[bytes]], session: str, poll: Callable[[], None]
) -> bool:
    """Runs the processes, which inherit the config and the inputs as open files.

    Calls `poll` regularly while it waits, and returns whether a signal has interrupted them.
    """
    with ExitStack() as stack:
        config_file = stack.enter_context(tempfile.TemporaryFile())
        config_file.write(json.dumps(config.to_json()).encode())
        config_file.flush()
        descriptors = [config_file.fileno()]
        for file in input_files:
            stack.enter_context(file)
            descriptors.append(file.fileno())
        return launch(
            "dance.gan",
            [f"/dev/fd/{descriptor}" for descriptor in descriptors],
            num_processes=config.num_nodes,
            threads=config.threads,
            files=descriptors,
            restarts=_MAX_RESTARTS,
            environment={RUN: session},
            poll=poll,
        )
