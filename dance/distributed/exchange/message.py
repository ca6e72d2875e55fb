"""Messages, descriptions of expected messages, and the interface `Exchange` that delivers them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from dance.codecs import Codec
from dance.codecs.header import Header
from dance.codecs.packet import Packet
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.pcie import move_packet
from dance.distributed.exchange.traffic import Meters, Traffic
from dance.distributed.groups.timeouts import should_drain
from dance.errors import FrameError, PeerError

CONTROL = "control"  # the kind of the bytes that `Exchange.any` sends


@dataclass(frozen=True, kw_only=True)
class Message:
    """One packet from node ``source`` to node ``target``; ``kind`` is its purpose, such as "gossip"."""

    source: int
    target: int
    kind: str
    packet: Packet


@dataclass(frozen=True, kw_only=True)
class Expected:
    """A message that ``target`` expects from ``source``; ``codec`` and ``round`` None accept any.

    With a CUDA ``device`` the packet arrives on that GPU, to be decoded there, if this build has the kernels.
    """

    source: int
    target: int
    kind: str
    shape: tuple[int, ...]
    dtype: str = "float32"
    codec: Codec | None = None
    round: int | None = None
    device: torch.device | str | None = None

    def drains(self, payload_nbytes: int) -> bool:
        """Returns whether to receive and drop a rejected payload, so that its sender is not blocked.

        That is done unless the payload is much larger than the expected tensor.
        """
        return should_drain(payload_nbytes, math.prod(self.shape))

    def check(self, header: Header) -> None:
        """Raises PeerError if ``header`` is that of another packet."""
        if header.sender != self.source:
            raise PeerError(f"{self}: the packet says that it is from node {header.sender}")
        if self.round is not None and header.round != self.round:
            raise PeerError(
                f"{self}: the packet is of round {header.round}; are all nodes at the same round?"
            )
        try:
            header.check((self.codec, self.shape, self.dtype))
        except FrameError as error:
            raise PeerError(f"{self}: {error}") from error

    def __str__(self) -> str:
        when = "" if self.round is None else f" of round {self.round}"
        return f"{self.kind}{when} from node {self.source} to node {self.target}"


class Exchange(Protocol):
    """Delivers messages between nodes, one phase at a time; nothing else knows in which process a node is."""

    @property
    def nodes(self) -> tuple[int, ...]:
        """The ids of the nodes that live in this process."""

    @property
    def num_nodes(self) -> int:
        """The number of nodes in all processes."""

    @property
    def counts(self) -> Traffic: ...

    @property
    def links(self) -> Meters:
        """A meter for each (source, target) that has delivered a message to a node of this process."""

    def deliver(self, outbox: Sequence[Message], expected: Sequence[Expected]) -> list[Message]:
        """Sends ``outbox`` and returns the received messages, in the order of ``expected``.

        All nodes call it together, with messages of nodes in this process only. Messages with equal source,
        target and kind are matched in order. Received packets are read-only and valid until the next delivery
        with the same source, target and kind; their ``sender`` is the source. Raises FrameError or PeerError
        for a packet that is broken or not as expected, after all other messages have arrived, so that the
        receiver can continue. Rejected messages are counted, too.
        """

    def any(self, flag: bool) -> bool:
        """Returns whether any node raised ``flag``; all nodes call it together."""

    def elapsed_s(self, node: int) -> float:
        """Returns seconds since the start, by the node's own clock."""

    def compute(self, node: int, seconds: float, share: float = 0.0) -> None:
        """Advances a virtual clock of the node by ``seconds`` of computing.

        A clock that models computing uses ``share`` instead: the part of the node's training in this round.
        """


def make_received(expect: Expected, packet: Packet) -> Message:
    """Returns the message that answers ``expect``, with its checked ``packet`` on the expected device."""
    if expect.device is not None:
        device = torch.device(expect.device)
        if device.type == "cuda" and device.index is None:
            device = torch.device("cuda", torch.cuda.current_device())
        # `coding_device` is the CPU if the codecs cannot run on ``device``.
        packet = move_packet(packet, coding_device(device))
    return Message(source=expect.source, target=expect.target, kind=expect.kind, packet=packet)


def check_boxes(
    outbox: Sequence[Message], expected: Sequence[Expected], nodes: Sequence[int], num_nodes: int
) -> None:
    """Raises ValueError for messages that this process cannot send or receive."""
    local_nodes = set(nodes)

    def check_ends(action: str, kind: str, node: int, peer: int) -> None:
        if node not in local_nodes:
            raise ValueError(
                f"exchange: cannot {action} {kind!r} for node {node}; nodes of this process are "
                f"{sorted(local_nodes)}"
            )
        if not 0 <= peer < num_nodes or peer == node:
            raise ValueError(
                f"exchange: node {node} cannot {action} {kind!r} with node {peer} of {num_nodes}"
            )

    for message in outbox:
        check_ends("send", message.kind, message.source, message.target)
    for expect in expected:
        check_ends("receive", expect.kind, expect.target, expect.source)
