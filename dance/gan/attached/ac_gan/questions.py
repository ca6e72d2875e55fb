"""`Questions`: the part of a step that the G-Node executes before all sites have reported it.

Each site has a sequence of requests in a step. The G-Node executes those together that come first in an
ordinary step. So sites that make extra calls or skip an update stay in lock step, and the result does not
depend on the order in which messages arrive.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.generator import Attendees, LookAheadGenerator
from dance.gan.attached.ac_gan.mailboxes import Mailboxes

_ORDER = (
    protocol.Call,
    protocol.Meeting,
    protocol.Gradients,
    protocol.Norms,
    protocol.Finite,
    protocol.Change,
    protocol.Step,
)
Generate = Callable[[Mapping[int, protocol.Call]], Mapping[int, protocol.Result]]


class Questions:
    def __init__(self, generator: LookAheadGenerator, mailboxes: Mailboxes, generate: Generate) -> None:
        self.held_sites: set[int] = set()
        """As in `Attendees`; only with ``extra_steps`` are there any."""
        self._generator = generator
        self._mailboxes = mailboxes
        self._generate = generate
        self._has_updated = False  # in this round

    def serve(
        self, messages: Mapping[int, protocol.Question | protocol.StepReport], attendees: Attendees
    ) -> None:
        """Executes the earliest requests in the sites' ``messages`` until some question has none left."""
        questions = protocol.narrow(messages, protocol.Question)
        queues: dict[int, list[Any]] = {
            site: each.requests if isinstance(each, protocol.Question) else each.updates
            for site, each in messages.items()
        }
        for site in self.held_sites & questions.keys():
            while queues[site] and isinstance(update := queues[site][0], protocol.Update):
                self._generator.hold(site, update)
                del queues[site][0]
        active_sites = [site for site in queues if site in questions or site not in self.held_sites]
        results: Mapping[int, protocol.Result] = {}
        while all(question.requests for question in questions.values()):
            heads = {site: queues[site][0] for site in active_sites if _has_request(queues[site])}
            requests = _select_earliest(heads)
            updates = {site: each for site, each in requests.items() if isinstance(each, protocol.Update)}
            if updates:
                self._generator.execute_earliest(updates, attendees)
                self._has_updated = True
                self.held_sites.update(self._mailboxes.queues.keys() - messages.keys())
            else:
                for site in requests:
                    self._generator.free_graphs(site, questions[site].live_calls)
                results = self._answer(requests)
            for site in requests:
                del queues[site][0]
        self._mailboxes.pop(site for site, question in questions.items() if not question.requests)
        answers = {
            site: protocol.Answer(questions[site].number, result, self._generator.failures.pop(site), False)
            for site, result in results.items()
        }
        self._mailboxes.send(answers)

    def _answer(self, queries: Mapping[int, protocol.Request]) -> Mapping[int, protocol.Result]:
        """Takes queries of one type."""
        if calls := protocol.narrow(queries, protocol.Call):
            return self._generate(calls)
        if norms := protocol.narrow(queries, protocol.Norms):
            return self._generator.compute_norms(norms)
        if meetings := protocol.narrow(queries, protocol.Meeting):
            has_stepped = not all(meeting.is_idle for meeting in meetings.values())
            return dict.fromkeys(meetings, has_stepped and meetings.keys() == self._mailboxes.queues.keys())
        return dict.fromkeys(queries, self._generator.are_finite)

    def end_round(self, due_sites: Collection[int], reported_sites: Collection[int]) -> None:
        """A site that is still within an update must not finish it in a later round."""
        if self._has_updated:
            self.held_sites.update(due_sites)
        self.held_sites.intersection_update(due_sites)
        self.held_sites.difference_update(reported_sites)
        self._has_updated = False


def _has_request(queue: list[protocol.Request]) -> bool:
    return bool(queue) and not isinstance(queue[0], protocol.Leftover)


def _select_earliest(heads: Mapping[int, protocol.Request]) -> dict[int, protocol.Request]:
    """A site without a batch joins any meeting, but learns that there is none only after all else."""
    first = min(heads.values(), key=_find_position)
    if isinstance(first, protocol.Meeting):
        return dict(protocol.narrow(heads, protocol.Meeting))
    return {site: head for site, head in heads.items() if _find_position(head) == _find_position(first)}


def _find_position(request: protocol.Request) -> int:
    """Calls without gradients come first, so that a preview never takes the place of a training call."""
    if isinstance(request, protocol.Call) and not request.modes.is_grad_enabled:
        return -1
    if isinstance(request, protocol.Meeting) and request.is_idle:
        return len(_ORDER)
    return _ORDER.index(type(request))
