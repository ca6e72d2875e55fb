"""`Schedule` follows one learning rate scheduler, and moves it to the point at which a run continues."""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from dance.base.packing import pack
from dance.gan.attached.base.modes import Hyperparameters, read_hyperparameters, set_hyperparameters
from dance.gan.attached.base.role import Position

_BATCHES_TO_KNOW = 2  # after so many it is clear whether the script steps a scheduler in every batch
_ENDS = ("T_max", "total_iters", "milestones")
_PLATEAU_PROGRESS = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch")


@dataclass
class Pace:
    """How a script steps a scheduler. The names of the fields are stored keys.

    Attributes:
        epoch: With ``step``, the latest point of the run at which the scheduler was seen.
        step: See ``epoch``.
        count: The steps that the scheduler had taken at that point.
        batches: The batches that were watched.
        batch_steps: The scheduler's steps within them.
        epoch_steps: Its steps between two epochs, for the last two such times.
        missed_steps: The steps of the run that it lacks if it turns out to step in every batch.
        landmarks: The result of `list_landmarks` in the first run.
        is_renewed: Whether the script makes it anew for every epoch.
    """

    epoch: int = 0
    step: int = 0
    count: int = 0
    batches: int = 0
    batch_steps: int = 0
    epoch_steps: list[int] = field(default_factory=list)
    missed_steps: int = 0
    landmarks: dict[str, int] = field(default_factory=dict)
    is_renewed: bool = False

    def predict_count(self, epoch: int, step: int) -> int:
        """Returns the count before a batch. Until the script has shown otherwise, it steps once an epoch."""
        per_batch = self.batch_steps / max(self.batches, 1)
        per_epoch = min(self.epoch_steps, default=int(self.batch_steps == 0))
        return self.count + round(per_batch * (step - self.step)) + per_epoch * (epoch - self.epoch)


class Snapshot(NamedTuple):
    """The state of a scheduler, and the values that it has given to its optimizer."""

    state: dict[str, Any]
    param_groups: Hyperparameters
    num_steps: int


class Schedule:
    """A scheduler of the optimizer at ``index``, with its `Pace`.

    Its ``state_dict`` is that of the scheduler, so that a site can copy it from a peer.
    """

    def __init__(self, scheduler: LRScheduler, index: int, position: Position) -> None:
        self.scheduler = scheduler
        self.index = index
        self.first_epoch = position.epoch
        self.before_batch: Snapshot | None = None
        self.is_copied = False  # from a peer, since the last batch
        self._offset = 0  # the steps that the script has subtracted from its schedule itself
        # Of the variables, only those that could be the first epoch of a new run.
        landmarks = {name: x for name, x in list_landmarks(scheduler).items() if name in _ENDS or x in (0, 1)}
        self.pace = Pace(position.epoch, position.step, self.count, landmarks=landmarks)

    @property
    def count(self) -> int:
        return self._offset + count_steps(self.scheduler)

    def state_dict(self) -> dict[str, Any]:
        return read_state(self.scheduler)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._offset == 0:
            self.scheduler.load_state_dict(self.scheduler.state_dict() | deepcopy(dict(state)))
        self.is_copied = True

    def take_snapshot(self) -> Snapshot:
        param_groups = read_hyperparameters(self.scheduler.optimizer)
        return Snapshot(deepcopy(self.state_dict()), deepcopy(param_groups), self.count)

    def restore(self, snapshot: Snapshot) -> None:
        state, param_groups, _ = deepcopy(snapshot)
        self.scheduler.load_state_dict(self.scheduler.state_dict() | state)
        set_hyperparameters(self.scheduler.optimizer, param_groups)

    def mark(self, epoch: int, step: int) -> None:
        """Notes that the present count is the right one for this point of the run."""
        self.pace.epoch = epoch
        self.pace.step = step
        self.pace.count = self.count

    def begin_epoch(self, epoch: int) -> None:
        """Counts the steps since the last epoch."""
        pace = self.pace
        if epoch == pace.epoch + 1 and self.count >= pace.count:
            pace.epoch_steps = [*pace.epoch_steps[-1:], self.count - pace.count]
        self.mark(epoch, pace.step)

    def end_batch(self, step: int) -> None:
        """Counts the steps within the batch of ``step``."""
        pace = self.pace
        if step + 1 != pace.step:  # else it was an extra step
            pace.batches += 1
            pace.batch_steps += max(self.count - pace.count, 0)
        if pace.batches >= _BATCHES_TO_KNOW:
            if pace.batch_steps >= pace.batches:
                self._advance(self.count + pace.missed_steps)
            pace.missed_steps = 0
        self.mark(pace.epoch, step + 1)

    def skip_to(self, epoch: int, step: int) -> None:
        """Takes the steps that the script would have taken since the last `mark`."""
        pace = self.pace
        count = pace.predict_count(epoch, step)
        if pace.batches == 0:
            pace.missed_steps += max(step - pace.step - (count - pace.count), 0)
        self._advance(count)
        self.mark(epoch, step)

    def _advance(self, count: int) -> None:
        if not isinstance(self.scheduler, ReduceLROnPlateau):  # its steps need the script's metric
            take_steps(self.scheduler, count - self.count)

    def save(self, position: Position) -> tuple[Snapshot, Pace]:
        """Returns what a resume from ``position`` needs. An interrupted batch is repeated, with its steps."""
        if position.is_interrupted and self.before_batch is not None:
            count = self.before_batch.num_steps
            return self.before_batch, replace(
                self.pace, epoch=position.epoch, step=position.step, count=count
            )
        pace = self.pace
        if self.count != pace.count:  # the script has stepped it since its loop
            pace = replace(pace, epoch=position.epoch, step=position.step, count=self.count)
        return self.take_snapshot(), pace

    def adopt_shift(self, pace: Pace, position: Position) -> bool:
        """Returns whether the script has built only the rest of its schedule, and then counts from there."""
        shift = pace.predict_count(position.epoch, position.step) - self.count
        # An end has then come so many steps nearer, or a first epoch has grown by so many.
        shifted = {name: x + (-shift if name in _ENDS else shift) for name, x in pace.landmarks.items()}
        if shift <= 0 or shifted.items().isdisjoint(list_landmarks(self.scheduler).items()):
            return False
        self._offset += shift
        return True

    def continue_pace(self, pace: Pace | None, position: Position) -> None:
        """Takes the ``pace`` of a checkpoint or a peer. Without one, the count is right for ``position``."""
        self.is_copied = False
        if pace is None:
            self.mark(position.epoch, position.step)
            return
        if self._offset == 0:  # else later runs compare with the first one
            pace.landmarks = self.pace.landmarks
        self.pace = pace

    def infer(self, saved_groups: Hyperparameters, position: Position) -> None:
        """Moves to the ``position`` of a checkpoint that has only the rates of this scheduler.

        If they fit both a step per epoch and a step per batch, the next batches decide.
        """
        count = self.count
        num_calls = getattr(self.scheduler, "_step_count", 0)
        if count > 0 and num_calls == 1:  # it was given a `last_epoch`, so its rate lacks the earlier steps
            restart_schedulers(self.scheduler.optimizer, [self.scheduler])
        elif count == 1 and position.epoch > 1:  # the script steps it before each epoch
            count += position.epoch
        if count == 0:
            count = self._search_count(saved_groups, position)
        self._advance(count)
        self.mark(position.epoch, position.step)
        if self.count <= position.epoch:
            self.pace.missed_steps = position.step - self.count

    def _search_count(self, saved_groups: Hyperparameters, position: Position) -> int:
        """Returns the count that gives the saved rates. The scheduler must be at count 0, and stays there."""
        start = self.take_snapshot()
        counts = []
        with suppress(ValueError):  # OneCycleLR has ended
            for count in range(position.started_steps + 1):
                self._advance(count)
                pairs = zip(saved_groups, read_hyperparameters(self.scheduler.optimizer), strict=True)
                if all(math.isclose(*map(_compute_factor, pair), rel_tol=1e-6) for pair in pairs):
                    counts.append(count)
        self.restore(start)
        if position.epoch in counts or position.epoch - 1 in counts:
            return position.epoch
        if counts == [0] and isinstance(self.scheduler, LambdaLR):  # its function adds the earlier steps
            self._offset = position.step
            return position.step
        return min(max(counts, default=position.epoch), position.step)


def _compute_factor(group: Mapping[str, Any]) -> float:
    """Returns how far a rate has fallen from its initial one."""
    return float(group["lr"]) / (float(group.get("initial_lr", 0.0)) or 1.0)


def read_state(scheduler: LRScheduler) -> dict[str, Any]:
    """Returns its state without the entries that the script builds again, such as a function."""
    return {name: value for name, value in scheduler.state_dict().items() if can_store(value)}


def can_store(value: object) -> bool:
    if isinstance(value, (int, float, str)):
        return True
    if isinstance(value, list):
        return all(map(can_store, value))
    try:
        pack(value)
    except ValueError:
        return False
    return True


def list_landmarks(scheduler: LRScheduler) -> dict[str, int]:
    """Returns the integers through which a script can build only the rest of a schedule.

    Those are its ends and milestones, and the variables that the function of a `LambdaLR` reads.
    """
    landmarks = {}
    for name in _ENDS:
        value = getattr(scheduler, name, None)
        if isinstance(value, Collection):
            value = max(value, default=None)
        if isinstance(value, int):
            landmarks[name] = value
    for function in getattr(scheduler, "lr_lambdas", ())[:1]:
        variables = _list_variables(function)
        landmarks |= {f"variable {name}": value for name, value in variables.items() if type(value) is int}
    return landmarks


def _list_variables(function: Callable[..., float]) -> dict[str, Any]:
    """Returns the values that ``function`` can read, and their attributes."""
    variables = {"self": getattr(function, "__self__", function), **getattr(function, "keywords", {})}
    if inspect.isfunction(function):
        with suppress(ValueError):  # a variable has no value yet
            closure = inspect.getclosurevars(function)
            variables |= {**closure.globals, **closure.nonlocals}
        variables |= {str(index): value for index, value in enumerate(function.__defaults__ or ())}
    for name, value in list(variables.items()):
        attributes = getattr(value, "__dict__", {})
        variables |= {f"{name}.{key}": attribute for key, attribute in attributes.items()}
    return variables


def has_new_function(scheduler: LRScheduler, saved_state: Mapping[str, Any]) -> bool:
    """Returns whether the function of a `LambdaLR`, which is not saved, differs from the saved rates."""
    if not isinstance(scheduler, LambdaLR) or "lr_lambdas" not in saved_state:
        return False
    if any(saved_state["lr_lambdas"]):  # objects with a state, which a call might advance
        return False
    groups = zip(scheduler.lr_lambdas, saved_state["base_lrs"], saved_state["_last_lr"], strict=True)
    for function, base_rate, saved_rate in groups:
        if _follows_script(function):
            continue
        if not math.isclose(base_rate * function(saved_state["last_epoch"]), saved_rate, rel_tol=1e-6):
            return True
    return False


def _follows_script(function: Callable[..., float]) -> bool:
    """Returns whether ``function`` reads variables, such as ``gan.step``, instead of its argument.

    Those have moved on since the saved rate was computed, so another result does not show a change.
    """
    code = getattr(function, "__code__", None)
    if code is not None and not code.co_names and not code.co_freevars:
        return False
    try:
        function(None)
    except Exception:  # the script's code may refuse None in any way
        return False
    return True


def restart_schedulers(optimizer: Optimizer, schedulers: Collection[LRScheduler]) -> None:
    """Takes the ``schedulers`` of ``optimizer`` back to count 0, unless one has no rates of its own."""
    if not all(hasattr(scheduler, "base_lrs") for scheduler in schedulers):
        return
    for group in optimizer.param_groups:
        group["lr"] = deepcopy(group["initial_lr"])
    for scheduler in schedulers:
        LRScheduler.__init__(scheduler, scheduler.optimizer)


def replay_scheduler(scheduler: LRScheduler, saved_state: Mapping[str, Any]) -> None:
    """Takes a new ``scheduler`` as far as the one of ``saved_state`` had come, which had other settings."""
    if not isinstance(scheduler, ReduceLROnPlateau):
        take_steps(scheduler, _count_saved_steps(saved_state) - count_steps(scheduler))
    elif saved_state.get("mode") == scheduler.mode:
        vars(scheduler).update({name: saved_state[name] for name in _PLATEAU_PROGRESS})


def count_steps(scheduler: LRScheduler) -> int:
    return int(getattr(scheduler, "last_epoch", None) or _count_saved_steps(scheduler.state_dict()))


def _count_saved_steps(state: Mapping[str, Any]) -> int:
    if "last_epoch" not in state and "_schedulers" in state:  # of a ChainedScheduler
        return _count_saved_steps(state["_schedulers"][0])
    return int(state.get("last_epoch", 0))


def take_steps(scheduler: LRScheduler, num_steps: int) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the optimizer has not stepped yet
        for _ in range(num_steps):
            scheduler.step()
