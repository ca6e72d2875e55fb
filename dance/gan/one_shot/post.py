"""Carries messages between the hub and the nodes, in processes or over simulated links."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from dance.codecs.packet import Packet
from dance.distributed.exchange import Exchange, Expected, Message
from dance.gan.builtin.config import HUB
from dance.gan.one_shot.messages import Form, Packets

Edge = tuple[int, int]  # source and target


class Post:
    """All processes make each call together, with the messages of their own nodes.

    Received packets are valid until the next ones of their kind. `codecs` has, by sender and kind, the codec
    of the last packet.
    """

    def __init__(self, exchange: Exchange) -> None:
        self.exchange = exchange
        self.codecs: dict[int, dict[str, str]] = defaultdict(dict)

    @property
    def has_hub(self) -> bool:
        return HUB in self.exchange.nodes

    @property
    def nodes(self) -> list[int]:
        """All nodes that are not lost, without the hub."""
        return [node for node in range(1, self.exchange.num_nodes) if node not in self.exchange.lost]

    @property
    def local_nodes(self) -> list[int]:
        """Those of `nodes` that live in this process."""
        return sorted(set(self.exchange.nodes) - self.exchange.lost - {HUB})

    def to_hub(self, messages: Mapping[int, Packets], forms: Mapping[int, Form]) -> dict[int, Packets]:
        """Sends a message from each node in `forms`. Returns them at the hub, and nothing elsewhere."""
        outbox = {(node, HUB): message for node, message in messages.items()}
        inbox = self._deliver(outbox, {(node, HUB): form for node, form in forms.items()})
        return {node: message for (node, _), message in inbox.items()}

    def from_hub(self, messages: Mapping[int, Packets], forms: Mapping[int, Form]) -> dict[int, Packets]:
        """Sends a message to each node in `forms`. Returns those of this process's nodes."""
        outbox = {(HUB, node): message for node, message in messages.items()}
        inbox = self._deliver(outbox, {(HUB, node): form for node, form in forms.items()})
        return {node: message for (_, node), message in inbox.items()}

    def _deliver(
        self, messages: Mapping[Edge, Packets], forms: Mapping[Edge, Form]
    ) -> dict[Edge, dict[str, Packet]]:
        outbox = []
        for (source, target), message in messages.items():
            for kind, packet in message.items():
                outbox.append(Message(source=source, target=target, kind=kind, packet=packet))
                self.codecs[source][kind] = str(packet.codec)
        expected = []
        for (source, target), form in forms.items():
            if target in self.exchange.nodes:
                for kind, (codec, shape) in form.items():
                    expected.append(
                        Expected(source=source, target=target, kind=kind, shape=tuple(shape), codec=codec)
                    )
        inbox: dict[Edge, dict[str, Packet]] = defaultdict(dict)
        for arrival in self.exchange.deliver(outbox, expected):
            inbox[arrival.source, arrival.target][arrival.kind] = arrival.packet
        return inbox

    @contextmanager
    def charge_time(self, node: int, share: float = 0.0) -> Iterator[None]:
        """Charges the block's time to a simulated clock, or else its `share` of `--compute`."""
        start_s = time.perf_counter()
        yield
        self.exchange.compute(node, time.perf_counter() - start_s, share)
