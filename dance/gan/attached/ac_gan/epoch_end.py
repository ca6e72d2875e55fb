"""`find_end_step`: the step from which no site needs batches in the current epoch."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class Demand(NamedTuple):
    """What the G-Node knows about the batches that one site still needs."""

    reported_end: int | None = None  # None until the site has read its loader to the end, or left its loop
    has_length: bool = False  # whether its loader has one
    is_slow: bool = False
    next_step: int = 0  # after its latest flight
    sampled_end: int = 0  # after the samples on their way that it will train on
    has_skipped: bool | None = None  # steps of this epoch; None if it has had no samples


def find_end_step(
    demands: Collection[Demand], first_step: int, planned_end: int, *, skips_steps: bool
) -> int | None:
    """Returns the latest end of any site, or None while one is unknown.

    With ``skips_steps``, the batches that a slow site has left at the ``planned_end`` do not count. Samples
    on their way do, even if they have skipped beyond it. A site that has skipped steps does not make up for
    them after a prompt one has ended, since it would train alone.
    """
    has_prompt_end = any(each.has_skipped is False and each.reported_end is not None for each in demands)
    ends = [first_step]
    for demand in demands:
        limits = [] if demand.reported_end is None else [demand.reported_end]
        if demand.has_skipped and has_prompt_end:
            limits.append(demand.next_step)
        if skips_steps and demand.has_length:
            limits.append(planned_end)
        elif skips_steps and demand.is_slow:
            limits.append(max(planned_end, demand.next_step))
        if not limits:
            return None
        ends.append(min(limits))
        if skips_steps:
            ends.append(demand.sampled_end)
    return max(ends)
