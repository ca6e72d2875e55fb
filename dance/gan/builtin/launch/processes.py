"""Launches a local process for each node of a run. Each executes `python -m dance.gan`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import IO

from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.commands import RUN, resume_command
from dance.gan.builtin.output.following import Follower, OnEvaluation
from dance.gan.builtin.output.reports import Result
from dance.gan.common.ranks import MAX_RESTARTS, choose_launcher


def train_in_processes(
    config: RunConfig, input_files: Sequence[IO[bytes]], lock_id: str, on_evaluation: OnEvaluation | None
) -> Result:
    """Starts the processes, waits for them, and reads the result from the run's folder.

    Args:
        config: The final settings.
        input_files: Open files with the settings and the data, which the processes inherit.
        lock_id: That of the lock on the run's folder.
        on_evaluation: Is called in this process with each new line of metrics.jsonl.
    """
    rounds_done = 0
    if config.resume is not None:
        rounds_done = checkpoint.round_of(checkpoint.newest_readable(config.folder, HUB))
    metrics_path = config.folder / "metrics.jsonl"
    poll = (lambda: None) if on_evaluation is None else Follower(metrics_path, on_evaluation, rounds_done)
    summary_path = config.folder / "summary.json"
    old_mtime_ns = summary_path.stat().st_mtime_ns if summary_path.exists() else None
    descriptors = [file.fileno() for file in input_files]
    try:
        choose_launcher(config.device)(
            "dance.gan.__main__",
            [f"/dev/fd/{descriptor}" for descriptor in descriptors],
            num_processes=config.num_nodes,
            threads=config.threads,
            files=descriptors,
            restarts=MAX_RESTARTS,
            environment={RUN: lock_id},
            poll=poll,
        )
    except NonFiniteError:  # Its message already names a remedy.
        raise
    except DanceError as error:
        checkpoint_path = checkpoint.latest(config.folder, HUB)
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
    return Result(
        folder=config.folder, rounds=summary["rounds"], interrupted=summary["interrupted"], summary=summary
    )
