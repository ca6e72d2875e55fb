"""Messages between the nodes of a run: choosing codecs, encoding, delivery, checks and decoding.

Where the config says "auto", a policy at each sender chooses the codecs by the bandwidth of its links. A link
is measured at its receiving end, so receivers report to senders every `REPORT_EVERY` rounds: eight numbers
beside other messages, 96 bytes with their header, counted as the kind "link".
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import astuple, fields, replace
from typing import Any

import torch
from torch import Tensor

import dance
from dance.bandwidth import LinkEstimate, LinkInfo, LinkMeter
from dance.codecs import Codec, Lossless
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.device_packets import coding_device
from dance.distributed.exchange import Exchange, Expected, Message
from dance.distributed.members import OutlierError, outliers, size_of
from dance.distributed.pcie import move_packet
from dance.gan.config import POINT, RunConfig, codec_text
from dance.gan.config.process import node_device
from dance.policy import Auto, Send

Edge = tuple[int, int]  # (source, target)

HUB = 0
NONE, FP16 = dance.codec("none"), dance.codec("fp16")
_CPU = torch.device("cpu")
LINK = "link"
REPORT_EVERY = 5
_LINK_NUMEL = len(fields(LinkEstimate))
_MAX_RATE = 1e30  # stands for an unlimited link's rate: a packet holds no infinity

_ROUND_MS = 100.0  # the time budget of a round, unless the config sets one
# Candidates of "auto" by kind of message, least lossy first. Images do not tolerate sign; gossip through a
# hub does not tolerate 1 % top-k (it ends in NaN); a model that replaces another, or half of it, tolerates
# nothing coarser than int8; with error feedback a gradient tolerates int4 and a difference of models sign.
_MODEL = ("none", "fp16", "int8")
_CANDIDATES = {
    "image": (*_MODEL, "int4"),
    "feedback": (*_MODEL, "sign:block=image"),
    "gossip": (*_MODEL, "sign"),
    **dict.fromkeys(("delta", "step", "g-gossip"), (*_MODEL, "int4", "sign")),
    **dict.fromkeys(("d-gradient", "g-gradient", "expert"), (*_MODEL, "int4")),
}


class Network:
    """The nodes of a run and their messages. `local_nodes` are those of this process.

    G-Nodes, or the hub, have the ids `g_ids`, which come first; D-Nodes, or workers, have `all_d_ids`, and
    `d_ids` are those that are not lost. A new network is made when a node is lost or returns.
    `texts` names the codec of each kind of message, "auto" included; `fixed` has all but those of "auto".
    Other kinds travel uncompressed, and without link reports.
    """

    def __init__(self, config: RunConfig, exchange: Exchange, image_numel: int) -> None:
        self.exchange = exchange
        self.device = coding_device(node_device(config))
        """Where images, gradients and weights are encoded and decoded, and their residuals are kept."""
        self.local_nodes = frozenset(exchange.nodes) - exchange.lost
        self.seed = config.seed
        self.g_ids = list(range(config.num_nodes - config.d_nodes))
        self.all_d_ids = list(range(len(self.g_ids), config.num_nodes))
        self.d_ids = [node for node in self.all_d_ids if node not in exchange.lost]
        self.texts = {kind: config.codec_of(kind, image_numel) for kind in config.spec.kinds(config)}
        self.fixed = {k: codec_named(text, image_numel) for k, text in self.texts.items() if text != "auto"}
        candidates = _CANDIDATES if image_numel > POINT else {**_CANDIDATES, "image": _MODEL}
        self.candidates = {
            kind: tuple(codec_text(text, image_numel) for text in candidates.get(kind, _MODEL))
            for kind in self.texts
        }
        # Messages that follow each other share a round's time equally.
        self.budget_s = (config.round_ms or _ROUND_MS) / 1e3 / config.spec.phases(config)
        self._outlier = config.outlier
        self.policies: dict[int, Auto] = {}
        self.used: dict[int, dict[str, str]] = {}
        # By node and target: the link between them, as the target measured it.
        self.reported: dict[int, dict[int, LinkEstimate]] = {}
        for node in exchange.nodes:
            self.forget(node)

    @property
    def is_auto(self) -> bool:
        """Returns whether a policy chooses any codec; equal at all nodes of a run."""
        return any(kind not in self.fixed for kind in self.texts)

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

        edges: those of the whole run, identical at every node. outgoing: the tensors that local nodes send.
        every, codec: as in `packet`. reports: as in `deliver`.
        """
        reports = reports if kind in self.texts else False
        outbox = [
            self.message(kind, tensor, *edge, round_index, every=every, codec=codec)
            for edge, tensor in outgoing.items()
        ]
        expected = self.expected(kind, edges, shape, round_index)
        if codec is not None:
            expected = [replace(each, codec=codec) for each in expected]
        return self.decoded(self.deliver(outbox, expected, round_index, edges, reports=reports), device)

    def to_hub(
        self,
        kind: str,
        tensors: Mapping[int, Tensor],
        shape: Sequence[int],
        round_index: int = 0,
        **options: Any,
    ) -> dict[int, Tensor]:
        """Calls `transfer` from every D-Node to the hub; tensors are by D-Node."""
        outgoing = {(node, HUB): tensor for node, tensor in tensors.items()}
        edges = [(node, HUB) for node in self.d_ids]
        arrived = self.transfer(kind, outgoing, edges, shape, round_index, **options)
        return {node: tensor for (node, _), tensor in arrived.items()}

    def from_hub(
        self,
        kind: str,
        tensors: Mapping[int, Tensor],
        shape: Sequence[int],
        round_index: int = 0,
        **options: Any,
    ) -> dict[int, Tensor]:
        """Calls `transfer` from the hub to every D-Node; tensors are by D-Node."""
        outgoing = {(HUB, node): tensor for node, tensor in tensors.items()}
        edges = [(HUB, node) for node in self.d_ids]
        arrived = self.transfer(kind, outgoing, edges, shape, round_index, **options)
        return {node: tensor for (_, node), tensor in arrived.items()}

    def decoded(self, inbox: Sequence[Message], device: torch.device = _CPU) -> dict[Edge, Tensor]:
        """Decodes messages of one kind, by edge, and charges the time to the targets' clocks."""
        arrived = {}
        for message in inbox:
            with self.computing(message.target):
                arrived[message.source, message.target] = content(message.packet, device)
        return arrived

    # ---- the steps of `transfer`, for messages of several kinds that travel together -----------------------

    def codec(
        self, kind: str, numel: int, source: int, targets: Sequence[int], round_index: int, *, every: int = 1
    ) -> Codec:
        """Chooses the codec of one packet of `numel` elements from `source` to all of `targets`.

        The packet is sent once in `every` rounds and may use their whole time budget on the slowest link.
        """
        codec = self.fixed.get(kind)
        if codec is None:
            send = Send(
                kind=kind,
                target=",".join(map(str, targets)),
                round=round_index,
                numel=numel,
                links=[self._link(source, target) for target in targets],
                budget_s=self.budget_s * every,
            )
            codec = self.policies[source].choose(send)
        self.used[source][kind] = str(codec)
        return codec

    def message(
        self, kind: str, tensor: Tensor, source: int, target: int, round_index: int, **options: Any
    ) -> Message:
        """Encodes `tensor` for one target; do not change it before it is delivered. options: of `packet`."""
        # The seed depends on the target, so that messages to several targets are rounded independently.
        packet = self.packet(kind, tensor, source, [target], round_index, key=f"{kind}.{target}", **options)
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

        every: as in `codec`. codec: None takes that of `kind`. residual: the error feedback buffer, which is
        added to `tensor` and updated in place. key: determines the packet's seed; None: `kind`.
        """
        if codec is None and kind in self.texts:
            codec = self.codec(kind, tensor.numel(), source, targets, round_index, every=every)
        with self.computing(source):
            return encoded(tensor, codec or NONE, self.seed, round_index, source, key or kind, residual)

    def expected(
        self, kind: str, edges: Sequence[Edge], shape: Sequence[int], round_index: int
    ) -> list[Expected]:
        """Describes the messages that nodes of this process will receive along `edges`."""
        codec = self.fixed.get(kind) if kind in self.texts else NONE  # None: any that the sender chooses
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

        reports: whether link measurements are sent with them along `edges`, which cover the whole run; None:
        every fifth round, if a policy needs them.
        """
        if not (self.is_auto and round_index % REPORT_EVERY == 0 if reports is None else reports):
            return self._judged(self.exchange.deliver(outbox, expected))
        measured = [
            self.message(LINK, self._measured(target, source), source, target, round_index)
            for source, target in edges
            if source in self.local_nodes
        ]
        awaited = self.expected(LINK, edges, (_LINK_NUMEL,), round_index)
        inbox = self.exchange.deliver([*outbox, *measured], [*expected, *awaited])
        for message in inbox[len(expected) :]:
            values = content(message.packet).tolist()
            if values[0] > 0.0:
                named = dict(zip((each.name for each in fields(LinkEstimate)), values, strict=True))
                self.reported[message.target][message.source] = LinkEstimate(**named)
        return self._judged(inbox[: len(expected)])

    def _judged(self, inbox: list[Message]) -> list[Message]:
        """Returns the messages. Raises OutlierError if one is much larger than the others of its kind."""
        if self._outlier is not None:
            kinds = {message.kind for message in inbox} & {*self.texts}
            for kind in sorted(kinds - {"image"}):  # images are bounded anyway
                sizes = {message.source: size_of(message.packet) for message in inbox if message.kind == kind}
                if found := outliers(sizes, self._outlier):
                    raise OutlierError(found)
        return inbox

    # ---- clocks and state ----------------------------------------------------------------------------------

    @contextmanager
    def computing(self, *nodes: int, share: float = 0.0) -> Iterator[None]:
        """Charges the block's time to the clocks of `nodes`, an equal part to each.

        share: the block's fraction of a node's work in one round, for simulated compute times. `message` and
        `packet` charge their own time, so call them outside of the block.
        """
        began = time.perf_counter()
        yield
        seconds = (time.perf_counter() - began) / max(1, len(nodes))
        for node in nodes:
            self.exchange.compute(node, seconds, share)

    def forget(self, node: int) -> None:
        """Resets a node's policy and link measurements."""
        self.policies[node], self.used[node], self.reported[node] = Auto(self.candidates), {}, {}

    def state_dict(self, node: int) -> dict[str, Any]:
        """Returns the state that determines the codecs of a node's next messages."""
        reported = [[peer, vars(link)] for peer, link in sorted(self.reported[node].items())]
        return {
            "policy": self.policies[node].state_dict(),
            "used": dict(self.used[node]),
            "reported": reported,
        }

    def load_state_dict(self, node: int, state: Mapping[str, Any]) -> None:
        self.policies[node].load_state_dict(state["policy"])
        self.used[node] = dict(state["used"])
        lost = self.exchange.lost
        self.reported[node] = {
            int(peer): LinkEstimate(**link) for peer, link in state["reported"] if peer not in lost
        }

    def _link(self, source: int, target: int) -> LinkInfo:
        """Returns the link to a target as the target reported it, or else the measured reverse link."""
        # A link without a meter yet counts as an empty meter: the policy sends the smallest packet.
        return self.reported[source].get(target) or self.exchange.links.get((target, source), LinkMeter())

    def _measured(self, source: int, target: int) -> Tensor:
        meter = self.exchange.links.get((source, target))
        estimate = None if meter is None else meter.estimate()
        if estimate is None:
            return torch.zeros(_LINK_NUMEL)
        return torch.tensor([min(value, _MAX_RATE) for value in astuple(estimate)])


def addressed(source: int, targets: Collection[int], packets: Mapping[str, Packet]) -> list[Message]:
    """Returns the messages with `packets`, by kind, to every target."""
    return [
        Message(source=source, target=target, kind=kind, packet=packet)
        for target in targets
        for kind, packet in packets.items()
    ]


def encoded(
    tensor: Tensor,
    codec: Codec,
    run_seed: int,
    step: int,
    source: int,
    key: str,
    residual: Tensor | None = None,
) -> Packet:
    """Encodes a tensor of any device, with a seed derived from run, step, sender and key."""
    seed = derive_seed(run_seed, step, source, key, "packet")
    if residual is None:
        tensor = tensor.to(coding_device(tensor.device))
        if isinstance(codec, Lossless):  # it keeps NaN, for which other codecs raise
            dance.encode(tensor, NONE).check_finite()
        packet = dance.encode(tensor, codec, seed=seed)
    else:
        packet = dance.encode_feedback(tensor.to(residual.device), residual, codec, seed=seed)
    packet.sender = source
    packet.round = step
    return packet


def content(packet: Packet, device: torch.device = _CPU) -> Tensor:
    """Decodes a packet of any device into a new tensor on `device`."""
    out = torch.empty(packet.shape, device=device)
    dance.decode(move_packet(packet, device), out=out)
    if isinstance(packet.codec, Lossless) and not out.isfinite().all():
        raise dance.FrameError(f"node {packet.sender} sent values that are not finite")
    return out


def codec_named(text: str, image_numel: int) -> Codec:
    """Parses a codec's text, which may contain `block=image`."""
    return dance.codec(codec_text(text, image_numel))
