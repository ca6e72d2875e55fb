"""`WatchedLockstep`: averages a group's gradients when the script first reads them, or else in the step.

A script that calls `WatchedLockstep.average_now` chooses these moments itself, and is no longer watched.
"""

from __future__ import annotations

import logging
from collections import Counter
from functools import partial

from dance.synchronous.gradient_watch import GradientWatch
from dance.synchronous.lockstep import Lockstep
from dance.synchronous.training_state import TrainingState, list_params

_LOG = logging.getLogger("dance.synchronous")


class WatchedLockstep(Lockstep):
    """A lockstep whose owner only marks the steps.

    Attributes:
        num_rounds: The rounds of gradients that this node has taken part in, by group.
    """

    def __init__(self, state: TrainingState) -> None:
        super().__init__(state)
        self._watches = {
            name: GradientWatch(mean.params.values(), partial(self._average_group, name))
            for name, mean in state.means.items()
        }
        self.num_rounds: Counter[str] = Counter()
        self._rounds_at_step: dict[tuple[int, str], int] = {}  # by optimizer and group
        self._reported_habits: set[str] = set()
        self._is_watching = True
        self._averaged_optimizers: set[int] = set()  # by `average_now`, until they step
        self._stepped_groups: set[str] = set()  # in this step
        self._waiting_groups: set[str] = set()  # that have stepped on gradients which were left over
        self._params = [set(list_params(optimizer)) for optimizer in state.optimizers]
        self._groups = [  # by optimizer
            [name for name, mean in state.means.items() if params & {*mean.params.values()}]
            for params in self._params
        ]

    def set_weight(self, weight: float) -> None:
        """Sets this node's share in later rounds. The script's reads begin those, and cannot pass it."""
        self._weight = weight

    def begin_step(self) -> None:
        super().begin_step()
        for name, watch in self._watches.items():
            watch.arm(self.state.means[name].active_params.values())

    def end_step(self) -> None:
        super().end_step()
        self._averaged_optimizers.clear()
        self._stepped_groups.clear()
        for watch in self._watches.values():
            watch.disarm()

    def average_now(self, index: int) -> None:
        """Ends the watch on all gradients. Within a step, it averages those of the optimizer ``index``."""
        if self._is_watching:
            self._is_watching = False
            for watch in self._watches.values():
                watch.close()
                watch.drop_placeholders(set(self.state.params.values()))
        if self.in_step:
            for name in self._groups[index]:
                self._average_group(name)
            self._averaged_optimizers.add(index)

    def _average_group(self, name: str) -> None:
        watch = self._watches[name]
        if watch.has_missed_change():
            self._report("TorchScript or an extension has changed gradients before they were averaged")
        round_ = self.average(name, watch.settle(), self._weight)
        if round_ is None:
            return
        watch.keep_placeholders(self.state.means[name].averaged_params.values())
        self.num_rounds[name] += 1

    def _report(self, habit: str) -> None:
        if habit not in self._reported_habits:
            self._reported_habits.add(habit)
            _LOG.warning("dance: %s%s", habit, self.state.advice)

    def _prepare_step(self, index: int) -> None:
        """Averages the optimizer's gradients, unless the script has. A rank without any takes part too."""
        for name in self._groups[index]:
            if self._is_watching:
                self._average_unread(index, name)
            elif index not in self._averaged_optimizers:
                self._average_late(name, f"the script has not averaged {name} itself, so its gradients")
            is_spoiled = not self.state.means[name].was_finite
            if is_spoiled and not getattr(self.state.optimizers[index], "found_inf", False):
                self._report(
                    f"a gradient of {name} was not finite, so compression has made all of them NaN, and "
                    'their step is lost. codec="none" keeps the finite entries'
                )
        self._averaged_optimizers.discard(index)
        self._stepped_groups.update(self._groups[index])
        self._release_leftovers()
        super()._prepare_step(index)

    def _average_unread(self, index: int, name: str) -> None:
        watch = self._watches[name]
        has_no_round = self._rounds_at_step.get((index, name), 0) == self.num_rounds[name]
        if watch.has_changed_leftovers():
            self._average_late(name, f"gradients of {name} that are assigned or changed after another step")
        elif watch.has_new_gradients:
            self._average_group(name)
        elif has_no_round:
            subject = f"no backward pass has reached {name} here, so assigned or missing gradients"
            self._average_late(name, subject)
        if watch.is_left_over:
            self._waiting_groups.add(name)
        watch.skip_unused(self._params[index])
        self._rounds_at_step[index, name] = self.num_rounds[name]

    def _average_late(self, name: str, subject: str) -> None:
        """Averages gradients that the script may have used already, and says so if any rank has some."""
        self._average_group(name)
        if self.state.means[name].used_names and not self.team.is_away:
            self._report(f"{subject} are averaged only in optimizer.step(), after any clipping")

    def _release_leftovers(self) -> None:
        """Lets a rank read alone what no optimizer is waiting for, as a generator's pass leaves it behind."""
        unread = {name: watch for name, watch in self._watches.items() if watch.has_new_gradients}
        is_spent = unread.keys() <= self._stepped_groups - self._waiting_groups
        for watch in unread.values():
            watch.note_other_step()
            if is_spent:
                watch.release()

    def close(self) -> None:
        super().close()
        for watch in self._watches.values():
            watch.close()
