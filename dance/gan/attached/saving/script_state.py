"""`ScriptState` keeps a script's schedulers and its differential privacy in step with the run."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict

from dance.distributed.members import Notes
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import Position, Role
from dance.gan.attached.saving.checkpoints import Checkpoints
from dance.gan.attached.saving.dp_sgd import PrivateTraining
from dance.gan.attached.saving.schedule import Pace
from dance.gan.attached.saving.schedules import Schedules

_PACES_KEY = "paces"


class ScriptState:
    """The loop tells it of every epoch and batch.

    Args:
        role: This rank's role.
        models: All networks and optimizers of the script.
        checkpoints: Those of this rank, if it has a folder.
        notes: The store of a run to which sites can return. The others leave their schedulers' paces there.
    """

    def __init__(
        self, role: Role, models: ModelSet, checkpoints: Checkpoints | None, notes: Notes | None
    ) -> None:
        self._role = role
        self._progress = role.progress
        self._checkpoints = checkpoints
        self._notes = notes
        self._has_begun = False
        self._num_batches = 0
        if checkpoints is None:
            self._schedules = Schedules(models.optimizers, is_saved=False)
        else:
            self._schedules = checkpoints.schedules
        ledger_path = None if checkpoints is None else checkpoints.ledger_path
        self._privacy = PrivateTraining(models.optimizers, ledger_path, is_alone=type(role) is Role)
        self._privacy.protect(self._progress.step)

    @property
    def is_private(self) -> bool:
        """Whether Opacus trains one of the networks."""
        return self._privacy.is_active

    def begin_epoch(self, position: Position) -> None:
        """Call it when the script begins a loop. The first call moves the schedulers to ``position``."""
        self._privacy.protect(position.step)
        has_resumed = self._checkpoints is not None and self._checkpoints.position.step > 0
        found = self._schedules.search(position)
        if self._checkpoints is not None:
            self._checkpoints.begin_epoch(found, position)
        self._role.share_objects(self._schedules.by_name)
        if not self._has_begun:
            self._has_begun = True
            self._privacy.assume_steps(position.step)
            self._catch_up(position, has_resumed=has_resumed)
        for schedule in self._schedules.by_name.values():
            schedule.begin_epoch(position.epoch)
        self._publish_paces()

    def _catch_up(self, position: Position, *, has_resumed: bool) -> None:
        """Takes the steps that were missed since this rank's checkpoint, or since the run began."""
        is_behind = self._role.has_joined or (self._checkpoints is not None and position.step > 0)
        paces = self._read_paces() if self._role.has_joined else {}
        for name, schedule in self._schedules.by_name.items():
            if name in paces:
                if not has_resumed:
                    schedule.adopt_shift(paces[name], position)
                schedule.continue_pace(paces[name], position)
            elif is_behind and not has_resumed and schedule.count == 0:
                schedule.mark(0, 0)
            elif not has_resumed:
                schedule.mark(position.epoch, position.step)
            schedule.skip_to(position.epoch, position.step)

    def skip_steps(self) -> None:
        """Call it when the run has gone on without this rank."""
        for schedule in self._schedules.by_name.values():
            if not schedule.is_copied:
                schedule.skip_to(schedule.pace.epoch, self._progress.step)

    def begin_batch(self) -> None:
        for schedule in self._schedules.by_name.values():
            schedule.is_copied = False
            is_extra_step = self._role.is_late
            schedule.mark(self._progress.epoch, schedule.pace.step if is_extra_step else self._progress.step)
            if self._schedules.is_saved:
                schedule.before_batch = schedule.take_snapshot()

    def end_batch(self) -> None:
        for schedule in self._schedules.by_name.values():
            schedule.end_batch(self._progress.step)
        self._num_batches += 1
        if self._num_batches.bit_count() == 1:  # ever more rarely
            self._publish_paces()

    def _publish_paces(self) -> None:
        if self._notes is None or self._num_batches == 0 or not self._schedules.by_name:
            return
        paces = {name: asdict(schedule.pace) for name, schedule in self._schedules.by_name.items()}
        with suppress(RuntimeError):  # training does not depend on the store
            self._notes.set(_PACES_KEY, json.dumps(paces))

    def _read_paces(self) -> dict[str, Pace]:
        texts = None
        if self._notes is not None and self._schedules.by_name:
            with suppress(RuntimeError):
                texts = self._notes.get_all([_PACES_KEY])
        return {name: Pace(**fields) for name, fields in json.loads(texts[0]).items()} if texts else {}
