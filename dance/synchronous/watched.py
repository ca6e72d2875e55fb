"""`WatchedLockstep`: averages a group's gradients when the script first reads them, or else in the step."""

from __future__ import annotations

import logging
import warnings
from collections import Counter
from functools import partial

from dance.synchronous.gradient_watch import GradientWatch
from dance.synchronous.lockstep import Lockstep
from dance.synchronous.training_state import TrainingState, list_params

_LOG = logging.getLogger("dance.synchronous")
_WATCHED_ROUNDS = 64
_MIN_STEPS_PER_ROUND = 0.6


class WatchedLockstep(Lockstep):
    """A lockstep whose owner only marks the steps."""

    def __init__(self, state: TrainingState) -> None:
        super().__init__(state)
        self._watches = {
            name: GradientWatch(averager.params.values(), partial(self._average_group, name))
            for name, averager in state.averagers.items()
        }
        self._num_rounds: Counter[str] = Counter()  # by group
        self._num_steps: Counter[str] = Counter()  # that have used a new round
        self._rounds_at_step: dict[tuple[int, str], int] = {}  # by optimizer and group
        self._reported_habits: set[str] = set()
        self._params = [set(list_params(optimizer)) for optimizer in state.optimizers]
        self._groups = [  # by optimizer
            [name for name, averager in state.averagers.items() if params & {*averager.params.values()}]
            for params in self._params
        ]

    def begin_step(self) -> None:
        super().begin_step()
        for name, watch in self._watches.items():
            watch.expected_params = self.state.averagers[name].active_params.values()
            watch.arm()

    def end_step(self) -> None:
        super().end_step()
        for watch in self._watches.values():
            watch.disarm()

    def _average_group(self, name: str) -> None:
        watch = self._watches[name]
        if watch.has_missed_change():
            self._report("TorchScript or an extension has changed gradients before they were averaged")
        if self.average(name, watch.settle()) is None:
            return
        averaged_params = self.state.averagers[name].averaged_params.values()
        watch.keep_placeholders(averaged_params)
        self._num_rounds[name] += 1
        sharers = [params for params, names in zip(self._params, self._groups, strict=True) if name in names]
        idle_params = set(self.state.averagers[name].active_params.values()).difference(averaged_params)
        if any(params & idle_params and params.isdisjoint(averaged_params) for params in sharers):
            self._report("optimizers step in turn, but every round sends the gradients of all of them")
        self._warn_about_unused_rounds(name)

    def _report(self, habit: str) -> None:
        if habit not in self._reported_habits:
            self._reported_habits.add(habit)
            _LOG.warning("dance: %s%s", habit, self.state.advice)

    def _warn_about_unused_rounds(self, name: str) -> None:
        is_wasteful = self._num_steps[name] < _MIN_STEPS_PER_ROUND * _WATCHED_ROUNDS
        if self._num_rounds[name] == _WATCHED_ROUNDS and is_wasteful:
            warnings.warn(
                f"attach: the gradients of {name} were read, and so averaged, {_WATCHED_ROUNDS} times for "
                f"{self._num_steps[name]} steps. That costs round trips, and with compression a part of "
                "discarded gradients arrives later. Clip and log only those of the optimizer that steps next",
                stacklevel=2,
            )

    def _prepare_step(self, index: int) -> None:
        """Averages the optimizer's gradients, unless reading them has. A rank without any takes part too."""
        for name in self._groups[index]:
            watch = self._watches[name]
            has_no_round = self._rounds_at_step.get((index, name), 0) == self._num_rounds[name]
            if has_no_round and not watch.has_new_gradients and not self.team.is_away:
                self._report(
                    f"no backward pass has reached {name} here, so assigned or missing gradients are "
                    "averaged only in optimizer.step(), after any clipping"
                )
            if has_no_round or watch.has_new_gradients:
                self._average_group(name)
            watch.drop_placeholders(self._params[index])
            self._rounds_at_step[index, name] = self._num_rounds[name]
            self._num_steps[name] += 1
        super()._prepare_step(index)

    def close(self) -> None:
        super().close()
        for watch in self._watches.values():
            watch.close()
