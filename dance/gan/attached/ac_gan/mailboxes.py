"""The two ends of the links between the D-Nodes and the G-Node, which join messages that are due together."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError, blame_sender
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.generator import LookAheadGenerator
from dance.gan.attached.ac_gan.standby import Standby
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import MAX_LAG
from dance.gan.attached.cluster.groups import Cluster
from dance.gan.attached.links.peer_links import Links

_MAX_QUEUED_CALLS = 64  # that `noise_only` may fetch together


class Uplink:
    """A D-Node's end."""

    def __init__(self, links: Links, cluster: Cluster) -> None:
        self.replies: deque[protocol.Reply] = deque()
        """That have arrived, apart from answers."""
        self._links = links
        self._cluster = cluster
        self._answers: dict[int, protocol.Answer] = {}
        self._held: list[protocol.SiteMessage] = []

    @property
    def clock_offset_s(self) -> float | None:
        return self._links.get_clock_offset_s(MAIN_RANK)

    def connect(self, roster: Roster, neighbours: Collection[int]) -> None:
        self.replies.clear()
        self._held.clear()
        self._open(roster, neighbours)

    def _open(self, roster: Roster, neighbours: Collection[int]) -> None:
        self._links.connect(roster.group.message_group, roster.nodes, {MAIN_RANK, *neighbours})

    def hold(self, message: protocol.SiteMessage) -> None:
        """Keeps ``message`` until this site sends or waits."""
        self._held.append(message)

    def send(self, *messages: protocol.SiteMessage) -> None:
        """Sends the held messages and these as one."""
        outgoing = [*self._held, *messages]
        self._held.clear()
        if outgoing:
            self._transmit(outgoing)

    def _transmit(self, messages: list[protocol.SiteMessage]) -> None:
        self._links.send({MAIN_RANK: messages}, protocol.find_kinds(messages))

    def wait(self) -> None:
        """Waits for the next reply, and leaves it for `receive`."""
        self.send()
        while not self.replies:
            self._read()

    def receive(self) -> protocol.Reply:
        self.wait()
        return self.replies.popleft()

    def ask(self, questions: Sequence[protocol.Question]) -> list[protocol.Answer]:
        """Returns the answers to the ``questions`` that have a query."""
        numbers = [question.number for question in questions if question.query is not None]
        self._answers.clear()  # of which the script has missed some if it has caught Ctrl-C
        self.send(*questions)
        while not self._answers.keys() >= set(numbers):
            self._read()
        return [self._answers.pop(number) for number in numbers]

    def _read(self) -> None:
        for reply in self._fetch():
            if isinstance(reply, protocol.Answer):
                self._answers[reply.number] = reply
            else:
                self.replies.append(reply)

    def _fetch(self) -> list[protocol.Reply]:
        earlier_wait_s = self._links.wait_s
        replies = self._links.receive(MAIN_RANK, list[protocol.Reply])
        self._cluster.allow_heartbeat_delay(self._links.wait_s - earlier_wait_s)
        return replies


class Mailboxes:
    """The G-Node's end, with a queue for each site. The messages of a site at rank 0 are never encoded."""

    def __init__(
        self, links: Links, cluster: Cluster, generator: LookAheadGenerator, check_stall: Callable[[], None]
    ) -> None:
        self.absent_sites: set[int] = set()
        """That were late. Their reports are dropped."""
        self.ordered_sites: Collection[int] = ()
        """Whose questions aside wait for their earlier steps of the generator."""
        self.awaited_sites: list[int] = []
        self.queues: dict[int, deque[protocol.SiteMessage]] = {}
        self.main_replies: list[protocol.Reply] = []
        self.standby = Standby(self._read_arrived, check_stall)
        """Answers previews while the script of rank 0 is elsewhere. Pause it to use this object."""
        self._links = links
        self._cluster = cluster
        self._generator = generator
        self._held: dict[int, list[protocol.Reply]] = defaultdict(list)
        self._waiting: dict[int, protocol.Question] = {}  # aside
        self._standby_error: PeerError | None = None

    @property
    def peers(self) -> list[int]:
        return [site for site in self.queues if site != MAIN_RANK]

    @property
    def present_sites(self) -> list[int]:
        return [site for site in self.queues if site not in self.absent_sites]

    def connect(self, roster: Roster, sites: Iterable[int]) -> None:
        self.queues = {site: deque() for site in sites}
        self.absent_sites.clear()
        self.main_replies.clear()
        self._held.clear()
        self._waiting.clear()
        self._standby_error = None
        self._links.connect(roster.group.message_group, roster.nodes, self.peers)

    def wait_for_all(self, sites: Collection[int]) -> None:
        with self._wait():
            while self._find_silent(sites):
                self._links.wait_for_all(self.awaited_sites)
                self._read(self.awaited_sites)

    def wait_for_any(self, sites: Collection[int], deadline_s: float) -> bool:
        """Reads from those of ``sites`` whose queue is empty; returns False if nothing has come in time."""
        with self._wait():
            senders = self._links.wait_for_any(self._find_silent(sites), deadline_s)
            self._read(senders)
        return bool(senders)

    def _find_silent(self, sites: Collection[int]) -> list[int]:
        self.awaited_sites = [site for site in self.peers if site in sites and not self.queues[site]]
        return self.awaited_sites

    @contextmanager
    def _wait(self) -> Iterator[None]:
        if self._standby_error is not None:
            raise self._standby_error
        earlier_wait_s = self._links.wait_s
        while senders := self._links.wait_for_any(self.absent_sites, 0.0):
            self._read(senders)
        yield
        self.awaited_sites = []
        self._cluster.allow_heartbeat_delay(self._links.wait_s - earlier_wait_s)

    def peek(self, sites: Collection[int]) -> dict[int, protocol.SiteMessage]:
        """Returns the oldest message of each of ``sites`` that has one."""
        return {site: queue[0] for site, queue in self.queues.items() if site in sites and queue}

    def poll_all(self, sites: Collection[int], seconds: float) -> bool:
        """Returns whether all ``sites`` have a message within ``seconds``."""
        deadline_s = time.monotonic() + seconds
        peers = [site for site in self.peers if site in sites]
        return all(self.queues[site] or self._links.wait_for_any([site], deadline_s) for site in peers)

    def pop(self, sites: Iterable[int]) -> None:
        for site in sites:
            self.queues[site].popleft()

    def broadcast(self, reply: protocol.Reply) -> None:
        """Gives all sites ``reply`` together with their next one."""
        for site in self.queues:
            (self.main_replies if site == MAIN_RANK else self._held[site]).append(reply)

    def send(self, replies: Mapping[int, protocol.Reply]) -> None:
        """A site that waits for another answer gets earlier answers and empty deliveries together with it."""
        messages = {}
        for site, reply in replies.items():
            if site == MAIN_RANK:
                self.main_replies.append(reply)
                continue
            self._held[site].append(reply)
            if not (_may_wait(reply) and any(map(_awaits_answer, self.queues[site]))):
                messages[site] = self._held.pop(site)
        self._links.send(messages, protocol.find_kinds(chain(*messages.values())))

    @defer_interrupt()
    def _read(self, sites: Iterable[int]) -> None:
        for site in sites:
            for message in self._links.receive(site, list[protocol.SiteMessage]):
                with blame_sender(site):
                    protocol.check_message(message, self._generator.size)
                self._accept(site, message)

    def _accept(self, site: int, message: protocol.SiteMessage) -> None:
        is_absent = site in self.absent_sites
        if isinstance(message, protocol.Question) and (message.is_aside or is_absent):
            self._waiting[site] = message
            self.answer_waiting([site])
        elif len(self.queues[site]) > MAX_LAG + _MAX_QUEUED_CALLS:
            raise PeerError(f"node {site} sent an invalid message: it has not waited for its samples")
        elif not (is_absent and isinstance(message, protocol.StepReport)):
            self.queues[site].append(message)

    def answer_waiting(self, sites: Collection[int]) -> None:
        """Answers the questions aside of ``sites``, unless an earlier step has yet to be taken."""
        for site in self._waiting.keys() & sites:
            requests = chain(*map(protocol.list_requests, self.queues[site]))
            if site not in self.ordered_sites or not any(
                isinstance(each, protocol.Step) for each in requests
            ):
                self.answer_aside(site, self._waiting.pop(site))

    def answer_aside(self, site: int, question: protocol.Question) -> None:
        """Takes the query out of ``question``, and answers it without the other sites."""
        if (query := question.query) is not None:
            question.requests.pop()
            result = self._generator.answer_aside(site, query)
            self.send(
                {site: protocol.Answer(question.number, result, self._generator.failures.pop(site), True)}
            )

    def _read_arrived(self) -> None:
        try:
            self._read(self._links.wait_for_any(self.peers, 0.0))
        except PeerError as error:
            self._standby_error = error  # for the script's thread
            raise


def _may_wait(reply: protocol.Reply) -> bool:
    if isinstance(reply, protocol.Answer):
        return not reply.is_aside
    return isinstance(reply, protocol.Delivery) and reply.result is None


def _awaits_answer(message: protocol.SiteMessage) -> bool:
    return isinstance(message, protocol.Question) and message.query is not None
