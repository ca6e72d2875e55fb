"""Messages between nodes of one process, over modelled access links, on a virtual clock.

The model is deterministic. A message starts when both ends are ready (gloo's rendezvous). It leaves over the
sender's access link after earlier messages, takes the delays of both links, and arrives over the receiver's
link after messages that began to arrive earlier. Both links work at once: a message is passed on before it is
complete.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from dance.bandwidth import Links
from dance.codecs.base import HEADER_NBYTES
from dance.codecs.header import Header, parse_header
from dance.codecs.packet import Packet
from dance.distributed.devices.pcie import Downloads
from dance.distributed.exchange.message import CONTROL, Expected, Message, check_boxes, make_received
from dance.distributed.exchange.traffic import Meters, Traffic, raw_nbytes
from dance.errors import FrameError, PeerError

_BACKLOG = 64  # deliveries that a meter keeps until it is read; it fits the last 24


class Flow(NamedTuple):
    """The ends and the size of a message."""

    source: int
    target: int
    num_bytes: int


class _Arrival(NamedTuple):
    """When a flow reaches the link of its target. Ties are sorted by its ``position`` in the phase."""

    first_byte_s: float
    position: int
    last_byte_s: float
    delay_s: float


class SimulatedExchange:
    """Delivers between nodes of this process. Payloads are passed by reference, so do not write into them.

    Args:
        num_nodes: Number of nodes.
        links: Their access links; None is unlimited.
        computing: Returns the training seconds of (node, round), which makes the clocks reproducible.
            Without it they advance by measured seconds.
    """

    def __init__(
        self, num_nodes: int, links: Links | None = None, computing: Callable[[int, int], float] | None = None
    ) -> None:
        if num_nodes < 1:
            raise ValueError(f"exchange: expected at least 1 node, got {num_nodes}")
        self.num_nodes = num_nodes
        self.nodes = tuple(range(num_nodes))
        self.counts = Traffic()
        self._access = Links() if links is None else links
        self._computing = computing
        self.round = 0  # argument of `computing`; the training loop sets it
        self._links = Meters(_BACKLOG)
        self._clock_s = [0.0] * num_nodes
        self._up_free_s = [0.0] * num_nodes  # when the access link has finished earlier messages
        self._down_free_s = [0.0] * num_nodes

    @property
    def links(self) -> Meters:
        return self._links

    def deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """Returns the messages of ``outbox`` as they are received, in the order of ``expected``.

        Raises ValueError if the two do not match, or name invalid nodes. The error of a rejected packet is
        raised only after all others have arrived.
        """
        check_boxes(outbox, expected, self.nodes, self.num_nodes)
        for message in outbox:
            message.packet.sender = message.source
        headers = _make_headers(outbox)
        matched = _match_messages(outbox, expected)
        flows = []
        for message in outbox:
            raw_bytes = raw_nbytes(message.packet.numel, message.packet.dtype)
            self.counts.sent(message.source, message.kind, message.packet.nbytes, raw_bytes)
            flows.append(Flow(message.source, message.target, message.packet.nbytes))
        self.advance_clocks(flows)
        inbox = []
        errors = []
        for message, expect in zip(matched, expected, strict=True):
            header = headers[message.packet]
            try:
                packet = self._receive(message.packet, header, expect)
            except (FrameError, PeerError) as error:
                errors.append(error)
            else:
                inbox.append(make_received(expect, packet))
        if errors:
            raise errors[0]
        return inbox

    def _receive(self, packet: Packet, header: Header, expect: Expected) -> Packet:
        """Checks and counts a packet, as a process group would, and returns it in the expected shape."""
        num_bytes = packet.nbytes
        raw_bytes = raw_nbytes(packet.numel, packet.dtype)
        try:
            expect.check(header)
            if packet.shape != tuple(expect.shape):
                packet = Packet.from_parts(
                    header, packet.payload, expect=(expect.codec, expect.shape, expect.dtype)
                )
        except (FrameError, PeerError):
            # A real receiver reads and drops ("drains") a rejected payload, unless it is far too large.
            if not expect.drains(num_bytes - HEADER_NBYTES):
                num_bytes = raw_bytes = HEADER_NBYTES
            raise
        finally:
            self.counts.received(expect.target, expect.kind, num_bytes, raw_bytes)
        return packet

    def any(self, flag: bool) -> bool:
        """Returns whether any node has raised a flag. One call stands for all nodes, so that is ``flag``.

        Bytes and time are counted as over a process group, where node 0 collects the flags and answers.
        """
        peers = range(1, self.num_nodes)
        flags = [Flow(peer, 0, num_bytes=1) for peer in peers]
        answers = [Flow(0, peer, num_bytes=1) for peer in peers]
        for flows in (flags, answers):
            for flow in flows:
                self.counts.sent(flow.source, CONTROL, 1, 1)
                self.counts.received(flow.target, CONTROL, 1, 1)
            self.advance_clocks(flows)
        return flag

    def elapsed_s(self, node: int) -> float:
        return self._clock_s[node]

    def compute(self, node: int, seconds: float, share: float = 0.0) -> None:
        """Advances a node's clock by ``seconds``; with ``computing``, by a ``share`` of its round instead."""
        if not seconds >= 0.0:
            raise ValueError(f"exchange: expected seconds of at least 0, got {seconds}")
        if not share >= 0.0:
            raise ValueError(f"exchange: expected a share of at least 0, got {share}")
        if self._computing is not None:
            seconds = share * self._computing(node, self.round) if share else 0.0
        self._clock_s[node] += seconds

    def state_dict(self) -> dict[str, list[float]]:
        """Returns the clocks; counts and meters have their own `state_dict`."""
        clocks = {"clock_s": self._clock_s, "up_free_s": self._up_free_s, "down_free_s": self._down_free_s}
        return {name: list(seconds) for name, seconds in clocks.items()}

    def load_state_dict(self, state: Mapping[str, Sequence[float]]) -> None:
        if len(state["clock_s"]) != self.num_nodes:
            raise ValueError(
                f"exchange: expected clocks of {self.num_nodes} nodes, got {len(state['clock_s'])}"
            )
        self._clock_s = [float(seconds) for seconds in state["clock_s"]]
        self._up_free_s = [float(seconds) for seconds in state["up_free_s"]]
        self._down_free_s = [float(seconds) for seconds in state["down_free_s"]]

    def advance_clocks(self, flows: Sequence[Flow]) -> None:
        """Advances the clocks of senders and receivers to the end of ``flows``, which are posted together."""
        for arrival in sorted(self._cross_uplinks(flows)):
            flow = flows[arrival.position]
            end_s = self._cross_downlink(flow, arrival)
            self._clock_s[flow.target] = max(self._clock_s[flow.target], end_s)
            self._clock_s[flow.source] = max(self._clock_s[flow.source], self._up_free_s[flow.source])

    def _cross_uplinks(self, flows: Sequence[Flow]) -> list[_Arrival]:
        """Sends flows in the order in which both ends are ready, so that a late target delays no other."""
        ready_s = [max(self._clock_s[flow.source], self._clock_s[flow.target]) for flow in flows]
        arrivals = []
        for position in sorted(range(len(flows)), key=lambda position: ready_s[position]):
            flow = flows[position]
            uplink = self._access.of(flow.source)
            start_s = max(ready_s[position], self._up_free_s[flow.source])
            end_s = uplink.sent_s(start_s, flow.num_bytes)
            self._up_free_s[flow.source] = end_s
            delay_s = uplink.delay_s + self._access.of(flow.target).delay_s
            arrivals.append(_Arrival(start_s + delay_s, position, end_s + delay_s, delay_s))
        return arrivals

    def _cross_downlink(self, flow: Flow, arrival: _Arrival) -> float:
        """Meters a flow, and returns when it is complete. Waiting for a slow sender leaves the link free."""
        downlink = self._access.of(flow.target)
        start_s = max(arrival.first_byte_s, self._down_free_s[flow.target])
        end_s = downlink.received_s(start_s, flow.num_bytes)
        self._down_free_s[flow.target] = end_s
        if flow.num_bytes > HEADER_NBYTES:
            # Only the payload's own time, as over a process group: without header and queue.
            uplink = self._access.of(flow.source)
            header_sent_s = uplink.sent_s(arrival.first_byte_s - arrival.delay_s, HEADER_NBYTES)
            up_s = arrival.last_byte_s - arrival.delay_s - header_sent_s
            down_s = end_s - downlink.received_s(start_s, HEADER_NBYTES)
            payload_s = arrival.delay_s + max(up_s, down_s, 0.0)
            self._links.observe(flow.source, flow.target, flow.num_bytes - HEADER_NBYTES, payload_s)
        return max(end_s, arrival.last_byte_s)


def _make_headers(outbox: Sequence[Message]) -> dict[Packet, Header]:
    """Returns the header of each distinct packet. Raises for packets that cannot be sent."""
    packets = dict.fromkeys(message.packet for message in outbox)
    downloads = Downloads(packets)  # copies GPU packets to the host, which computes the checksums
    return {packet: parse_header(downloads.get_packet(packet).header()) for packet in packets}


def _match_messages(outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
    """Returns ``outbox`` in the order of ``expected``. Raises ValueError if either has one too many."""
    queues: dict[tuple[int, int, str], deque[Message]] = defaultdict(deque)
    for message in outbox:
        queues[message.source, message.target, message.kind].append(message)
    matched = []
    for expect in expected:
        queue = queues[expect.source, expect.target, expect.kind]
        if not queue:
            raise ValueError(
                f"exchange: no node sends the {expect}; a process group would wait until its timeout"
            )
        matched.append(queue.popleft())
    for (source, target, kind), queue in queues.items():
        if queue:
            raise ValueError(
                f"exchange: no node expects the {kind} from node {source} to node {target}; "
                "a process group would wait until its timeout"
            )
    return matched
