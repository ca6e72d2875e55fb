"""`Outlook`: what the model and its optimizers allow the automatic setting to choose."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Outlook:
    """What the automatic setting needs to know of the training.

    Attributes:
        floor_bits: The lowest rate of a step that waits for everything.
        compute_s: The time of a recent step without communication; 0 if it is not known.
        allows_late: Whether the optimizers tolerate late directions.
        find_max_bits: Returns the highest rate that this rank has memory for.
    """

    floor_bits: float
    compute_s: float = 0.0
    allows_late: bool = True
    find_max_bits: Callable[[], float] | None = None
