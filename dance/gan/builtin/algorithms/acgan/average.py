"""The mean of one vector per worker, through the hub, compressed both ways with error feedback.

    worker:  e_i += x_i;  q_i = C(e_i);  e_i -= q_i;  send q_i to the hub
    hub:     u = e_s + mean of q_i;  p = C(u);  e_s = u - p;  send p to all
    all:     take p for the mean

The compression error stays in e_i and e_s and is sent later (Karimireddy et al. 2019, both ways as in
Tang et al. 2019). With codec none p is the mean itself. Models travel as differences to the last average:

    x_i = P_i - ref;  ref += the mean of x;  P_i = ref

The workers are `network.d_ids`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

import dance
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.exchange import Message
from dance.distributed.pcie import move_packet
from dance.distributed.pieces import divide_exactly
from dance.gan.builtin.algorithms.acgan.gossip import MOMENT
from dance.gan.builtin.algorithms.network import Edge, Network, address_packets
from dance.gan.builtin.config import HUB
from dance.gan.builtin.steps.node import DNode, GNode
from dance.gan.builtin.steps.packets import decode_packet
from dance.gan.skew import SIZE, Sketcher, skew

SKETCH = "sketch"


class FeedbackAverage:
    """Averages vectors of `numel` elements as messages of one `kind`; `followers` get the mean, too.

    While `measures` is set (at all nodes alike), workers also send a sketch of their vectors, from which the
    hub computes the `skew` of the last two averages (gan/skew.py); it is None until there are two.

    Args:
        reply_kind: The kind of the hub's messages, if they have their own codec.
        num_moments: How many second moments are sent along, uncompressed; `moment` is their last mean.
        every: The rounds between two averages.
        feedback: Whether to keep residuals. If not, `last_packets` has each sender's last packet.
        worker_key: The key that seeds the rounding of the workers' packets; `kind` by default.
        hub_key: The same for the hub's packets.
    """

    def __init__(
        self,
        network: Network,
        numel: int,
        kind: str,
        *,
        reply_kind: str | None = None,
        followers: Sequence[int] = (),
        num_moments: int = 0,
        every: int = 1,
        feedback: bool = True,
        worker_key: str | None = None,
        hub_key: str | None = None,
    ) -> None:
        self.network = network
        self.numel = numel
        self.num_moments = num_moments
        self.every = every
        self.kind = kind
        self.reply_kind = reply_kind or kind
        self.worker_key = worker_key or kind
        self.hub_key = hub_key or kind
        self.followers = list(followers)
        self.residuals: dict[int, Tensor] = {}
        if feedback:
            for node in {HUB, *network.d_ids} & network.local_nodes:
                self.residuals[node] = torch.zeros(numel, device=network.device)
        self.last_packets: dict[int, Packet] = {}
        self.moment: Tensor | None = None
        self.measures = False
        self._sketcher: Sketcher | None = None
        self.skew: float | None = None
        self.sketches: Tensor | None = None  # at the hub: those of the last average

    def mean(
        self,
        vectors: Mapping[int, Tensor],
        turn: int,
        *,
        moments: Mapping[int, Tensor] | None = None,
        weights: Mapping[int, float] | None = None,
    ) -> Tensor | None:
        """Returns the mean of the workers' vectors, as every node of this process knows it.

        All nodes call it together. `vectors` and `moments` are those of this process's workers. `turn` is
        a number that no other average of this kind has. weights: of the workers; None: all count equally.
        Returns None if this process has neither the hub nor a node that gets the mean.
        """
        network = self.network
        vectors = {node: vector.to(network.device) for node, vector in vectors.items()}
        outbox = self._encode_at_workers(vectors, moments, turn)
        inbox = self._deliver(self.kind, outbox, [(node, HUB) for node in network.d_ids], turn)

        targets = [*self.followers, *network.d_ids]
        edges = [(HUB, node) for node in targets]
        if HUB in network.local_nodes:
            reply = self._reduce_at_hub(inbox, turn, weights)
            self._deliver(self.reply_kind, address_packets(HUB, targets, reply), edges, turn)
        else:
            inbox = self._deliver(self.reply_kind, [], edges, turn)
            reply = {message.kind: message.packet for message in inbox}  # equal at all receivers
        if not reply:
            return None
        self.moment = decode_packet(reply[MOMENT], network.device) if self.num_moments else None
        return decode_packet(reply[self.reply_kind], network.device)

    def _encode_at_workers(
        self, vectors: Mapping[int, Tensor], moments: Mapping[int, Tensor] | None, turn: int
    ) -> list[Message]:
        """Returns the local workers' messages to the hub: vectors, second moments and sketches."""
        network = self.network
        if not self.measures:
            self._sketcher = None
        elif vectors and self._sketcher is None:  # equal at all nodes and for all averages
            seed = derive_seed(network.seed, 0, HUB, SKETCH, "draw")
            self._sketcher = Sketcher(self.numel, seed, network.device)
        outbox: list[Message] = []
        for node, vector in vectors.items():
            packets = {self.kind: self._encode(self.kind, vector, node, [HUB], turn)}
            if moments is not None and self.num_moments:
                packets[MOMENT] = network.packet(MOMENT, moments[node], node, [HUB], turn)
            if self._sketcher is not None:
                with network.charge_time(node):
                    sketch = self._sketcher(vector)
                packets[SKETCH] = network.packet(SKETCH, sketch, node, [HUB], turn)
            outbox += address_packets(node, [HUB], packets)
        return outbox

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors = {"residual": self.residuals[node]} if node in self.residuals else {}
        if node == HUB and self.sketches is not None:
            tensors["sketches"] = self.sketches
            return tensors, {"ids": self.network.d_ids}  # of the sketches, in their order
        return tensors, {}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        if node in self.residuals:
            self.residuals[node].copy_(tensors["residual"])
        if node == HUB and "sketches" in tensors:
            # Sketches can be compared with the next ones only if the workers are still the same.
            sketches = tensors["sketches"]
            saved_ids = meta.get("ids", self.network.all_d_ids)
            if saved_ids == self.network.d_ids and len(sketches) == len(self.network.d_ids):
                self.sketches = sketches.clone()
            else:
                self.sketches = None

    def admit(self, nodes: Collection[int]) -> None:
        """Clears the residuals of joining nodes, which have copied the state of a peer."""
        for node in nodes:
            if node in self.residuals:
                self.residuals[node].zero_()

    def _encode(self, kind: str, vector: Tensor, source: int, targets: Sequence[int], turn: int) -> Packet:
        codec = self.network.codec(kind, self.numel, source, targets, turn, every=self.every)
        residual = self.residuals.get(source)
        key = self.hub_key if source == HUB else self.worker_key
        packet = self.network.packet(
            kind, vector, source, targets, turn, codec=codec, residual=residual, key=key
        )
        if residual is None:
            self.last_packets[source] = packet
        return packet

    def _reduce_at_hub(
        self,
        inbox: Sequence[Message],
        turn: int,
        weights: Mapping[int, float] | None,
    ) -> dict[str, Packet]:
        """Returns the hub's packets for all: the mean, and that of the second moments. Updates the skew."""
        messages: dict[str, list[Message]] = defaultdict(list)
        for message in inbox:
            messages[message.kind].append(message)
        with self.network.charge_time(HUB):
            total = torch.zeros(self.numel, device=self.network.device)
            for message in messages[self.kind]:
                weight = 1.0 if weights is None else weights[message.source]
                dance.decode(move_packet(message.packet, total.device), out=total, add=True, weight=weight)
            if weights is None:
                divide_exactly(total, len(messages[self.kind]))
        packets = {self.reply_kind: self._encode(self.reply_kind, total, HUB, self.network.d_ids, turn)}
        if messages[MOMENT]:
            mean = torch.stack([decode_packet(message.packet) for message in messages[MOMENT]]).mean(0)
            packets[MOMENT] = self.network.packet(MOMENT, mean, HUB, self.network.d_ids, turn)
        if self.measures:
            old_sketches = self.sketches
            self.sketches = torch.stack([decode_packet(message.packet) for message in messages[SKETCH]])
            self.skew = None if old_sketches is None else skew(old_sketches, self.sketches)
        return packets

    def _deliver(
        self, kind: str, outbox: Sequence[Message], edges: Sequence[Edge], turn: int
    ) -> list[Message]:
        """Sends `outbox`, and returns the messages that local nodes receive along `edges`."""
        network = self.network
        expected = []
        for edge in edges:
            expected += network.describe_incoming(kind, [edge], (self.numel,), turn)
            if self.num_moments:
                expected += network.describe_incoming(MOMENT, [edge], (self.num_moments,), turn)
            _, target = edge
            if self.measures and target == HUB:
                expected += network.describe_incoming(SKETCH, [edge], (SIZE,), turn)
        # Rare messages always carry the link reports that "auto" needs; None leaves it to the schedule.
        reports = network.is_auto if self.every > 1 else None
        return network.deliver(outbox, expected, turn, edges, reports=reports)


class ModelAverage:
    """Averages models as differences to `reference`, the last average, or without `deltas` as they are.

    All nodes hold the same reference, so one per process is enough; `w` and `theta` are views of it. The
    other options are those of `FeedbackAverage`.
    """

    def __init__(
        self,
        network: Network,
        w: Tensor,
        theta: Tensor,
        *,
        kind: str = "delta",
        reply_kind: str | None = None,
        deltas: bool = True,
        followers: Sequence[int] = (),
        num_moments: int = 0,
        every: int = 1,
    ) -> None:
        self.deltas = deltas
        self.reference = torch.cat([w.to(network.device), theta.to(network.device)])
        self.w, self.theta = torch.split(self.reference, [len(w), len(theta)])
        self.average = FeedbackAverage(
            network,
            len(self.reference),
            kind,
            reply_kind=reply_kind,
            followers=followers,
            num_moments=num_moments,
            every=every,
            feedback=deltas,
            # Whole models and their average are rounded independently.
            worker_key=kind if deltas else f"{kind}.{HUB}",
            hub_key=kind if deltas else reply_kind,
        )

    def exchange(
        self,
        generators: Mapping[int, GNode],
        discriminators: Mapping[int, DNode],
        turn: int,
        *,
        moments: Mapping[int, Tensor] | None = None,
        weights: Mapping[int, float] | None = None,
    ) -> None:
        """Sets the workers to the new average. The options are those of `FeedbackAverage.mean`."""
        if not self.deltas:
            self.reference.zero_()
        vectors = {}
        for node, discriminator in discriminators.items():
            model = torch.cat([generators[node].net.theta, discriminator.net.theta])
            vectors[node] = model.to(self.reference).sub_(self.reference)
        mean = self.average.mean(vectors, turn, moments=moments, weights=weights)
        self.average.last_packets.clear()
        assert mean is not None  # every node receives it
        self.reference += mean
        self.copy_to_workers(generators, discriminators, discriminators.keys())

    def copy_to_workers(
        self, generators: Mapping[int, GNode], discriminators: Mapping[int, DNode], nodes: Collection[int]
    ) -> None:
        """Sets those of the workers that are among `nodes` to the last average."""
        for node, discriminator in discriminators.items():
            if node in nodes:
                generators[node].net.theta.copy_(self.w)
                discriminator.net.theta.copy_(self.theta)

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = self.average.state(node)
        return {"reference": self.reference, **tensors}, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        self.reference.copy_(tensors["reference"])
        self.average.restore(node, tensors, meta)

    def admit(self, nodes: Collection[int]) -> None:
        self.average.admit(nodes)
