"""`decide`: how long the G-Node waits for reports before it updates the generator."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

_SLOW_FACTOR = 1.25  # late feedback is stale, so sites that are only a little slower are waited for
_GRACE_FACTOR = 1.5  # of a step, for a prompt site that was in time for the last update


class Standing(NamedTuple):
    """A site that owes a report."""

    missed_steps: int = 0  # in a row
    step_s: float | None = None  # how long its steps would take if it were alone; None without samples


class Decision(NamedTuple):
    """Unless another report comes by ``deadline_s``, the G-Node goes on, and excuses these sites."""

    deadline_s: float
    excused_sites: tuple[int, ...] = ()


def is_slow(step_s: float, fastest_step_s: float) -> bool:
    return step_s > _SLOW_FACTOR * fastest_step_s


def decide(
    sites: Mapping[int, Standing], arrivals_s: Mapping[int, float], extra_steps: int, patience_s: float | None
) -> Decision:
    """All times count from the last update, and ``arrivals_s`` has those of the reports so far.

    The fastest site sets the pace. One that has missed ``extra_steps`` holds up the update, but for at most
    ``patience_s`` after half of the sites have reported.
    """
    silent_sites = [site for site in sites if site not in arrivals_s]
    if not silent_sites:
        return Decision(0.0)
    overdue_sites = tuple(site for site in silent_sites if sites[site].missed_steps >= extra_steps)
    if overdue_sites:
        quorum = math.ceil(len(sites) / 2)
        if patience_s is None or len(arrivals_s) < quorum:
            return Decision(math.inf)
        return Decision(sorted(arrivals_s.values())[quorum - 1] + patience_s, overdue_sites)
    times_s = {site: standing.step_s for site, standing in sites.items() if standing.step_s is not None}
    if times_s.keys().isdisjoint(arrivals_s):  # there is no feedback yet
        return Decision(math.inf)
    fastest_s = min(times_s.values())
    prompt_sites = [site for site in silent_sites if not is_slow(times_s.get(site, math.inf), fastest_s)]
    factors = [1.0 if sites[site].missed_steps else _GRACE_FACTOR for site in prompt_sites]
    return Decision(max(factors, default=0.0) * fastest_s)
