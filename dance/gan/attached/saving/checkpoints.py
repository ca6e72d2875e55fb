"""Saves and resumes one rank, for ``attach(checkpoints=FOLDER)``.

Between two epochs a rank saves the whole state of its role. Such a checkpoint is exact if all ranks have it.
At other times a rank saves only its networks and optimizers, so it needs no message from a peer. Both kinds
include the offsets of BatchNorm, and the script's state: hyperparameters, random generators, schedulers,
copies of the networks, and registered objects.

A checkpoint is loaded in four stages, as the things to load come to exist: `load_networks`, `load_role`,
`register` and `begin_epoch`.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import cast

from torch import Tensor

from dance.base.interrupts import defer_interrupt
from dance.base.packing import pack
from dance.errors import DanceError
from dance.gan.attached.base.constant_buffers import ConstantBuffers
from dance.gan.attached.base.loaders import BatchCounts
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.modes import read_hyperparameters
from dance.gan.attached.base.role import FOR_SCRIPTS, LOG, MAIN_RANK, Position, Role
from dance.gan.attached.cluster.groups import Cluster
from dance.gan.attached.saving.checkpoint_files import Checkpoint, CheckpointFiles
from dance.gan.attached.saving.network_copies import NetworkCopies
from dance.gan.attached.saving.resumption import Resumption
from dance.gan.attached.saving.schedule import Schedule
from dance.gan.attached.saving.schedules import Schedules
from dance.gan.attached.saving.script_settings import list_settings, read_script_settings, reset_rates
from dance.gan.common.trees import find_leaves
from dance.state.optimizer_states import Stateful, save_state
from dance.state.random_state import get_random_state, set_random_state
from dance.state.scaled_rates import restore_rates
from dance.state.wrappers import check_wrapper

INTERVAL_S = 300.0  # between two saves within an epoch


class Checkpoints:
    """The checkpoints of one rank.

    Args:
        files: The folder.
        models: The networks that this rank trains.
        all_models: All networks and optimizers of the script, whose settings are saved.
        constants: The constants among the buffers of this rank's discriminator.
        settings: The options of `attach` and the shapes of the tensors, by name.
        cluster: The group, unless this process runs alone.
    """

    def __init__(
        self,
        files: CheckpointFiles,
        models: ModelSet,
        all_models: ModelSet,
        constants: ConstantBuffers,
        settings: Mapping[str, object],
        cluster: Cluster | None,
    ) -> None:
        self._cluster = cluster
        self._files = files
        self._models = models
        self._all_models = all_models
        self._constants = constants
        self._optimizers = all_models.optimizers
        self._script = read_script_settings(all_models)
        self._settings = dict(settings)
        self._objects: dict[str, Stateful] = {}
        self._copies = NetworkCopies(models)
        self._resumption: Resumption | None = None  # until training begins
        self._has_begun_training = False
        self._has_failed = False  # in the latest attempt to save
        self._last_save_s = time.monotonic()
        self._sigterm_handler: object = signal.SIG_DFL
        self.batch_counts = BatchCounts()
        self.position = Position()
        """The position of the newest checkpoint."""
        self.exact_nodes: list[int] = []
        """The ranks with which the loaded checkpoint resumes bit for bit; empty if it does not."""
        self.schedules = Schedules(self._optimizers, is_saved=True)
        self.ledger_path = files.ledger_path
        for wrapper in models.wrappers.values():
            check_wrapper(wrapper)
        self._copies.search()

    def load_networks(self, checkpoint: Checkpoint, *, has_replicas: bool) -> None:
        """Loads networks, optimizers and position. Raises ValueError if the layout or a shape has changed."""
        for name, value in self._settings.items():
            must_match = name in ("layout", "main_has_data") or "tensor" in name
            if must_match and checkpoint.settings.get(name) != value:
                raise ValueError(
                    f"attach: the checkpoints in {self._files.root} have {name} "
                    f"{checkpoint.settings.get(name)}, but this run has {value}; pass another folder"
                )
        self._resumption = Resumption(checkpoint, self._all_models, self._script)
        if checkpoint.constant_buffers is None and self._models.count_steps() == 0:
            self._constants.mark_all()  # those that loading leaves as the script has built them
        self._resumption.load_networks(self._models)
        if checkpoint.constant_buffers is not None:
            self._constants.mark(checkpoint.constant_buffers)
        self._record_position(checkpoint.position)
        self._load_copies()  # for a script that has no epochs left, and only exports them
        saved_settings = dict(checkpoint.settings)
        if has_replicas and saved_settings["batch_norm"] == "local":  # such a rank may have saved "auto" so
            saved_settings["batch_norm"] = "auto"
        if saved_settings == self._settings:
            self.exact_nodes = checkpoint.exact_nodes

    def _record_position(self, position: Position) -> None:
        """Notes the newest checkpoint, and tells the other ranks if it has the generator."""
        self.position = position
        cluster = self._cluster
        if cluster is not None and (cluster.node == MAIN_RANK or self._settings["layout"] == "data-parallel"):
            cluster.record_checkpoint(position.step)

    def admit_main(self) -> None:
        """Notes that rank 0 has become a site, and so trains all networks."""
        self._models = self._all_models
        self._settings["main_has_data"] = True

    def load_role(self, role: Role, *, is_exact: bool) -> None:
        """Loads the hyperparameters, and the whole state of ``role`` if all ranks can resume exactly."""
        if self._resumption is None:
            return
        checkpoint = self._resumption.checkpoint
        role.sectors.load_usage(checkpoint.sectors)
        if is_exact:
            role.sectors.load_state_dict(checkpoint.sectors)
            role.load_state_dict(checkpoint.role)
        elif checkpoint.offsets is not None and role.norm.layers:
            role.norm.load_offsets(checkpoint.offsets)
        if checkpoint.settings["batch_norm"] == role.options.batch_norm and not is_exact:
            for key, rule in role.lasting_rules.items():
                rule.load_state_dict(checkpoint.role.get(key))
        self._resumption.load_hyperparameters()
        contents = ", ".join(["networks", "optimizers", *checkpoint.objects])
        line = f"dance.gan: resumed from step {self.position.step} in {self._files.root}: {contents}"
        LOG.warning(line, extra=FOR_SCRIPTS)

    def register(self, objects: Mapping[str, Stateful]) -> None:
        """Adds ``objects`` to future checkpoints, and loads their states if the run has resumed."""
        if self._has_begun_training:
            raise ValueError("attach: call gan.register_for_checkpointing before the first epoch")
        schedules = self.schedules.add(objects, self.position)
        self._record_settings(schedules)
        for name, target in objects.items():
            if name not in schedules:
                pack(target.state_dict(), f"attach: the state of {name}")  # so that it raises now, if at all
                self._objects[name] = target
                if self._resumption is not None:
                    self._resumption.load_object(name, target)
        if self._resumption is not None:
            self._resumption.load_schedules(schedules, self.position, are_registered=True)

    def _record_settings(self, schedules: Mapping[str, Schedule]) -> None:
        for name, schedule in schedules.items():
            settings = list_settings(schedule.scheduler.state_dict())
            self._script.objects[name] = {"type": type(schedule.scheduler).__name__, **settings}
            groups = reset_rates(read_hyperparameters(self._optimizers[schedule.index]))
            self._script.scheduled_groups.setdefault(schedule.index, list_settings(groups))

    def begin_epoch(self, found: Mapping[str, Schedule], position: Position) -> None:
        """Adds the schedulers that were ``found`` for this epoch, and before the first one ends the resume.

        That includes the random state, which the script may have reset since `attach`. ``position`` is where
        the run continues.
        """
        self._record_settings(found)
        if self._has_begun_training:
            return
        self._has_begun_training = True
        self._add_copies()
        if self._resumption is not None:
            set_random_state(self._resumption.checkpoint.random, self._models.device)
            # Not earlier, so that a schedule is built from the same epoch length as in the first run.
            self.batch_counts.corrections.update(self._resumption.checkpoint.batch_counts)
            self._resumption.finish(found, position)
            self._resumption = None
        elif position.step > 0 and self._objects:
            LOG.warning(
                f"dance.gan: the run is at step {position.step}, but this rank has no checkpoint, so "
                f"these start anew: {', '.join(sorted(self._objects))}"
            )

    def _add_copies(self) -> None:
        """Saves the copies of the networks too, unless the script registers its moving averages itself."""
        if any(_has_weights(target.state_dict()) for target in self._objects.values()):
            return
        self._copies.search()
        self._copies.check_distinct()
        self._objects.update(self._copies.name_copies())
        self._load_copies()

    def _load_copies(self) -> None:
        if self._resumption is not None:
            states = self._resumption.checkpoint.objects
            for name, copy in self._copies.name_copies().items():
                if name in states:
                    copy.load_state_dict(cast(Mapping[str, object], states[name]))

    def is_due(self) -> bool:
        """Returns whether it is time for a periodic save within an epoch."""
        return time.monotonic() >= self._last_save_s + INTERVAL_S

    def save(self, role: Role, position: Position, *, is_exact: bool) -> None:
        """Saves the networks and the script's state, and with ``is_exact`` the whole state of ``role``."""
        self._write(position, partial(self._make_checkpoint, role, position, is_exact))

    def update_script_state(self, position: Position) -> None:
        """Saves the networks of the newest checkpoint again, with the current state of the script.

        It does nothing if there is no checkpoint, or if the networks have been trained since.
        """
        # A loop that the script has left was saved before its last batch was counted.
        if self.position.step > 0 and position.step <= self.position.started_steps:
            self._write(position, self._read_back)

    def _read_back(self) -> Checkpoint:
        """Returns the checkpoint that was saved last. Raises DanceError if it is no longer on disk."""
        checkpoint = self._files.read_newest()
        if checkpoint is None or checkpoint.position != self.position:
            raise DanceError("the newest checkpoint has been removed")
        return checkpoint

    @defer_interrupt(signal.SIGTERM)
    def _write(self, position: Position, make_checkpoint: Callable[[], Checkpoint]) -> None:
        """Writes the result of ``make_checkpoint`` with the script's state.

        A failure, such as a full disk, does not end the run, and is logged unless the last save has failed
        too. A SIGTERM that arrives meanwhile takes effect afterwards.
        """
        if self._cluster is not None and self._cluster.has_missed_end:
            return
        restore_rates(self._optimizers)
        try:
            self._files.write(self._add_script_state(make_checkpoint(), position))
        except (DanceError, ValueError) as error:
            if not self._has_failed:
                saved_step = self.position.step
                fallback = f"that of step {saved_step} stays" if saved_step else "there is none yet"
                LOG.warning(f"dance.gan: no checkpoints from step {position.step} on: {error}; {fallback}")
            self._has_failed = True
        else:
            if self._has_failed:
                LOG.warning(f"dance.gan: checkpoints are saved again, from step {position.step}")
            self._has_failed = False
            self._record_position(position)
        self._last_save_s = time.monotonic()

    def _make_checkpoint(self, role: Role, position: Position, is_exact: bool) -> Checkpoint:
        """Returns a checkpoint without the script's state.

        It refuses NaN, so that good ones are not replaced.
        """
        if any(parameter.isnan().any() for parameter in self._models.trained_parameters()):
            raise DanceError("the weights have NaN")
        rules = {key: rule.state_dict() for key, rule in role.lasting_rules.items()}
        return Checkpoint(
            position=position,
            settings=self._settings,
            exact_nodes=list(role.stats()["nodes"]) if is_exact else [],
            role=role.state_dict() if is_exact else self._models.state_dict() | rules,
            sectors=role.sectors.state_dict(),
            method=role.method.to_dict(),
            offsets=role.norm.state_dict() if role.norm.layers else None,
            constant_buffers=self._constants.list_indices(),
        )

    def _add_script_state(self, checkpoint: Checkpoint, position: Position) -> Checkpoint:
        """Returns ``checkpoint`` with the current hyperparameters, random state, schedulers and objects."""
        param_groups = [read_hyperparameters(optimizer) for optimizer in self._optimizers]
        objects = {name: save_state(target) for name, target in self._objects.items()}
        paces = {}
        for name, schedule in self.schedules.by_name.items():
            snapshot, pace = schedule.save(position)
            objects[name] = snapshot.state
            param_groups[schedule.index] = snapshot.param_groups
            paces[name] = asdict(pace)
        return replace(
            checkpoint,
            position=position,
            param_groups=param_groups,
            random=get_random_state(self._models.device),
            objects=objects,
            paces=paces,
            has_all_schedulers=True,
            script=self._script,
            batch_counts=self.batch_counts.corrections,
        )

    def save_on_sigterm(self, save_now: Callable[[], None]) -> None:
        """Arranges for ``save_now`` to run on SIGTERM, unless the script has its own handler.

        Launchers send that signal when another rank has failed.
        """
        # A rank 0 that becomes a site calls this again, and replaces its first handler.
        if self._owns_sigterm():
            self._sigterm_handler = partial(_save_and_end, save_now, os.getpid())
            signal.signal(signal.SIGTERM, self._sigterm_handler)

    def _owns_sigterm(self) -> bool:
        is_main_thread = threading.current_thread() is threading.main_thread()
        return is_main_thread and signal.getsignal(signal.SIGTERM) is self._sigterm_handler

    def close(self) -> None:
        """Removes the handler of `save_on_sigterm`, and explains a resumed run without an epoch."""
        if self._resumption is not None:
            self._copies.search()
            self._load_copies()
            LOG.warning(
                f"dance.gan: this run has trained nothing; the checkpoints in {self._files.root} have "
                f"{self.position.epoch} epochs already. Ask for more, or pass another folder to start anew",
                extra=FOR_SCRIPTS,
            )
        if self._owns_sigterm():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _save_and_end(save_now: Callable[[], None], pid: int, *_: object) -> None:
    """Ends the process by the default action of SIGTERM."""
    if os.getpid() == pid:  # a forked worker inherits the handler
        save_now()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)


def _has_weights(state: object) -> bool:
    return any(isinstance(leaf, Tensor) and leaf.dim() > 1 for leaf in find_leaves(state))
