"""Loads the optimizers and registered objects of a checkpoint, and keeps the settings that have changed."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from copy import deepcopy
from typing import Any, cast

from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau

from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.modes import Hyperparameters, read_hyperparameters, set_hyperparameters
from dance.gan.attached.base.role import LOG, Position
from dance.gan.attached.saving.checkpoint_files import Checkpoint
from dance.gan.attached.saving.schedule import (
    Pace,
    Schedule,
    Snapshot,
    has_new_function,
    replay_scheduler,
    restart_schedulers,
)
from dance.gan.attached.saving.script_settings import (
    ScriptSettings,
    describe_changes,
    list_settings,
    merge_hyperparameters,
    needs_new_state,
    reset_rates,
)
from dance.state.optimizer_states import Stateful, load_state

_SCHEDULERS_WITH_RATES = {"OneCycleLR", "CyclicLR"}  # they replace the rate of the optimizer
_SCHEDULE_KEYS = ("lr", "_momentum")  # the endings of the hyperparameters from which schedulers compute


class Resumption:
    """A ``checkpoint`` from `attach` until the first epoch. ``script`` has the present script's settings."""

    def __init__(self, checkpoint: Checkpoint, all_models: ModelSet, script: ScriptSettings) -> None:
        self.checkpoint = checkpoint
        self._optimizers = all_models.optimizers
        self._wrappers = all_models.wrappers
        self._script = script
        self._loaded_schedules: dict[Schedule, Snapshot] = {}
        self._old_script = checkpoint.script or script  # without a record, nothing counts as changed
        saved_counts = [len(groups) for groups in checkpoint.param_groups]
        counts = [len(groups) for groups in script.param_groups]
        if saved_counts != counts:
            raise ValueError(
                f"attach: the checkpoint's optimizers have {saved_counts} parameter groups, but this run's "
                f"have {counts}; build them as before, or pass another folder"
            )
        self._param_groups = [self._choose_hyperparameters(index) for index in range(len(self._optimizers))]

    def _name_optimizer(self, index: int) -> str:
        if len(self._optimizers) == 2:
            return ("g_optimizer", "d_optimizer")[index]
        return f"optimizer #{index}"

    def _has_new_type(self, index: int) -> bool:
        optimizer = self._optimizers[index]
        outermost = self._wrappers.get(optimizer, optimizer)  # version 0.7 has stored its type
        names = (self._script.optimizer_types[index], type(outermost).__name__)
        return self._old_script.optimizer_types[index] not in names

    def _choose_hyperparameters(self, index: int) -> Hyperparameters:
        """Returns the values with which an optimizer continues, and logs those that have changed."""
        name = self._name_optimizer(index)
        saved_groups = self.checkpoint.param_groups[index]
        old_groups = self._old_script.param_groups[index]
        new_groups = self._script.param_groups[index]
        if self._has_new_type(index):
            return deepcopy(new_groups)
        if changes := describe_changes(list_settings(old_groups), list_settings(new_groups)):
            LOG.warning(f"dance.gan: the run follows the script, which changes {changes} in {name}")
        return merge_hyperparameters(saved_groups, old_groups, new_groups)

    def load_networks(self, models: ModelSet) -> None:
        """Adapts the saved optimizers to the script's, and loads ``models``, which this rank trains."""
        for optimizer, state in zip(models.optimizers, self.checkpoint.role["optimizers"], strict=True):
            index = self._optimizers.index(optimizer)
            if self._has_new_type(index) or needs_new_state(optimizer, self._old_script.param_groups[index]):
                state.clear()
                state.update(optimizer.state_dict())
                LOG.warning(
                    f"dance.gan: {self._name_optimizer(index)} starts anew, because the state of the saved "
                    f"{self._old_script.optimizer_types[index]} does not suit this {type(optimizer).__name__}"
                )
            for group, values in zip(state["param_groups"], self._list_initial_groups(index), strict=True):
                group.update(values)
        models.load_state_dict(self.checkpoint.role)

    def _list_initial_groups(self, index: int) -> Hyperparameters:
        """Returns the hyperparameters that an optimizer has right after `attach`.

        One with a saved scheduler keeps the script's, so that the scheduler is built as in the first run.
        It also has the saved "initial_lr", which a scheduler with a ``last_epoch`` needs, and which includes
        what the script does to the rate before it builds the scheduler.
        """
        if not self._had_scheduler(index):
            return deepcopy(self._param_groups[index])
        groups = deepcopy(self._script.param_groups[index])
        for group, resumed_group in zip(groups, deepcopy(self._param_groups[index]), strict=True):
            group.update(resumed_group | group)
            if self._has_new_type(index):
                group.setdefault("initial_lr", deepcopy(group["lr"]))
        return groups

    def _had_scheduler(self, index: int) -> bool:
        """Earlier releases saved only registered schedulers. Others have left their "initial_lr"."""
        if index in self._old_script.scheduled_groups:
            return True
        saved_group = self.checkpoint.param_groups[index][0]
        return "initial_lr" in saved_group and not self.checkpoint.has_all_schedulers

    def load_hyperparameters(self) -> None:
        for index, optimizer in enumerate(self._optimizers):
            set_hyperparameters(optimizer, self._list_initial_groups(index))

    def _load_rates(self, index: int) -> None:
        """Gives an optimizer the hyperparameters with which the run continues."""
        set_hyperparameters(self._optimizers[index], deepcopy(self._param_groups[index]))

    def load_object(self, name: str, target: Stateful) -> None:
        if name in self.checkpoint.objects:
            load_state(target, self.checkpoint.objects[name])
        else:
            warnings.warn(f"attach: the checkpoint has no {name!r}, which starts anew", stacklevel=4)

    def finish(self, found: Mapping[str, Schedule], position: Position) -> None:
        """Loads the schedulers that were ``found``, and undoes what the script has done to all schedules.

        The saved rates include that already. An optimizer whose scheduler is none of torch's gets its saved
        rates too, unless that has set others.
        """
        for schedule, snapshot in self._loaded_schedules.items():
            if schedule.count != snapshot.num_steps:
                schedule.restore(snapshot)
        self.load_schedules(found, position, are_registered=False)
        for index, optimizer in enumerate(self._optimizers):
            settings = list_settings(read_hyperparameters(optimizer))
            if index in self._script.scheduled_groups:
                self._load_rates(index)
                if changes := describe_changes(settings, settings | list_settings(self._param_groups[index])):
                    LOG.warning(
                        f"dance.gan: the saved schedule changes {changes} in {self._name_optimizer(index)}; "
                        "to use other values, set them before attach"
                    )
            elif index not in self._old_script.scheduled_groups:
                is_untouched = list_settings(self._list_initial_groups(index)).items() <= settings.items()
                if is_untouched:
                    self._load_rates(index)

    def load_schedules(
        self, schedules: Mapping[str, Schedule], position: Position, *, are_registered: bool
    ) -> None:
        """Gives new schedulers their saved counts, and their optimizers the rates that go with these."""
        for index in sorted({schedule.index for schedule in schedules.values()}):
            own = {name: schedule for name, schedule in schedules.items() if schedule.index == index}
            has_new_rates = self._move_schedules(index, own, position, are_registered)
            has_plateau = any(isinstance(schedule.scheduler, ReduceLROnPlateau) for schedule in own.values())
            if has_new_rates and not has_plateau:  # whose reductions cannot be computed again
                self._param_groups[index] = deepcopy(read_hyperparameters(self._optimizers[index]))
            self._load_rates(index)
        self._loaded_schedules |= {schedule: schedule.take_snapshot() for schedule in schedules.values()}

    def _move_schedules(
        self, index: int, schedules: Mapping[str, Schedule], position: Position, are_registered: bool
    ) -> bool:
        """Moves those of one optimizer. Returns whether their rates replace the saved ones."""
        paces = {name: Pace(**deepcopy(fields)) for name, fields in self.checkpoint.paces.items()}
        has_new_rates = False
        stored = {}
        for name, schedule in schedules.items():
            pace = paces.get(name)
            if name not in self.checkpoint.objects and self._had_scheduler(index):
                schedule.infer(self.checkpoint.param_groups[index], self.checkpoint.position)
                has_new_rates = True
            elif pace is not None and pace.is_renewed and pace.epoch < position.epoch:
                schedule.pace.is_renewed = True
                has_new_rates = True
            elif pace is not None and not are_registered and schedule.adopt_shift(pace, position):
                schedule.continue_pace(pace, position)
                has_new_rates |= isinstance(schedule.scheduler, LambdaLR)  # others go on from the saved rate
            else:
                stored[name] = schedule
        changes = self._describe_schedule_changes(index, stored) if stored else ""
        if changes:
            LOG.warning(
                f"dance.gan: the run follows the new schedule of {self._name_optimizer(index)}: {changes}"
            )
            self._restart(index, stored)
        for name, schedule in stored.items():
            if changes:
                replay_scheduler(schedule.scheduler, self._get_scheduler_state(name))
            else:
                schedule.load_state_dict(self._get_scheduler_state(name))
            schedule.continue_pace(paces.get(name), position)
        return has_new_rates or bool(changes)

    def _describe_schedule_changes(self, index: int, schedules: Mapping[str, Schedule]) -> str:
        if index not in self._old_script.scheduled_groups:
            return ", ".join(schedules)
        old_groups, new_groups = (
            {
                path: text
                for path, text in script.scheduled_groups[index].items()
                if path.endswith(_SCHEDULE_KEYS)
            }
            for script in (self._old_script, self._script)
        )
        changes = [describe_changes(old_groups, {path: new_groups.get(path, "") for path in old_groups})]
        for name, schedule in schedules.items():
            if has_new_function(schedule.scheduler, self._get_scheduler_state(name)):
                changes.append(f"the function of {name}")
            old_settings = self._old_script.objects.get(name, {})
            changes.append(describe_changes(old_settings, self._script.objects[name]))
        return ", ".join(filter(None, changes))

    def _get_scheduler_state(self, name: str) -> Mapping[str, Any]:
        return cast(Mapping[str, Any], self.checkpoint.objects.get(name, {}))

    def _restart(self, index: int, schedules: Mapping[str, Schedule]) -> None:
        """Takes the changed schedulers of an optimizer to count 0, with the rates that the script means."""
        optimizer = self._optimizers[index]
        schedulers = [schedule.scheduler for schedule in schedules.values()]
        old_types = {self._old_script.objects.get(name, {}).get("type") for name in schedules}
        new_types = {type(scheduler).__name__ for scheduler in schedulers}
        if old_types & _SCHEDULERS_WITH_RATES and not new_types & _SCHEDULERS_WITH_RATES:
            script_groups = reset_rates(self._script.param_groups[index])
            set_hyperparameters(optimizer, [{"initial_lr": group["lr"]} for group in script_groups])
            restart_schedulers(optimizer, schedulers)
        elif any(getattr(scheduler, "last_epoch", 0) > 0 for scheduler in schedulers):
            restart_schedulers(optimizer, schedulers)  # its rate lacks the steps that it has skipped
