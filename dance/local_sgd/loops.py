"""Selects the loop that the arguments of `LocalSGD` ask for."""

from __future__ import annotations

from dance.local_sgd.auto import TunedRounds
from dance.local_sgd.extra_steps import ExtraStepRounds
from dance.local_sgd.rounds import Rounds
from dance.local_sgd.schedule import Schedule
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.tuner import Tuner


def make_rounds(schedule: Schedule, shared: SharedModel, tuner: Tuner | None) -> Rounds:
    """Returns the loop for ``every="auto"`` (with a ``tuner``), for ``extra_steps``, or the plain one."""
    if tuner is not None:
        return TunedRounds(schedule, shared, tuner)
    if schedule.extra_steps:
        return ExtraStepRounds(schedule, shared)
    return Rounds(schedule, shared)
