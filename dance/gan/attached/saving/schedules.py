"""`Schedules` finds and names the learning rate schedulers of the optimizers that `attach` has got."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from weakref import WeakSet

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from dance.base.instances import find_instances
from dance.gan.attached.base.role import Position
from dance.gan.attached.saving.schedule import Schedule, read_state
from dance.gan.attached.saving.script_settings import list_settings
from dance.state.wrappers import unwrap_optimizer


class Schedules:
    """The schedules of ``optimizers``, which are in checkpoints if ``is_saved``.

    An optimizer does not know its schedulers, so the garbage collector is asked for them.
    """

    def __init__(self, optimizers: Sequence[Optimizer], *, is_saved: bool) -> None:
        self.is_saved = is_saved
        self.by_name: dict[str, Schedule] = {}
        self._optimizers = optimizers
        self._seen = WeakSet[LRScheduler]()
        self._found_names: dict[int, list[str]] = {}  # by the index of the optimizer
        self._has_searched = False

    def add(self, objects: Mapping[str, object], position: Position) -> dict[str, Schedule]:
        """Follows those of ``objects`` that schedule one of the optimizers, and returns their schedules."""
        schedules = {}
        for name, target in objects.items():
            scheduler = getattr(target, "scheduler", target)  # Accelerate wraps it
            if not isinstance(scheduler, LRScheduler):
                continue
            optimizer = unwrap_optimizer(scheduler.optimizer)
            if optimizer in self._optimizers:
                schedules[name] = Schedule(scheduler, self._optimizers.index(optimizer), position)
                self._seen.add(scheduler)
        self.by_name.update(schedules)
        return schedules

    def search(self, position: Position) -> dict[str, Schedule]:
        """Adds the schedulers that the script has made since the last epoch, in place of the earlier ones."""
        is_first = not self._has_searched
        self._has_searched = True
        is_scheduled = ["initial_lr" in optimizer.param_groups[0] for optimizer in self._optimizers]
        if not is_first and not (self.is_saved and any(is_scheduled)):
            return {}
        found = _search_schedulers(self._optimizers, with_frozen=False)
        if is_first and any(is_scheduled[index] and not each for index, each in enumerate(found)):
            found = _search_schedulers(self._optimizers, with_frozen=True)
        schedules: dict[str, Schedule] = {}
        for index, schedulers in enumerate(found):
            if new := [scheduler for scheduler in schedulers if scheduler not in self._seen]:
                schedules |= self._replace(index, new, position)
        return schedules

    def _replace(self, index: int, schedulers: list[LRScheduler], position: Position) -> dict[str, Schedule]:
        if self.is_saved and len(set(map(_describe_scheduler, schedulers))) < len(schedulers):
            raise ValueError(
                f"attach: an optimizer has equal {type(schedulers[0]).__name__} schedulers, which a resume "
                "could not tell apart; name them, as in gan.register_for_checkpointing(first=..., second=...)"
            )
        earlier = [self.by_name.pop(name) for name in self._found_names.get(index, ())]
        ordered = enumerate(sorted(schedulers, key=_describe_scheduler))
        named = {f"scheduler {number} of optimizer {index}": scheduler for number, scheduler in ordered}
        schedules = self.add(named, position)
        for schedule in schedules.values():
            schedule.pace.is_renewed = any(each.first_epoch == position.epoch - 1 for each in earlier)
        self._found_names[index] = list(schedules)
        return schedules


def _search_schedulers(optimizers: Sequence[Optimizer], *, with_frozen: bool) -> list[list[LRScheduler]]:
    """Returns the schedulers of each optimizer, except the parts of a SequentialLR or ChainedScheduler."""
    found = [
        each for each in find_instances(LRScheduler, with_frozen=with_frozen) if hasattr(each, "optimizer")
    ]
    parts = {part for scheduler in found for part in getattr(scheduler, "_schedulers", ())}
    roots = [scheduler for scheduler in found if scheduler not in parts]
    return [[root for root in roots if unwrap_optimizer(root.optimizer) is each] for each in optimizers]


def _describe_scheduler(scheduler: LRScheduler) -> str:
    """Returns a text by which the schedulers of one optimizer have the same order in every run."""
    functions = getattr(scheduler, "lr_lambdas", ())
    lines = [f"{each.__code__.co_firstlineno:08}" for each in functions if inspect.isfunction(each)]
    return f"{type(scheduler).__name__} {lines} {list_settings(read_state(scheduler))}"
