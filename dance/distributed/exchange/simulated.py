"""Messages between nodes of one process, over modelled access links, on a virtual clock.

The model is deterministic. A message starts when both ends are ready (gloo's rendezvous). It leaves over the
sender's access link after earlier messages, takes the delays of both links, and arrives over the receiver's
link after messages that began to arrive earlier. Both links work at once: a message is passed on before it is
complete.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dance.bandwidth import Links
from dance.codecs import HEADER_NBYTES
from dance.codecs.header import parse_header
from dance.codecs.packet import Packet
from dance.distributed.exchange.message import CONTROL, Expected, Message, check_boxes
from dance.distributed.exchange.traffic import Meters, Traffic, raw_nbytes
from dance.errors import FrameError, PeerError

_BACKLOG = 64  # deliveries that a meter keeps until it is read; it fits the last 24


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
        self.lost: frozenset[int] = frozenset()  # the training loop sets it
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
        """See `Exchange.deliver`. Raises ValueError if ``outbox`` and ``expected`` do not match."""
        check_boxes(outbox, expected, self.nodes, self.num_nodes)
        sent: dict[tuple[int, int, str], deque[Message]] = {}
        for message in outbox:
            message.packet.sender = message.source
            sent.setdefault((message.source, message.target, message.kind), deque()).append(message)
        # Raises for packets that cannot be sent. Checksums of a packet for several nodes are computed once.
        packets = {id(message.packet): message.packet for message in outbox}
        headers = {key: parse_header(packet.header()) for key, packet in packets.items()}
        pairs = []
        for expect in expected:
            queue = sent.get((expect.source, expect.target, expect.kind))
            if not queue:
                raise ValueError(
                    f"exchange: no node sends the {expect}; a process group would wait until its timeout"
                )
            pairs.append((queue.popleft(), expect))
        left = next((message for queue in sent.values() for message in queue), None)
        if left is not None:
            raise ValueError(
                f"exchange: no node expects the {left.kind} from node {left.source} to node {left.target}; "
                "a process group would wait until its timeout"
            )
        for message in outbox:
            raw_bytes = raw_nbytes(message.packet.numel, message.packet.dtype)
            self.counts.sent(message.source, message.kind, message.packet.nbytes, raw_bytes)
        self._move([(message.source, message.target, message.packet.nbytes) for message in outbox])
        received, error = [], None
        for message, expect in pairs:
            packet = message.packet
            num_bytes, raw_bytes = packet.nbytes, raw_nbytes(packet.numel, packet.dtype)
            try:
                header = headers[id(packet)]
                expect.check(header)
                if packet.shape != tuple(expect.shape):
                    as_expected = expect.codec, expect.shape, expect.dtype
                    packet = Packet.from_parts(header, packet.payload, expect=as_expected)
            except (FrameError, PeerError) as refused:
                error = error or refused
                if not expect.drains(num_bytes - HEADER_NBYTES):
                    num_bytes = raw_bytes = HEADER_NBYTES
            self.counts.received(expect.target, expect.kind, num_bytes, raw_bytes)
            received.append(replace(message, packet=packet))
        if error is not None:
            raise error
        return received

    def any(self, flag: bool) -> bool:
        """See `Exchange.any`. One call stands for all nodes; bytes are counted as over a process group."""
        others = [node for node in range(1, self.num_nodes) if node not in self.lost]
        for flows in ([(node, 0, 1) for node in others], [(0, node, 1) for node in others]):
            for source, target, _ in flows:
                self.counts.sent(source, CONTROL, 1, 1)
                self.counts.received(target, CONTROL, 1, 1)
            self._move(flows, metered=False)
        return flag

    def elapsed_s(self, node: int) -> float:
        return self._clock_s[node]

    def compute(self, node: int, seconds: float, share: float = 0.0) -> None:
        for what, value in (("seconds", seconds), ("a share", share)):
            if not value >= 0.0:
                raise ValueError(f"exchange: expected {what} of at least 0, got {value}")
        if self._computing is not None:
            seconds = share * self._computing(node, self.round) if share else 0.0
        self._clock_s[node] += seconds

    def state_dict(self) -> dict[str, Any]:
        """Returns the clocks; counts and meters have their own `state_dict`."""
        clocks = {"clock_s": self._clock_s, "up_free_s": self._up_free_s, "down_free_s": self._down_free_s}
        return {name: list(seconds) for name, seconds in clocks.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if len(state["clock_s"]) != self.num_nodes:
            raise ValueError(
                f"exchange: expected clocks of {self.num_nodes} nodes, got {len(state['clock_s'])}"
            )
        self._clock_s, self._up_free_s, self._down_free_s = (
            [float(seconds) for seconds in state[name]] for name in ("clock_s", "up_free_s", "down_free_s")
        )

    def _move(self, flows: Sequence[tuple[int, int, int]], *, metered: bool = True) -> None:
        """Advances the clocks for messages (source, target, bytes) that are posted together."""
        up_start = list(self._up_free_s)
        arrivals = []
        ready_s = [max(self._clock_s[source], self._clock_s[target]) for source, target, _ in flows]
        # A message to a late target does not delay messages to others.
        for ready, order in sorted(zip(ready_s, range(len(flows)), strict=True)):
            source, target, num_bytes = flows[order]
            start = max(ready, up_start[source])
            up_start[source] = self._access.of(source).sent_s(start, num_bytes)
            delay = self._access.of(source).delay_s + self._access.of(target).delay_s
            arrivals.append((start + delay, order, up_start[source] + delay, delay))
        ends = list(self._clock_s)
        # Receiving links serve messages in the order in which they begin to arrive. Time spent waiting for a
        # slow sender does not occupy them.
        for first, order, last, delay in sorted(arrivals):
            source, target, num_bytes = flows[order]
            begun = max(first, self._down_free_s[target])
            served = self._access.of(target).received_s(begun, num_bytes)
            self._down_free_s[target] = served
            end = max(served, last)
            ends[target] = max(ends[target], end)
            ends[source] = max(ends[source], up_start[source])
            if metered and num_bytes > HEADER_NBYTES:
                # Only the payload's own time, as over a process group: without header and queue.
                up_s = last - delay - self._access.of(source).sent_s(first - delay, HEADER_NBYTES)
                down_s = served - self._access.of(target).received_s(begun, HEADER_NBYTES)
                self._links.observe(source, target, num_bytes - HEADER_NBYTES, delay + max(up_s, down_s, 0.0))
        self._up_free_s = up_start
        self._clock_s = ends
