"""The two ends of the links between the D-Nodes and the G-Node, at which previews overtake other messages."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from dance.base.interrupts import defer_interrupt
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.ac_gan.generator import LookAheadGenerator
from dance.gan.attached.ac_gan.leftovers import KnownFeedback
from dance.gan.attached.ac_gan.messages import (
    Hello,
    Preview,
    PreviewRequest,
    Reply,
    SiteMessage,
    StepReport,
    decode_reply,
    decode_site_message,
    encode_message,
    expect,
)
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import (
    MAX_LAG,
)
from dance.gan.attached.cluster.groups import Cluster
from dance.gan.attached.g_node.standby import Standby
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.protocol.requests import (
    Call,
)


class Uplink:
    """A D-Node's end."""

    def __init__(self, links: Links, cluster: Cluster) -> None:
        self._links = links
        self._cluster = cluster
        self._replies: deque[Reply] = deque()
        self._known = KnownFeedback()
        self._num_previews = 0  # that are on their way; several if the script has caught Ctrl-C

    @property
    def clock_offset_s(self) -> float | None:
        return self._links.get_clock_offset_s(MAIN_RANK)

    def connect(self, roster: Roster, neighbours: Collection[int]) -> None:
        self._replies.clear()
        self._num_previews = 0
        self._links.connect(roster.group.message_group, roster.nodes, {MAIN_RANK, *neighbours})

    def send(self, message: SiteMessage) -> None:
        if isinstance(message, Hello):
            self._known = KnownFeedback()
        elif isinstance(message, StepReport):
            message = replace(message, updates=list(map(self._known.strip, message.updates)))
        self._links.send({MAIN_RANK: encode_message(message)})

    def wait(self) -> None:
        """Waits for the next reply, and leaves it for `receive`."""
        if not self._replies:
            earlier_wait_s = self._links.wait_s
            self._links.wait_for_all([MAIN_RANK])
            self._cluster.allow_heartbeat_delay(self._links.wait_s - earlier_wait_s)

    def receive(self) -> Reply:
        while not self._replies:
            self._read()
        return self._replies.popleft()

    def fetch_preview(self, call: Call) -> Preview:
        self.send(PreviewRequest(call))
        self._num_previews += 1
        while self._num_previews:
            reply = self._read()
        return expect(Preview, reply, MAIN_RANK)

    def _read(self) -> Reply:
        reply = decode_reply(self._links.receive(MAIN_RANK))
        if isinstance(reply, Preview):
            self._num_previews -= 1
        else:
            self._replies.append(reply)
        return reply


class Mailboxes:
    """The G-Node's end, with a queue for each site. The messages of a site at rank 0 are never encoded."""

    def __init__(
        self, links: Links, cluster: Cluster, generator: LookAheadGenerator, check_stall: Callable[[], None]
    ) -> None:
        self.absent_sites: set[int] = set()
        """That were late. Their reports are dropped."""
        self.awaited_sites: list[int] = []
        self.queues: dict[int, deque[SiteMessage]] = {}
        self.main_replies: deque[Reply] = deque()
        self.standby = Standby(self._read_arrived, check_stall)
        """Answers previews while the script of rank 0 is elsewhere. Pause it to use this object."""
        self._links = links
        self._cluster = cluster
        self._generator = generator
        self._known: dict[int, KnownFeedback] = defaultdict(KnownFeedback)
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

    def peek(self, sites: Collection[int]) -> dict[int, SiteMessage]:
        """Returns the oldest message of each of ``sites`` that has one."""
        return {site: queue[0] for site, queue in self.queues.items() if site in sites and queue}

    def poll_all(self, sites: Collection[int], seconds: float) -> bool:
        """Returns whether all ``sites`` have a message within ``seconds``."""
        deadline_s = time.monotonic() + seconds
        peers = [site for site in self.peers if site in sites]
        return all(self.queues[site] or self._links.poll(site, deadline_s) for site in peers)

    def pop(self, sites: Iterable[int]) -> None:
        for site in sites:
            self.queues[site].popleft()

    def send(self, replies: Mapping[int, Reply]) -> None:
        self._links.send(
            {site: encode_message(reply) for site, reply in replies.items() if site != MAIN_RANK}
        )
        if MAIN_RANK in replies:
            self.main_replies.append(replies[MAIN_RANK])

    @defer_interrupt()
    def _read(self, sites: Iterable[int]) -> None:
        for site in sites:
            message = decode_site_message(
                site, self._links.receive(site), self._generator.size, self._known[site]
            )
            if isinstance(message, PreviewRequest):
                self.send({site: self._generator.preview(site, message.call)})
            elif len(self.queues[site]) > MAX_LAG + 1:
                raise PeerError(f"node {site} sent an invalid message: it has not waited for its samples")
            elif site not in self.absent_sites or not isinstance(message, StepReport):
                self.queues[site].append(message)

    def _read_arrived(self) -> None:
        try:
            self._read(self._links.wait_for_any(self.peers, 0.0))
        except PeerError as error:
            self._standby_error = error  # for the script's thread
            raise
