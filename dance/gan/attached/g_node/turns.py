"""Chooses the G-Node's next requests under ``extra_steps``, when it need not wait for every site.

A site is late once the others have gone on without it. Its feedback then goes into their next step, and it
does not step the optimizer itself. Its next call runs together with theirs, which moves it to their step.
It does not make up for skipped batches after the others have finished, because it would train alone.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.g_node.paces import Paces
from dance.gan.attached.protocol.requests import (
    OUTSIDE_LOOP,
    Call,
    Done,
    Envelope,
    Gradients,
    RequestPosition,
)

_MIN_GRACE_S = 0.05  # above the jitter of a busy machine
_LAST_BATCH_MARGIN = 1.5  # a slow site begins another batch if at least half of it fits into the epoch


@dataclass(frozen=True)
class Turn:
    """The next requests of ``sites`` run together, as part of ``step``."""

    sites: list[int]
    step: int
    is_aside: bool = False  # whether they run outside of the common order, and leave the optimizer alone


@dataclass(frozen=True)
class Pause:
    """Nothing can run before a message arrives, or the deadline passes."""

    deadline_s: float = math.inf


@dataclass
class _Batch:
    """The steps of the run in which a site's current batch was first and last served."""

    first_step: int = OUTSIDE_LOOP
    last_step: int = OUTSIDE_LOOP
    number: int = 0  # counts the batches of the site in this epoch
    final_number: int | None = None  # that count when the site first needed no more batches


class TurnOrder:
    """Lets the G-Node take up to ``extra_steps`` steps while a site works on one batch."""

    def __init__(self, extra_steps: int) -> None:
        self.extra_steps = extra_steps
        self.paces = Paces()
        self.late_sites: set[int] = set()
        self.excused_sites: set[int] = set()
        """The sites that are to end their epoch, although they have batches left."""
        self._batches: dict[int, _Batch] = defaultdict(_Batch)
        self._starting_sites: set[int] = set()  # that have made no call in this epoch
        self._deadline_s = math.inf

    def begin_epoch(self, site: int) -> None:
        self._batches[site] = _Batch()
        self._starting_sites.add(site)
        self.late_sites.discard(site)
        self.excused_sites.discard(site)

    def get_step(self, site: int) -> int:
        """Returns the step of the run that the current batch of ``site`` has reached."""
        return self._batches[site].last_step

    def find_next_step(self, site: int, until_step: int | None) -> int:
        """Returns the step of the site's next batch; ``until_step`` if that would delay the epoch's end."""
        batch = self._batches[site]
        if until_step is not None and site in self.paces.slowdowns:
            max_steps = min(_LAST_BATCH_MARGIN * self.paces.slowdowns[site], self.extra_steps + 1)
            if batch.last_step < until_step <= batch.first_step + max_steps:
                return until_step
        return batch.last_step + 1

    def choose(
        self, heads: Mapping[int, Envelope], silent_sites: Collection[int], step: int, now_s: float
    ) -> Turn | Pause | None:
        """Returns what to do, given each site's next request in ``heads``, and the latest ``step`` so far.

        None asks for the common order of all sites, because one of them begins an epoch or has ended.
        """
        self._excuse_sites(heads, silent_sites)
        for site, head in heads.items():
            if self._is_independent(site, head, step):
                return Turn([site], step, is_aside=True)
        if any(head.step == OUTSIDE_LOOP for head in heads.values()):
            return Pause() if silent_sites else None
        return self._choose_in_order(heads, silent_sites, step, now_s)

    def _excuse_sites(self, heads: Mapping[int, Envelope], silent_sites: Collection[int]) -> None:
        """Excuses the unfinished sites if all of them have had fewer batches than a finished one."""
        for site, head in heads.items():
            batch = self._batches[site]
            if batch.final_number is None and _is_finished(head):
                batch.final_number = batch.number
        sites = [*heads, *silent_sites]
        num_batches = max((self._batches[site].final_number or 0 for site in sites), default=0)
        unfinished_sites = {site for site in sites if self._batches[site].final_number is None}
        if all(self._batches[site].number < num_batches for site in unfinished_sites):
            self.excused_sites.update(unfinished_sites)

    def _choose_in_order(
        self, heads: Mapping[int, Envelope], silent_sites: Collection[int], step: int, now_s: float
    ) -> Turn | Pause:
        """Returns the earliest requests, with those of late sites moved to the others' step."""
        positions = {
            site: _move(head, self.get_step(site))
            for site, head in heads.items()
            if site not in self.late_sites
        }
        working_sites = [site for site in positions if not _is_finished(heads[site])]
        expected_sites = [site for site in silent_sites if site not in self.late_sites]
        if expected_sites and not working_sites:
            return Pause()
        front = min(positions.values(), default=None)
        for site in sorted(self.late_sites & heads.keys()):
            head = heads[site]
            positions[site] = _move(head, step)
            if front is not None and positions[site] < front:
                positions[site] = _move(head, step + 1)
                if self._cannot_wait(site, head, step, are_others_finished=not working_sites):
                    aside_step = step if isinstance(head.request, Call) else step + 1
                    self._record_service(site, head, aside_step)
                    return Turn([site], step, is_aside=True)
        if silent_sites and not working_sites:
            return Pause()
        earliest = min(positions.values())
        turn = Turn(
            sorted(site for site, position in positions.items() if position == earliest), earliest.step
        )
        if self._exceeds_bound(turn, heads[turn.sites[0]], silent_sites):
            return Pause()
        if self._awaits_prompt_sites(working_sites, expected_sites, now_s):
            return Pause(self._deadline_s)
        if self._is_out_of_phase(turn, heads, working_sites):
            self.late_sites.update(turn.sites)
            return Turn(turn.sites, step, is_aside=True)
        self._record_turn(turn, heads, silent_sites)
        if turn.step != step:
            self.paces.compare([*heads, *silent_sites])
        return turn

    def _is_independent(self, site: int, head: Envelope, step: int) -> bool:
        """Returns whether a request needs no other site: validation, or the end of a late batch."""
        if head.step == OUTSIDE_LOOP or head.is_evaluation:
            return isinstance(head.request, Call)
        if site in self.excused_sites and self._batches[site].final_number is None:
            self.late_sites.add(site)
            return not isinstance(head.request, Done)
        if max(head.step, self.get_step(site)) < step:  # as after a regrouping
            self.late_sites.add(site)
        return site in self.late_sites and not isinstance(head.request, (Call, Done))

    def _cannot_wait(self, site: int, head: Envelope, step: int, *, are_others_finished: bool) -> bool:
        """Returns whether a late request must not wait for the next step, as there may be none for it."""
        if _is_finished(head) or head.step > step:
            return False
        batch = self._batches[site]
        is_overdue = head.step <= batch.last_step and step - batch.first_step >= self.extra_steps
        return are_others_finished or is_overdue

    def _exceeds_bound(self, turn: Turn, head: Envelope, silent_sites: Collection[int]) -> bool:
        """Returns whether ``turn`` would take more than ``extra_steps`` steps without a silent site."""
        taken_steps = turn.step if isinstance(head.request, (Call, Done)) else turn.step + 1
        return any(taken_steps - self._batches[site].first_step > self.extra_steps for site in silent_sites)

    def _awaits_prompt_sites(self, working_sites: list[int], expected_sites: list[int], now_s: float) -> bool:
        """Returns whether to wait for sites that are not known as slow.

        Once half of them have answered, the others get the time of one more batch.
        """
        slow_sites = self.paces.slowdowns.keys() - self._starting_sites
        awaited_sites = set(expected_sites) - slow_sites
        if not awaited_sites:
            return False
        if len(working_sites) >= len(awaited_sites):
            self._deadline_s = min(self._deadline_s, now_s + max(_MIN_GRACE_S, self.paces.typical_s))
        return now_s < self._deadline_s

    def _is_out_of_phase(self, turn: Turn, heads: Mapping[int, Envelope], working_sites: list[int]) -> bool:
        """Returns whether only sites that have skipped batches ask for a step.

        That happens if the script trains the generator in every n-th batch, by a counter of its own.
        """
        if MAIN_RANK in turn.sites or not isinstance(heads[turn.sites[0]].request, Gradients):
            return False
        number = max(self._batches[site].number for site in turn.sites)
        callers = [site for site in working_sites if isinstance(heads[site].request, Call)]
        return any(self._batches[site].number > number for site in callers)

    def _record_turn(self, turn: Turn, heads: Mapping[int, Envelope], silent_sites: Collection[int]) -> None:
        self._deadline_s = math.inf
        self.late_sites.update(silent_sites)
        self.late_sites.update(site for site, head in heads.items() if self._skips_last_steps(site, head))
        self.late_sites.difference_update(turn.sites)
        for site in turn.sites:
            self._record_service(site, heads[site], turn.step)

    def _skips_last_steps(self, site: int, head: Envelope) -> bool:
        """Returns whether a site has moved to the epoch's end, as `find_next_step` lets a slow one do."""
        return _is_finished(head) and head.step > self.get_step(site) + 1

    def _record_service(self, site: int, head: Envelope, step: int) -> None:
        batch = self._batches[site]
        if head.step > batch.last_step:
            batch.first_step = step
            batch.number += 1
        batch.last_step = step
        if isinstance(head.request, Call):
            self._starting_sites.discard(site)


def _move(envelope: Envelope, min_step: int) -> RequestPosition:
    """Returns the position of a request that runs in ``min_step`` at the earliest."""
    return envelope.position if envelope.step >= min_step else envelope.position._replace(step=min_step)


def _is_finished(envelope: Envelope) -> bool:
    """Returns whether a site says that it needs no more batches."""
    return isinstance(envelope.request, Done) and envelope.request.is_done
