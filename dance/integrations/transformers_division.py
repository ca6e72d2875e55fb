"""Reads from the checkpoint of a `transformers.Trainer` how its run has divided the data."""

from __future__ import annotations

import json
import pickletools
import zipfile
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from transformers import Trainer
from transformers.trainer import TRAINER_STATE_NAME, TRAINING_ARGS_NAME
from transformers.trainer_utils import get_last_checkpoint

from dance.integrations import checkpoints
from dance.integrations.division import Division, SavedEpoch
from dance.integrations.run import Run

_MEMO_OPCODES = ("BINPUT", "LONG_BINPUT", "MEMOIZE", "FRAME")  # they may stand between a key and its value


def read_division(trainer: Trainer, run: Run, checkpoint: object) -> Division:
    """Returns the division for ``train(resume_from_checkpoint=checkpoint)``; all ranks call it."""
    if not checkpoint:
        return Division(run.notices)
    folder = _find_folder(trainer, checkpoint)
    rank_state = None if folder is None else checkpoints.read_from(folder, mmap=True)
    record = checkpoints.gather_division_record(run, rank_state)
    saved_epoch = None if folder is None else _read_saved_epoch(trainer, folder)
    return Division(run.notices, saved_epoch, record)


def _find_folder(trainer: Trainer, checkpoint: object) -> Path | None:
    if checkpoint is not True:
        return Path(str(checkpoint))
    with suppress(OSError):  # the trainer reports it
        folder = get_last_checkpoint(trainer.args.output_dir)
        if folder is not None:
            return Path(folder)
    return None


def _read_saved_epoch(trainer: Trainer, folder: Path) -> SavedEpoch | None:
    """Returns the epoch of the saved run, by that run's own batch size and accumulation."""
    try:
        state = json.loads((folder / TRAINER_STATE_NAME).read_text())
        accumulation = _read_accumulation(folder / TRAINING_ARGS_NAME)
    except (OSError, ValueError, zipfile.BadZipFile):
        return None
    saved_batch_size = state.get("train_batch_size")
    if not state.get("epoch") or not saved_batch_size or accumulation is None:
        return None
    # With auto_find_batch_size the trainer goes on with the size that it has found.
    batch_size = saved_batch_size if trainer.args.auto_find_batch_size else trainer.args.train_batch_size
    batches_per_step = accumulation * saved_batch_size / batch_size  # an epoch's last step may have fewer
    steps_per_epoch = state["global_step"] / state["epoch"]
    return SavedEpoch(steps_per_epoch * batches_per_step, tolerance=max(1.0, batches_per_step))


def _read_accumulation(path: Path) -> int | None:
    """Returns ``gradient_accumulation_steps`` of saved arguments, without running their pickle."""
    with zipfile.ZipFile(path) as archive:
        pickles = [archive.read(name) for name in archive.namelist() if name.endswith("/data.pkl")]
    if not pickles:
        return None
    values = [
        value for opcode, value, _ in pickletools.genops(pickles[0]) if opcode.name not in _MEMO_OPCODES
    ]
    for key, value in pairwise(values):
        if key == "gradient_accumulation_steps" and isinstance(value, int):
            return value
    return None
