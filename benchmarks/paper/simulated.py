"""Rivals that train in one process, on a simulated clock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.tasks import Task
from benchmarks.paper.clock import Cost
from benchmarks.paper.runs import Course, Run

_TRIAL_STEPS = 30


@dataclass(frozen=True)
class Simulated:
    train: Callable[[Task, int], Outcome]
    round_trips: float = 0.0
    """Per step. Without any, all bytes travel at the end, and the run has the steps of its task."""
    is_central: bool = False

    def __call__(self, run: Run) -> Course:
        task = replace(run.task, sites=1) if self.is_central else run.task
        if run.seconds is not None and self.round_trips:
            trial = self.train(replace(task, steps=_TRIAL_STEPS), run.seed)
            step, _ = self._compute_costs(trial, _TRIAL_STEPS)
            task = replace(task, steps=run.link.count_steps(step, run.seconds))
        outcome = self.train(task, run.seed)
        step, end = self._compute_costs(outcome, task.steps)
        steps = [task.steps * percent // 100 for percent in task.snapshot_percents]
        nbytes = [count * step.nbytes + end.nbytes for count in steps]
        return Course(outcome.snapshots, steps, run.link.time_run(step, end, steps), nbytes)

    def _compute_costs(self, outcome: Outcome, steps: int) -> tuple[Cost, Cost]:
        """Returns the costs of a step and of the run's end."""
        cpu_s = outcome.timings["step_cpu_s"]
        if not self.round_trips:
            return Cost(cpu_s=cpu_s), Cost(nbytes=outcome.nbytes)
        return Cost(cpu_s=cpu_s, round_trips=self.round_trips, nbytes=outcome.nbytes / steps), Cost()
