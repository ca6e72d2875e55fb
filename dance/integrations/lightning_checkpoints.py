"""`Checkpointing`: writes, loads and removes each rank's own file beside a Lightning checkpoint."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from torch.amp.grad_scaler import GradScaler

from dance.integrations import checkpoints
from dance.integrations.division import Division, SavedEpoch
from dance.integrations.patching import Flag
from dance.integrations.run import Run
from dance.local_sgd.emergency import GRACE_S

if TYPE_CHECKING:
    from lightning import Trainer


def _find_scaler(trainer: Trainer) -> GradScaler | None:
    """Returns the trainer's gradient scaler, which only float16 training has."""
    return getattr(trainer.precision_plugin, "scaler", None)


def _read_saved_epoch(trainer: Trainer, checkpoint: Mapping[str, Any]) -> SavedEpoch | None:
    """Returns the epoch of the saved run, whose batch size Lightning does not store.

    None if that run has completed no epoch, has read only a part of each, or had another accumulation.
    """
    loop = checkpoint.get("loops", {}).get("fit_loop")
    reads_all = isinstance(trainer.limit_train_batches, float) and trainer.limit_train_batches == 1.0
    if loop is None or not reads_all:
        return None
    batches = loop["epoch_loop.batch_progress"]
    num_batches = batches["current"]["ready"]
    if not batches["is_last_batch"]:
        num_earlier_epochs = loop["epoch_progress"]["current"]["started"] - 1
        if num_earlier_epochs < 1:
            return None
        num_batches = (batches["total"]["ready"] - num_batches) / num_earlier_epochs
    if num_batches == 0:
        return None
    accumulation = trainer.accumulate_grad_batches
    num_epochs, later_batches = divmod(batches["total"]["ready"], num_batches)
    expected_steps = num_epochs * math.ceil(num_batches / accumulation) + later_batches // accumulation
    saved_steps = loop["epoch_loop.state_dict"].get("_batches_that_stepped", 0)
    if expected_steps - saved_steps not in (0, 1):  # a callback may save before its step is counted
        return None
    return SavedEpoch(num_batches, knows_batch_size=False)


class Checkpointing:
    """Changes how ``trainer`` saves. After an exception or in a signal handler it waits for no other rank.

    Attributes:
        stops_together: Whether all ranks have agreed to stop at this step, so that it is no emergency.
    """

    def __init__(self, trainer: Trainer, run: Run) -> None:
        self.stops_together = False
        self._trainer = trainer
        self._run = run
        self._rank_files: dict[str, str] = {}  # by this rank's name for the checkpoint
        self._saving_alone = Flag()  # true within a `with` block on it
        run.patches.wrap(trainer, "save_checkpoint", self._save)
        run.patches.wrap(trainer.strategy, "remove_checkpoint", self._remove)
        if run.is_local:
            run.patches.wrap(trainer.strategy, "barrier", self._barrier)
            run.patches.wrap(trainer.strategy, "reduce_boolean_decision", self._decide)

    def is_emergency(self) -> bool:
        """Returns whether the other ranks may be at other steps, or gone."""
        return not self.stops_together and (self._trainer.interrupted or self._run.averaging.is_emergency())

    def read_division(self, checkpoint: Mapping[str, Any]) -> Division:
        """Returns how the run that resumes ``checkpoint`` divides its data; all ranks call it."""
        record = checkpoints.gather_division_record(self._run, self._read_rank_file())
        return Division(self._run.notices, _read_saved_epoch(self._trainer, checkpoint), record)

    def resume(self) -> None:
        """Loads this rank's file, if the trainer resumes; all ranks call it."""
        if self._trainer.ckpt_path:
            path = self._find_rank_file(self._trainer.ckpt_path)
            checkpoints.resume(self._run, self._read_rank_file(), path, self._collect_parts())

    def _read_rank_file(self) -> checkpoints.RankState | None:
        """Returns this rank's file of the checkpoint that the trainer resumes, if there is one."""
        trainer = self._trainer
        if not trainer.ckpt_path:
            return None
        path = self._find_rank_file(trainer.ckpt_path)
        try:
            return cast(checkpoints.RankState, trainer.strategy.checkpoint_io.load_checkpoint(path))
        except FileNotFoundError:
            return None

    def _save(
        self,
        original: Callable[..., None],
        filepath: str | Path,
        weights_only: bool | None = None,
        *args: object,
        **kwargs: object,
    ) -> None:
        """Saves the checkpoint and the rank file: after an average or, in an emergency, alone."""
        run = self._run
        has_rank_file = bool(run.states) and not weights_only  # there is a state for each attached model
        if run.is_local and self.is_emergency():
            run.averaging.linger_at_exit()
            with self._saving_alone:  # the model first, in case the process is killed soon
                original(filepath, weights_only, *args, **kwargs)
            if has_rank_file:
                self._write_rank_file(filepath, timeout_s=GRACE_S)
            return
        run.averaging.sync_if_all("save_checkpoint")  # averages the models if all ranks are saving
        if has_rank_file:
            folder, name = os.path.split(filepath)
            if run.averaging.in_sync and not self.is_emergency():
                name = self._trainer.strategy.broadcast(name)  # it may hold a metric that differs by rank
            self._rank_files[os.fspath(filepath)] = self._write_rank_file(os.path.join(folder, name))
        original(filepath, weights_only, *args, **kwargs)

    def _write_rank_file(self, checkpoint: str | Path, timeout_s: float | None = None) -> str:
        """Writes the rank file of ``checkpoint``, and returns its path.

        ``timeout_s`` limits the wait for an average that is under way.
        """
        rank_state = checkpoints.collect_rank_state(self._run, self._collect_parts(), timeout_s=timeout_s)
        path = self._find_rank_file(checkpoint)
        self._trainer.strategy.checkpoint_io.save_checkpoint(rank_state, path)
        return path

    def _remove(self, original: Callable[..., None], filepath: str | Path) -> None:
        """Removes the checkpoint ``filepath`` together with its rank file."""
        path = self._rank_files.pop(os.fspath(filepath), None)
        if path is None:
            path = self._find_rank_file(filepath)
        self._trainer.strategy.checkpoint_io.remove_checkpoint(path)
        original(filepath)

    def _barrier(self, original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Skips Lightning's barrier within an emergency save, since the other ranks may never reach it."""
        if not self._saving_alone:
            original(*args, **kwargs)

    def _decide(self, original: Callable[..., bool], decision: bool, *args: object, **kwargs: object) -> bool:
        """Lets `ModelCheckpoint` choose the name of a file alone after an exception."""
        if self._trainer.interrupted and not self.stops_together:
            return decision
        return original(decision, *args, **kwargs)

    def _collect_parts(self) -> checkpoints.TrainerParts:
        """Returns the objects whose state goes into the rank file."""
        trainer = self._trainer
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        return checkpoints.TrainerParts(
            optimizers=trainer.optimizers, scaler=_find_scaler(trainer), others=schedulers
        )

    def _find_rank_file(self, checkpoint: str | Path) -> str:
        """Returns the path of this rank's own state, beside the checkpoint or, for a symlink, its target."""
        rank = self._trainer.global_rank
        path = os.path.realpath(checkpoint) if os.path.islink(checkpoint) else os.fspath(checkpoint)
        folder, name = os.path.split(path)
        if name.startswith("hpc_ckpt_"):  # Lightning reads all digits after this as the checkpoint's number
            return os.path.join(folder, f"dance_rank{rank}.{name.removesuffix('.ckpt')}")
        return f"{path}.dance_rank{rank}"
