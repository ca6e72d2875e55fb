"""``attach(checkpoints=FOLDER)``: what a rank saves, and how it resumes.

Between two epochs it saves the whole state of its role, which resumes bit for bit if all ranks have that
checkpoint. At other times it saves only its networks and optimizers, so it needs no message from a peer.
"""

from __future__ import annotations

import os
import signal
import threading
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, runtime_checkable

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from dance.base.packing import pack
from dance.errors import DanceError
from dance.gan.attached.checkpoint_files import Checkpoint, CheckpointFiles
from dance.gan.attached.modes import read_hyperparameters
from dance.gan.attached.role import LOG, Position, Role, Side, random_state, set_random_state

INTERVAL_S = 300.0  # between two saves within an epoch


@runtime_checkable
class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class Checkpoints:
    """Loads the newest checkpoint into ``side``, the networks that this rank trains, when it is created."""

    def __init__(
        self,
        files: CheckpointFiles,
        side: Side,
        optimizers: Sequence[Optimizer],
        settings: Mapping[str, object],
    ) -> None:
        self._files = files
        self._side = side
        self._optimizers = optimizers
        self._settings = dict(settings)
        self._objects: dict[str, Stateful] = {}
        self._schedule_units: dict[str, str] = {}
        self._resumed = files.read_newest()  # until training begins
        self._has_begun = False
        self._pid = os.getpid()
        self._is_saving = False
        self._is_terminated = False
        self._saved_s = time.monotonic()
        self._save_now: Callable[[], None] = lambda: None
        self.position = Position()
        """That of the newest checkpoint."""
        self.exact_nodes: list[int] = []
        if self._resumed is not None:
            self._load_networks(self._resumed)

    def _load_networks(self, checkpoint: Checkpoint) -> None:
        for name, value in self._settings.items():
            is_fixed = name in ("layout", "main_has_data") or "tensor" in name
            if is_fixed and checkpoint.settings.get(name) != value:
                raise ValueError(
                    f"attach: the checkpoints in {self._files.root} have {name} "
                    f"{checkpoint.settings.get(name)}, but this run has {value}; pass another folder"
                )
        self._side.load_state_dict(checkpoint.role)
        self.position = checkpoint.position
        self._schedule_units = checkpoint.schedule_units
        if checkpoint.settings == self._settings:
            self.exact_nodes = checkpoint.exact_nodes

    def load_role(self, role: Role, *, is_exact: bool) -> None:
        if self._resumed is None:
            return
        role.sectors.is_used = self._resumed.sectors["is_used"]
        if is_exact:
            role.sectors.load_state_dict(self._resumed.sectors)
            role.load_state_dict(self._resumed.role)
        for optimizer, groups in zip(self._optimizers, self._resumed.param_groups, strict=True):
            _set_hyperparameters(optimizer, groups)
        contents = ", ".join(["networks", "optimizers", *self._resumed.objects])
        LOG.warning(f"dance.gan: resumed from step {self.position.step} in {self._files.root}: {contents}")

    def register(self, objects: Mapping[str, Stateful]) -> None:
        if self._has_begun:
            raise ValueError("attach: call gan.register_for_checkpointing before the first epoch")
        for name, target in objects.items():
            pack(target.state_dict(), f"attach: the state of {name}")  # raises now, not after an epoch
        self._objects.update(objects)
        if self._resumed is None:
            return
        for name, target in objects.items():
            if name in self._resumed.objects:
                target.load_state_dict(self._resumed.objects[name])
            else:
                warnings.warn(f"attach: the checkpoint has no {name!r}, which starts anew", stacklevel=3)

    def begin(self, position: Position) -> None:
        """Restores what the script may have reset since `attach`; only its first call has an effect."""
        if self._has_begun:
            return
        self._has_begun = True
        schedulers = self._find_schedulers()
        scheduled = [scheduler.optimizer for scheduler in schedulers.values()]
        if not scheduled and any("initial_lr" in optimizer.param_groups[0] for optimizer in self._optimizers):
            warnings.warn(
                "attach: the checkpoints lack the learning rate schedulers, which would start anew after a "
                "resume; call gan.register_for_checkpointing(g_scheduler=..., d_scheduler=...)",
                stacklevel=4,
            )
        checkpoint = self._resumed
        self._resumed = None
        if checkpoint is None:
            if position.step and self._objects:
                LOG.warning(
                    f"dance.gan: the run is at step {position.step}, but this rank has no checkpoint, so "
                    f"these start anew: {', '.join(self._objects)}"
                )
            return
        set_random_state(checkpoint.random, self._side.trained()[0].device)
        for optimizer, groups in zip(self._optimizers, checkpoint.param_groups, strict=True):
            if optimizer in scheduled:  # a new scheduler sets the initial rate
                _set_hyperparameters(optimizer, groups)
        for name, scheduler in schedulers.items():
            unit = self._schedule_units.get(name)
            if unit is not None:
                _move_to(scheduler, position.step if unit == "step" else position.epoch)

    def _find_schedulers(self) -> dict[str, LRScheduler]:
        schedulers = {}
        for name, target in self._objects.items():
            scheduler = getattr(target, "scheduler", target)  # Accelerate wraps it
            if isinstance(scheduler, LRScheduler):
                schedulers[name] = scheduler
        return schedulers

    def is_due(self) -> bool:
        return time.monotonic() >= self._saved_s + INTERVAL_S

    def save(self, role: Role, position: Position, *, is_exact: bool) -> None:
        self._write(position, partial(self._collect, role, position, is_exact))

    def update(self, position: Position) -> None:
        """Saves the networks of the newest checkpoint again, with today's state of the script."""
        # A loop that the script has left was saved before its last batch was counted.
        if self.position.step > 0 and position.step <= self.position.step + self.position.is_interrupted:
            self._write(position, self._read_back)

    def _read_back(self) -> Checkpoint:
        checkpoint = self._files.read_newest()
        if checkpoint is None or checkpoint.position != self.position:
            raise DanceError("the newest checkpoint has been removed")
        return checkpoint

    def _write(self, position: Position, collect: Callable[[], Checkpoint]) -> None:
        """A full disk does not end the run."""
        self._is_saving = True
        try:
            self._files.write(self._add_script_state(collect(), position))
            self.position = position
        except (DanceError, ValueError) as error:
            kept = f"that of step {self.position.step} stays" if self.position.step else "there is none yet"
            LOG.warning(f"dance.gan: no checkpoint of step {position.step}: {error}; {kept}")
        finally:
            self._is_saving = False
            self._saved_s = time.monotonic()
            self._exit_if_terminated()

    def _collect(self, role: Role, position: Position, is_exact: bool) -> Checkpoint:
        if any(parameter.isnan().any() for parameter in self._side.trained()):
            raise DanceError("the weights have NaN")
        return Checkpoint(
            position=position,
            settings=self._settings,
            exact_nodes=list(role.stats()["nodes"]) if is_exact else [],
            role=role.state_dict() if is_exact else self._side.state_dict(),
            sectors=role.sectors.state_dict(),
        )

    def _add_script_state(self, checkpoint: Checkpoint, position: Position) -> Checkpoint:
        for name, scheduler in self._find_schedulers().items():
            self._note_unit(name, scheduler, position)
        return replace(
            checkpoint,
            position=position,
            param_groups=[read_hyperparameters(optimizer) for optimizer in self._optimizers],
            random=random_state(self._side.trained()[0].device),
            objects={name: target.state_dict() for name, target in self._objects.items()},
            schedule_units=self._schedule_units,
        )

    def _note_unit(self, name: str, scheduler: LRScheduler, position: Position) -> None:
        count = getattr(scheduler, "last_epoch", 0)
        is_between_epochs = position.batch == 0
        if count in (position.step, position.step + position.is_interrupted):
            self._schedule_units[name] = "step"
        elif count == position.epoch or (is_between_epochs and count == position.epoch - 1):
            self._schedule_units[name] = "epoch"
        elif is_between_epochs:
            self._schedule_units.pop(name, None)

    def save_on_sigterm(self, save_now: Callable[[], None]) -> None:
        """Launchers send SIGTERM when another rank has failed. A handler of the script's own stays."""
        self._save_now = save_now
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle_sigterm)

    def close(self) -> None:
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._handle_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _handle_sigterm(self, *_: object) -> None:
        self._is_terminated = True
        if self._is_saving:
            return
        if os.getpid() == self._pid:  # a forked worker inherits the handler
            self._save_now()
        self._exit_if_terminated()

    def _exit_if_terminated(self) -> None:
        if self._is_terminated:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _set_hyperparameters(optimizer: Optimizer, saved_groups: list[dict[str, object]]) -> None:
    for group, saved_group in zip(optimizer.param_groups, saved_groups, strict=True):
        group.update(saved_group)


def _move_to(scheduler: LRScheduler, count: int) -> None:
    """Steps the scheduler of a rank whose checkpoint is older than the run, until it has ``count`` steps."""
    if isinstance(scheduler, ReduceLROnPlateau) or not hasattr(scheduler, "last_epoch"):
        return
    if scheduler.last_epoch == count + 1:  # it has stepped in the interrupted batch, which is repeated
        scheduler.last_epoch = count
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the optimizer has not stepped yet
        for _ in range(scheduler.last_epoch, count):
            scheduler.step()
