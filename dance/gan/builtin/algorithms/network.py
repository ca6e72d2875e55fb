"""Messages between the nodes of a run: choosing codecs, encoding, delivery, checks and decoding.

A message has a kind, such as "image" or "feedback", and carries a packet. An `Exchange` delivers messages,
between processes or over simulated links, and keeps a clock for each node.

Where the config says "auto", a policy at each sender chooses the codecs by the bandwidth of its links. A link
is measured at its receiving end, so receivers report to senders every `REPORT_EVERY` rounds: eight numbers
beside other messages, 96 bytes with their header, counted as the kind "link".
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import astuple, fields, replace
from typing import Any, TypedDict

import torch
from torch import Tensor

from dance.bandwidth import LinkEstimate, LinkInfo, LinkMeter
from dance.codecs import Codec
from dance.codecs.packet import Packet
from dance.distributed.device_packets import coding_device
from dance.distributed.exchange import Exchange, Expected, Message
from dance.distributed.members import OutlierError, outliers, size_of
from dance.gan.builtin.config import HUB, POINT_NUMEL, ROUND_MS, RunConfig
from dance.gan.builtin.config.image_blocks import codec_text
from dance.gan.builtin.config.process import node_device
from dance.gan.builtin.steps.packets import NONE, decode_packet, encode_packet, parse_image_codec
from dance.policy import Auto, Send
from dance.policy.base import ask

Edge = tuple[int, int]  # (source, target)

_CPU = torch.device("cpu")
LINK = "link"
REPORT_EVERY = 5
_LINK_NUMEL = len(fields(LinkEstimate))
_MAX_RATE = 1e30  # stands for an unlimited link's rate: a packet holds no infinity

# Candidates of "auto" by kind of message, least lossy first. Images do not tolerate sign; gossip through a
# hub does not tolerate 1 % top-k (it ends in NaN); a model that replaces another, or half of it, tolerates
# nothing coarser than int8; with error feedback a gradient tolerates int4 and a difference of models sign.
_FINE_CODECS = ("none", "bf16", "int8")
_CANDIDATES = {
    "image": (*_FINE_CODECS, "int4"),
    "feedback": (*_FINE_CODECS, "sign:block=image"),
    "gossip": (*_FINE_CODECS, "sign"),
    "delta": (*_FINE_CODECS, "int4", "sign"),
    "step": (*_FINE_CODECS, "int4", "sign"),
    "g-gossip": (*_FINE_CODECS, "int4", "sign"),
    "d-gradient": (*_FINE_CODECS, "int4"),
    "g-gradient": (*_FINE_CODECS, "int4"),
}


def _list_candidates(kind: str, image_numel: int) -> tuple[str, ...]:
    """Returns the codecs among which "auto" chooses for a kind of message."""
    candidates = _CANDIDATES.get(kind, _FINE_CODECS)
    if kind == "image" and image_numel <= POINT_NUMEL:  # These samples are points of a few coordinates.
        candidates = _FINE_CODECS
    return tuple(codec_text(text, image_numel) for text in candidates)


class NetworkState(TypedDict):
    """The part of a node's checkpoint that determines the codecs of its next messages."""

    policy: dict[str, Any]
    used: dict[str, str]
    reported: list[list[Any]]  # JSON pairs of a peer's id and the fields of its `LinkEstimate`


class Network:
    """The nodes of a run and their messages. A new network is made when a node is lost or returns.

    Attributes:
        device: Where images, gradients and weights are encoded and decoded, and their residuals are kept.
        local_nodes: The ids of the nodes in this process.
        g_ids: The ids of the G-Nodes, or of the hub. They come first.
        all_d_ids: The ids of the D-Nodes, or workers.
        d_ids: The ids of the D-Nodes that are not lost.
        codec_names: The name of the codec for each kind of message, which may be "auto". Other kinds travel
            uncompressed, and without link reports.
        fixed_codecs: The codec of each kind that is not "auto".
        last_codecs: The codec of the last message, by sender and kind.
        link_reports: The link as its target has measured it, by source and target.
    """

    def __init__(self, config: RunConfig, exchange: Exchange, image_numel: int) -> None:
        self.exchange = exchange
        self.device = coding_device(node_device(config))
        self.local_nodes = frozenset(exchange.nodes) - exchange.lost
        self.seed = config.seed
        self.g_ids = list(range(config.num_nodes - config.d_nodes))
        self.all_d_ids = list(range(len(self.g_ids), config.num_nodes))
        self.d_ids = [node for node in self.all_d_ids if node not in exchange.lost]
        self.codec_names = {kind: config.codec_of(kind, image_numel) for kind in config.spec.kinds(config)}
        self.fixed_codecs = {
            kind: parse_image_codec(text, image_numel)
            for kind, text in self.codec_names.items()
            if text != "auto"
        }
        self.candidates = {kind: _list_candidates(kind, image_numel) for kind in self.codec_names}
        # Messages that follow each other share a round's time equally.
        round_ms = config.round_ms or ROUND_MS
        self.budget_s = round_ms / 1e3 / config.spec.phases(config)
        self._outlier_factor = config.outlier
        self.policies: dict[int, Auto] = {}
        self.last_codecs: dict[int, dict[str, str]] = {}
        self.link_reports: dict[int, dict[int, LinkEstimate]] = {}
        for node in exchange.nodes:
            self.forget(node)

    @property
    def is_auto(self) -> bool:
        """Returns whether a policy chooses any codec; equal at all nodes of a run."""
        return any(kind not in self.fixed_codecs for kind in self.codec_names)

    def transfer(
        self,
        kind: str,
        outgoing: Mapping[Edge, Tensor],
        edges: Sequence[Edge],
        shape: Sequence[int],
        round_index: int,
        *,
        every: int = 1,
        codec: Codec | None = None,
        reports: bool | None = None,
        device: torch.device = _CPU,
    ) -> dict[Edge, Tensor]:
        """Sends a tensor along each edge and returns those that arrived here, as new tensors on `device`.

        `edges` are those of the whole run, identical at every node, and `outgoing` has the tensors that local
        nodes send. See `packet` for `every` and `codec`, and `deliver` for `reports`.
        """
        if kind not in self.codec_names:
            reports = False
        outbox = [
            self.message(kind, tensor, source, target, round_index, every=every, codec=codec)
            for (source, target), tensor in outgoing.items()
        ]
        expectations = self.describe_incoming(kind, edges, shape, round_index)
        if codec is not None:
            expectations = [replace(expectation, codec=codec) for expectation in expectations]
        inbox = self.deliver(outbox, expectations, round_index, edges, reports=reports)
        return self.decode_inbox(inbox, device)

    def to_hub(
        self,
        kind: str,
        tensors: Mapping[int, Tensor],
        shape: Sequence[int],
        round_index: int = 0,
        *,
        every: int = 1,
        reports: bool | None = None,
        device: torch.device = _CPU,
    ) -> dict[int, Tensor]:
        """Calls `transfer` from every D-Node to the hub; tensors are by D-Node."""
        outgoing = {(node, HUB): tensor for node, tensor in tensors.items()}
        edges = [(node, HUB) for node in self.d_ids]
        tensors_by_edge = self.transfer(
            kind, outgoing, edges, shape, round_index, every=every, reports=reports, device=device
        )
        return {node: tensor for (node, _), tensor in tensors_by_edge.items()}

    def from_hub(
        self,
        kind: str,
        tensors: Mapping[int, Tensor],
        shape: Sequence[int],
        round_index: int = 0,
        *,
        codec: Codec | None = None,
        device: torch.device = _CPU,
    ) -> dict[int, Tensor]:
        """Calls `transfer` from the hub to every D-Node; tensors are by D-Node."""
        outgoing = {(HUB, node): tensor for node, tensor in tensors.items()}
        edges = [(HUB, node) for node in self.d_ids]
        tensors_by_edge = self.transfer(kind, outgoing, edges, shape, round_index, codec=codec, device=device)
        return {node: tensor for (_, node), tensor in tensors_by_edge.items()}

    def decode_inbox(self, inbox: Sequence[Message], device: torch.device = _CPU) -> dict[Edge, Tensor]:
        """Decodes messages of one kind, by edge, and charges the time to the targets' clocks."""
        tensors = {}
        for message in inbox:
            with self.charge_time(message.target):
                tensors[message.source, message.target] = decode_packet(message.packet, device)
        return tensors

    # ---- the steps of `transfer`, for messages of several kinds that travel together -----------------------

    def codec(
        self, kind: str, numel: int, source: int, targets: Sequence[int], round_index: int, *, every: int = 1
    ) -> Codec:
        """Chooses the codec of one packet of `numel` elements from `source` to all of `targets`.

        The packet is sent once in `every` rounds and may use their whole time budget on the slowest link.
        """
        codec = self.fixed_codecs.get(kind)
        if codec is None:
            send = Send(
                kind=kind,
                target=",".join(map(str, targets)),
                round=round_index,
                numel=numel,
                links=[self._estimate_link(source, target) for target in targets],
                budget_s=self.budget_s * every,
            )
            codec = ask(self.policies[source], send)
        self.last_codecs[source][kind] = str(codec)
        return codec

    def message(
        self,
        kind: str,
        tensor: Tensor,
        source: int,
        target: int,
        round_index: int,
        *,
        every: int = 1,
        codec: Codec | None = None,
    ) -> Message:
        """Encodes `tensor` for one target, as `packet` does. Do not change it before it is delivered."""
        # The seed depends on the target, so that messages to several targets are rounded independently.
        key = f"{kind}.{target}"
        packet = self.packet(kind, tensor, source, [target], round_index, every=every, codec=codec, key=key)
        return Message(source=source, target=target, kind=kind, packet=packet)

    def packet(
        self,
        kind: str,
        tensor: Tensor,
        source: int,
        targets: Sequence[int],
        round_index: int,
        *,
        every: int = 1,
        codec: Codec | None = None,
        residual: Tensor | None = None,
        key: str | None = None,
    ) -> Packet:
        """Encodes `tensor`, of any device, once for all `targets`; the time is charged to the sender's clock.

        Args:
            every: The packet is sent once in so many rounds, and may use the time budget of all of them.
            codec: Overrides the codec of `kind`.
            residual: The error feedback buffer, which is added to `tensor` and updated in place.
            key: Determines the packet's seed. The default is `kind`.
        """
        if codec is None:
            if kind in self.codec_names:
                codec = self.codec(kind, tensor.numel(), source, targets, round_index, every=every)
            else:
                codec = NONE
        if key is None:
            key = kind
        with self.charge_time(source):
            return encode_packet(tensor, codec, self.seed, round_index, source, key, residual)

    def describe_incoming(
        self, kind: str, edges: Sequence[Edge], shape: Sequence[int], round_index: int
    ) -> list[Expected]:
        """Describes the messages that nodes of this process will receive along `edges`."""
        # None: any that the sender chooses.
        codec = self.fixed_codecs.get(kind) if kind in self.codec_names else NONE
        return [
            Expected(
                source=source, target=target, kind=kind, shape=tuple(shape), codec=codec, round=round_index
            )
            for source, target in edges
            if target in self.local_nodes
        ]

    def deliver(
        self,
        outbox: Sequence[Message],
        expected: Sequence[Expected],
        round_index: int = 0,
        edges: Sequence[Edge] = (),
        *,
        reports: bool | None = None,
    ) -> list[Message]:
        """Delivers messages that travel together and returns those received, in the order of `expected`.

        `reports` says whether link measurements are sent with them along `edges`, which cover the whole run.
        By default they are sent every `REPORT_EVERY` rounds, if a policy needs them.
        """
        if reports is None:
            reports = self.is_auto and round_index % REPORT_EVERY == 0
        if reports:
            inbox = self._deliver_with_reports(outbox, expected, round_index, edges)
        else:
            inbox = self.exchange.deliver(outbox, expected)
        self._check_outliers(inbox)
        return inbox

    def _deliver_with_reports(
        self, outbox: Sequence[Message], expected: Sequence[Expected], round_index: int, edges: Sequence[Edge]
    ) -> list[Message]:
        """Adds a link report per edge to a delivery, stores those that arrive, and returns the rest."""
        reports = []
        for source, target in edges:
            if source in self.local_nodes:
                # A node measures the link on which it receives, which is the reverse of this edge.
                report = self._make_link_report(target, source)
                reports.append(self.message(LINK, report, source, target, round_index))
        expected_reports = self.describe_incoming(LINK, edges, (_LINK_NUMEL,), round_index)
        inbox = self.exchange.deliver([*outbox, *reports], [*expected, *expected_reports])
        for message in inbox[len(expected) :]:
            self._store_link_report(message)
        return inbox[: len(expected)]

    def _make_link_report(self, source: int, target: int) -> Tensor:
        """Returns the fields of a link's `LinkEstimate` as a vector, or zeros if there is none yet."""
        meter = self.exchange.links.get((source, target))
        estimate = None if meter is None or meter.is_provisional else meter.estimate()
        if estimate is None:
            return torch.zeros(_LINK_NUMEL)
        return torch.tensor([min(value, _MAX_RATE) for value in astuple(estimate)])

    def _store_link_report(self, message: Message) -> None:
        """Records the estimate in a peer's link report, unless the peer had none yet."""
        values = decode_packet(message.packet).tolist()
        rate = values[0]
        if rate > 0.0:
            names = [field.name for field in fields(LinkEstimate)]
            estimate = LinkEstimate(**dict(zip(names, values, strict=True)))
            self.link_reports[message.target][message.source] = estimate

    def _check_outliers(self, inbox: Sequence[Message]) -> None:
        """Raises OutlierError if the values of a message are much larger than in the others of its kind."""
        if self._outlier_factor is None:
            return
        kinds = {message.kind for message in inbox if message.kind in self.codec_names}
        kinds.discard("image")  # Images are bounded anyway.
        for kind in sorted(kinds):
            sizes = {message.source: size_of(message.packet) for message in inbox if message.kind == kind}
            outlier_nodes = outliers(sizes, self._outlier_factor)
            if outlier_nodes:
                raise OutlierError(outlier_nodes)

    # ---- clocks and state ----------------------------------------------------------------------------------

    @contextmanager
    def charge_time(self, node: int, share: float = 0.0) -> Iterator[None]:
        """Charges the block's time to the clock of `node`.

        `share` is the block's fraction of a node's work in one round, for simulated compute times. `message`
        and `packet` charge their own time, so call them outside of the block.
        """
        start_s = time.perf_counter()
        yield
        self.exchange.compute(node, time.perf_counter() - start_s, share)

    def forget(self, node: int) -> None:
        """Resets a node's policy and link measurements."""
        self.policies[node] = Auto(self.candidates)
        self.last_codecs[node] = {}
        self.link_reports[node] = {}

    def state_dict(self, node: int) -> NetworkState:
        """Returns the state that determines the codecs of a node's next messages."""
        links = [[peer, vars(link)] for peer, link in sorted(self.link_reports[node].items())]
        return {
            "policy": self.policies[node].state_dict(),
            "used": dict(self.last_codecs[node]),
            "reported": links,
        }

    def load_state_dict(self, node: int, state: NetworkState) -> None:
        """Restores a node's state, without the reports of peers that are now lost."""
        self.policies[node].load_state_dict(state["policy"])
        self.last_codecs[node] = dict(state["used"])
        self.link_reports[node] = {}
        for peer, link in state["reported"]:
            if peer not in self.exchange.lost:
                self.link_reports[node][int(peer)] = LinkEstimate(**link)

    def _estimate_link(self, source: int, target: int) -> LinkInfo:
        """Returns the link to a target as the target reported it, or else the measured reverse link."""
        if target in self.link_reports[source]:
            return self.link_reports[source][target]
        # A link without a meter yet counts as an empty meter: the policy sends the smallest packet.
        return self.exchange.links.get((target, source), LinkMeter())


def address_packets(source: int, targets: Collection[int], packets: Mapping[str, Packet]) -> list[Message]:
    """Returns the messages with `packets`, by kind, to every target."""
    messages = []
    for target in targets:
        for kind, packet in packets.items():
            messages.append(Message(source=source, target=target, kind=kind, packet=packet))
    return messages
