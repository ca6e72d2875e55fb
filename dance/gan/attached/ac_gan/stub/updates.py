"""Collects what a site's script does to the generator during a step, for the step's report.

A call of the generator, or a look at its gradients, cannot wait for that report. It becomes a `Question`,
which takes the earlier updates along.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain, count
from typing import Protocol

from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.diagnostics.habits import refuse_step_outside


class Site(Protocol):
    """The part of `DNode` that its queue needs."""

    @property
    def is_direct(self) -> bool: ...

    @property
    def is_exact(self) -> bool: ...

    def ask(self, queries: Sequence[protocol.Query]) -> list[protocol.Answer]: ...

    def notice_step(self) -> None: ...


class UpdateQueue:
    """The requests of the stubs of the generator and of its optimizer, several of which share a message."""

    def __init__(self, site: Site) -> None:
        self.is_in_loop = False
        self.has_leftover = False
        """Whether rank 0 has got the gradients as they were after the last batch."""
        self.has_step = False
        """Whether the script has stepped the generator since the last report."""
        self.overflow = 0.0
        """The `Delivery.overflow` that the script's GradScaler has not yet learned of."""
        self.site = site
        self.updates: list[protocol.Update] = []
        self._question_numbers = count()
        self._steps_after_loop = 0  # that the script may still take
        self._first_call_outside = math.inf  # since the last batch

    def start_batch(self, steps_after_loop: int) -> None:
        self.is_in_loop = True
        self.has_leftover = False
        self._steps_after_loop = steps_after_loop
        self._first_call_outside = math.inf

    def take_updates(self) -> list[protocol.Update]:
        updates = self.updates
        self.updates = []
        return updates

    def enqueue(self, update: protocol.Update) -> None:
        if self.is_in_loop:
            self.updates.append(update)
        elif isinstance(update, protocol.Gradients):
            last_call = max((number for number, _ in chain(*update.outputs)), default=-1)
            if last_call >= self._first_call_outside:
                refuse_step_outside()

    def enqueue_step(self, step: protocol.Step) -> None:
        if self.is_in_loop:
            self.updates.append(step)
            self.has_step = True
            self.site.notice_step()
        elif step.parameters_with_grad:
            self._steps_after_loop -= 1
            if self._steps_after_loop < 0:
                refuse_step_outside()

    def enqueue_scaled(self, gradients: protocol.Gradients) -> bool:
        """Behind a pipeline the GradScaler learns of an overflow some steps later, and need not wait."""
        self.enqueue(gradients)
        is_finite = gradients.inverse_scale > self.overflow  # or it has lowered its scale since
        self.overflow = 0.0
        return self.ask(bool, protocol.Finite())[0] if self.site.is_direct else is_finite

    def ask[T](self, answer_type: type[T], *queries: protocol.Query) -> list[T]:
        if not self.is_in_loop and isinstance(queries[0], protocol.Call):
            self._first_call_outside = min(self._first_call_outside, queries[0].number)
        return [take_result(answer_type, answer) for answer in self.site.ask(queries)]

    def make_questions(
        self, queries: Sequence[protocol.Query], live_calls: list[int], *, is_aside: bool
    ) -> list[protocol.Question]:
        """Returns a question for each query, or a single one for only the queued updates."""
        rows: list[list[protocol.Request]] = [[query] for query in queries] or [[]]
        if not is_aside:
            rows[0][:0] = self.take_updates()
        calls = [query for query in queries if isinstance(query, protocol.Call)]
        may_be_alone = any(self.has_step or not call.modes.is_grad_enabled for call in calls)
        return [
            protocol.Question(next(self._question_numbers), row, live_calls, is_aside, may_be_alone)
            for row in rows
        ]


def take_result[T](result_type: type[T], reply: protocol.Delivery | protocol.Answer) -> T:
    """Returns the result, or raises the error that this site has caused at the G-Node."""
    if reply.failure is not None:
        raise reply.failure.to_exception()
    return protocol.expect(result_type, reply.result, MAIN_RANK)
