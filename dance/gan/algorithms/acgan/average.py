"""The mean of one vector per worker, through the hub, compressed both ways with error feedback.

    worker:  e_i += x_i;  q_i = C(e_i);  e_i -= q_i;  send q_i to the hub
    hub:     u = e_s + mean of q_i;  p = C(u);  e_s = u - p;  send p to all
    all:     take p for the mean

The compression error stays in e_i and e_s and is sent later (Karimireddy et al. 2019, both ways as in
Tang et al. 2019). With codec none p is the mean itself. Models travel as differences to the last average:

    x_i = P_i - ref;  ref += the mean of x;  P_i = ref
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

import dance
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.exchange import Message
from dance.distributed.pcie import move_packet
from dance.distributed.pieces import divide_exactly
from dance.gan.algorithms.acgan.gossip import MOMENT
from dance.gan.nodes.network import HUB, Edge, Network, addressed, content
from dance.gan.nodes.node import DNode, GNode
from dance.gan.skew import SIZE, Sketcher, skew

SKETCH = "sketch"


class FeedbackAverage:
    """Averages vectors of `numel` elements as messages of one `kind`; `followers` get the mean, too.

    down: the kind of the hub's messages, if they have their own codec. every: rounds between two averages.
    num_moments: second moments that are sent along, uncompressed; `moment` is their last mean. Without
    `feedback` no residuals are kept here, and `sent` has each worker's last packet. keys: the seed keys of
    the workers' and the hub's packets; None: `kind`. While `measures` is set (at all nodes alike), workers
    also send a sketch of their vectors, from which the hub computes the `skew` of the last two averages
    (gan/skew.py); it is None until there are two.
    """

    def __init__(
        self,
        network: Network,
        numel: int,
        kind: str,
        *,
        down: str | None = None,
        followers: Sequence[int] = (),
        num_moments: int = 0,
        every: int = 1,
        feedback: bool = True,
        keys: tuple[str, str] | None = None,
    ) -> None:
        self.network, self.numel, self.num_moments, self.every = network, numel, num_moments, every
        self.kind, self.down, self.keys = kind, down or kind, keys or (kind, kind)
        self.followers = list(followers)
        members = {HUB, *network.d_ids} & network.local_nodes if feedback else ()
        self.residuals = {node: torch.zeros(numel, device=network.device) for node in members}
        self.sent: dict[int, Packet] = {}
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
        receivers: Sequence[int] | None = None,
    ) -> Tensor | None:
        """Returns the mean of the workers' vectors, as every node of this process knows it.

        All nodes call it together. `vectors` and `moments` are those of this process's workers. `turn` is
        a number that no other average of this kind has. weights: of the workers that send a vector; None: all
        send one, and all count equally. receivers: the workers that get the mean; None: all.
        Returns None if this process has neither the hub nor a node that gets the mean.
        """
        network = self.network
        vectors = {node: vector.to(network.device) for node, vector in vectors.items()}
        senders = network.d_ids if weights is None else list(weights)
        receivers = network.d_ids if receivers is None else receivers
        if not self.measures:
            self._sketcher = None
        elif vectors and self._sketcher is None:  # equal at all nodes and for all averages
            seed = derive_seed(network.seed, 0, HUB, SKETCH, "draw")
            self._sketcher = Sketcher(self.numel, seed, network.device)
        outbox: list[Message] = []
        for node, vector in vectors.items():
            packets = {self.kind: self._packet(self.kind, vector, node, [HUB], turn)}
            if moments is not None and self.num_moments:
                packets[MOMENT] = network.packet(MOMENT, moments[node], node, [HUB], turn)
            if self._sketcher is not None:
                with network.computing(node):
                    sketch = self._sketcher(vector)
                packets[SKETCH] = network.packet(SKETCH, sketch, node, [HUB], turn)
            outbox += addressed(node, [HUB], packets)
        inbox = self._deliver(self.kind, outbox, [(node, HUB) for node in senders], turn)
        outbox, known = [], {}
        targets = [*self.followers, *receivers]
        if HUB in network.local_nodes:
            known = self._relayed(inbox, turn, weights, receivers)
            outbox = addressed(HUB, targets, known)
        inbox = self._deliver(self.down, outbox, [(HUB, node) for node in targets], turn)
        # Every receiver got the same packets, which the hub encoded.
        known = known or {message.kind: message.packet for message in inbox}
        if not known:
            return None
        self.moment = content(known[MOMENT], network.device) if self.num_moments else None
        return content(known[self.down], network.device)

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
            same = meta.get("ids", self.network.all_d_ids) == self.network.d_ids
            same = same and len(tensors["sketches"]) == len(self.network.d_ids)
            self.sketches = tensors["sketches"].clone() if same else None

    def admit(self, nodes: Collection[int]) -> None:
        for node in nodes:
            if node in self.residuals:
                self.residuals[node].zero_()

    def _packet(self, kind: str, vector: Tensor, source: int, targets: Sequence[int], turn: int) -> Packet:
        codec = self.network.codec(kind, self.numel, source, targets, turn, every=self.every)
        residual, key = self.residuals.get(source), self.keys[source == HUB]
        packet = self.network.packet(
            kind, vector, source, targets, turn, codec=codec, residual=residual, key=key
        )
        if residual is None:
            self.sent[source] = packet
        return packet

    def _relayed(
        self,
        inbox: Sequence[Message],
        turn: int,
        weights: Mapping[int, float] | None,
        receivers: Sequence[int],
    ) -> dict[str, Packet]:
        """Returns the hub's packets for all: the mean, and that of the second moments. Updates the skew."""
        by_kind = {kind: [m for m in inbox if m.kind == kind] for kind in (self.kind, MOMENT, SKETCH)}
        with self.network.computing(HUB):
            total = torch.zeros(self.numel, device=self.network.device)
            for message in by_kind[self.kind]:
                weight = 1.0 if weights is None else weights[message.source]
                dance.decode(move_packet(message.packet, total.device), out=total, add=True, weight=weight)
            if weights is None:
                divide_exactly(total, len(by_kind[self.kind]))
        packets = {self.down: self._packet(self.down, total, HUB, receivers, turn)}
        if by_kind[MOMENT]:
            mean = torch.stack([content(message.packet) for message in by_kind[MOMENT]]).mean(0)
            packets[MOMENT] = self.network.packet(MOMENT, mean, HUB, receivers, turn)
        if self.measures:
            before = self.sketches
            self.sketches = torch.stack([content(message.packet) for message in by_kind[SKETCH]])
            self.skew = None if before is None else skew(before, self.sketches)
        return packets

    def _deliver(
        self, kind: str, outbox: Sequence[Message], edges: Sequence[Edge], turn: int
    ) -> list[Message]:
        network = self.network
        expected = []
        for edge in edges:
            expected += network.expected(kind, [edge], (self.numel,), turn)
            if self.num_moments:
                expected += network.expected(MOMENT, [edge], (self.num_moments,), turn)
            if self.measures and edge[1] == HUB:
                expected += network.expected(SKETCH, [edge], (SIZE,), turn)
        reports = network.is_auto if self.every > 1 else None
        return network.deliver(outbox, expected, turn, edges, reports=reports)


class ModelAverage:
    """Averages models, (w, theta), as differences to `reference`, the last average, or as they are (`whole`).

    All nodes hold the same reference, so one per process is enough. The options are those of FeedbackAverage.
    """

    def __init__(
        self,
        network: Network,
        w: Tensor,
        theta: Tensor,
        *,
        kind: str = "delta",
        whole: bool = False,
        **options: Any,
    ) -> None:
        self.whole = whole
        if whole:  # models and their average are rounded independently
            options |= {"feedback": False, "keys": (f"{kind}.{HUB}", options["down"])}
        self.reference = torch.cat([w.to(network.device), theta.to(network.device)])
        self.w, self.theta = torch.split(self.reference, [len(w), len(theta)])
        self.average = FeedbackAverage(network, len(self.reference), kind, **options)

    def exchange(
        self, generators: Mapping[int, GNode], discriminators: Mapping[int, DNode], turn: int, **options: Any
    ) -> None:
        """Sets workers, the nodes with a discriminator, to the new average. options: of `mean`."""
        weights, receivers = options.get("weights"), options.get("receivers")
        if self.whole:
            self.reference.zero_()
        vectors = {
            node: torch.cat([generators[node].net.theta, d.net.theta]).to(self.reference).sub_(self.reference)
            for node, d in discriminators.items()
            if weights is None or node in weights
        }
        mean = self.average.mean(vectors, turn, **options)
        self.average.sent.clear()
        if mean is None:  # this process holds only workers that do not receive the mean
            return
        self.reference += mean
        self.give(generators, discriminators, discriminators if receivers is None else receivers)

    def give(
        self, generators: Mapping[int, GNode], discriminators: Mapping[int, DNode], nodes: Collection[int]
    ) -> None:
        """Sets those of the workers that are among `nodes` to the last average."""
        for node, d in discriminators.items():
            if node in nodes:
                generators[node].net.theta.copy_(self.w)
                d.net.theta.copy_(self.theta)

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = self.average.state(node)
        return {"reference": self.reference, **tensors}, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        self.reference.copy_(tensors["reference"])
        self.average.restore(node, tensors, meta)

    def admit(self, nodes: Collection[int]) -> None:
        self.average.admit(nodes)
