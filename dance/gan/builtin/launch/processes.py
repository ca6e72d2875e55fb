"""Launches a local process for each node of a run, and passes them the images, which are read once."""

from __future__ import annotations

import json
import pickle
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import IO

import torch

from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.node_data import FOLDERS, RunData, divide_into_parts, is_private
from dance.gan.builtin.data.reading import list_local_numbers
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.commands import RUN, resume_command
from dance.gan.builtin.output.following import Follower, OnEvaluation
from dance.gan.builtin.output.reports import Result
from dance.gan.common.ranks import import_modules, launch_ranks


def write_data_file(config: RunConfig, data: RunData) -> IO[bytes]:
    """Returns an open file without a name, so that the images in it disappear with the run."""
    if config.partition != FOLDERS and not is_private(config):
        data = replace(data, parts=[])  # They are copies of the images in `real`, which each node divides.
    file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by the caller
    try:
        torch.save(data, file)
        file.flush()
    except OSError as error:
        raise DanceError(
            f"the images cannot be written to {tempfile.gettempdir()} for the processes of the nodes "
            f"({error.strerror or error}); set TMPDIR to a folder with more room"
        ) from error
    return file


def map_data_file(config: RunConfig, descriptor: int) -> RunData:
    """Maps the file of `write_data_file` into memory. It is trusted: our own launcher has written it."""
    data: RunData = torch.load(f"/dev/fd/{descriptor}", mmap=True, weights_only=False)
    if data.parts or data.real is None:
        return data
    return replace(data, parts=divide_into_parts(config, data.real, list_local_numbers(config)))


def train_in_processes(
    config: RunConfig,
    train_node: Callable[[int], None],
    data_file: IO[bytes],
    lock_id: str,
    on_evaluation: OnEvaluation | None,
    *,
    is_preloaded: bool,
) -> Result:
    """Starts the processes, waits for them, and reads the result from the run's folder.

    Args:
        config: The final settings.
        train_node: The work of each process, which takes the descriptor of ``data_file``.
        data_file: From `write_data_file`.
        lock_id: That of the lock on the run's folder.
        on_evaluation: Is called in this process with each new line of metrics.jsonl.
        is_preloaded: As for `launch_ranks`.
    """
    rounds_done = 0
    if config.resume is not None:
        rounds_done = checkpoint.round_of(checkpoint.newest_readable(config.folder, HUB))
    metrics_path = config.folder / "metrics.jsonl"
    poll = (lambda: None) if on_evaluation is None else Follower(metrics_path, on_evaluation, rounds_done)
    summary_path = config.folder / "summary.json"
    old_mtime_ns = summary_path.stat().st_mtime_ns if summary_path.exists() else None
    try:
        launch_ranks(
            partial(train_node, data_file.fileno()),
            partial(import_modules, ["dance.gan.builtin.run", "dance.gan.builtin.training"]),
            num_processes=config.num_nodes,
            device=config.device,
            is_preloaded=is_preloaded,
            threads=config.threads,
            files=[data_file.fileno()],
            environment={RUN: lock_id},
            poll=poll,
        )
    except pickle.PicklingError as error:
        raise ValueError(
            f"models: they cannot be pickled for the processes of the nodes ({error}); build them by a "
            "function in a module of its own, or use RunConfig(simulate=True)"
        ) from error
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
