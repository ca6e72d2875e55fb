"""Gossip between nodes: one flat vector each, through a relay at the hub or along a graph.

With block Adam the nodes' second moments travel along, a few floats. Every 8 gossips all nodes halve the step
size if any node's divergence guard raises an alarm.

As in CHOCO gossip, a node sends the compressed difference between its vector and its public copy. In a node's
state "sent.*" are its own public copies and "received.*" those of its peers; "relayed" is the public copy of
the hub's mean. A position in the graph is an index into `network.d_ids`, the D-Nodes that are not lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from dance import topology
from dance.codecs import Codec
from dance.distributed.exchange import Expected, Message
from dance.gan.builtin.algorithms.network import Edge, Network, address_packets
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.objects import parse_topology
from dance.gan.builtin.models.state import add_prefix, strip_prefix
from dance.gan.builtin.steps.optimizers import BlockAdam
from dance.gan.builtin.steps.packets import decode_packet
from dance.gossip import GossipOptions
from dance.gossip.hub import HubNode, HubRelay
from dance.gossip.node import GossipNode
from dance.gossip.step_size import AGREE_EVERY, default_step_size

MOMENT = "moment"
COPY = "copy"


class Gossip:
    """A gossip of all D-Nodes every `period` rounds; call `aggregate` in a round that is `due`.

    `thetas` are the vectors of this process's nodes, all equal to `initial_theta` now.
    optimizers: those of the same nodes, where they share their `num_moments` second moments.
    """

    def __init__(
        self,
        config: RunConfig,
        network: Network,
        thetas: Mapping[int, Tensor],
        initial_theta: Tensor,
        *,
        period: int,
        kind: str = "gossip",
        optimizers: Mapping[int, BlockAdam] | None = None,
        num_moments: int = 0,
    ) -> None:
        self.network = network
        self.kind = kind
        self.numel = len(initial_theta)
        self.period = period  # equal at all nodes, which change it together
        self.optimizers = optimizers or {}
        self.num_moments = num_moments
        self.index = 0  # gossips so far, equal at all nodes; packets are numbered by it
        ids = network.d_ids
        self.graph = None if config.topology == "hub" else _build_graph(config, len(ids))
        step_size: float | str = "auto" if config.acgan.step_size is None else config.acgan.step_size
        if step_size == "auto" and kind not in network.fixed_codecs:
            # Nodes may choose different codecs, and steps that differ would not preserve the mean.
            step_size = min(
                default_step_size(candidate, self.graph) for candidate in network.candidates[kind]
            )
        # With auto the first packets are the smallest; the codec is set again before every packet.
        codec = network.fixed_codecs.get(kind) or "sign"
        options = GossipOptions(codec=codec, step_size=step_size, run_seed=config.seed, key=kind)
        self.thetas = dict(thetas)
        self.nodes: dict[int, HubNode | GossipNode] = {}
        for node, theta in thetas.items():
            vector = theta.to(network.device)
            if self.graph is None:
                self.nodes[node] = HubNode(vector, node, options)
            else:
                self.nodes[node] = GossipNode(vector, self.graph, ids.index(node), options, ids=ids)
        self.relay: HubRelay | None = None
        if self.graph is None and HUB in network.local_nodes:
            options = GossipOptions(codec=codec, run_seed=config.seed, key=kind)
            self.relay = HubRelay(initial_theta.to(network.device), HUB, len(ids), options)

    def due(self, round_index: int) -> bool:
        return (round_index + 1) % self.period == 0

    def edges(self) -> list[Edge]:
        """Returns the edges whose links are reported; with a hub images travel over the same links."""
        ids = self.network.d_ids
        if self.graph is None:
            return []
        edges = []
        for position, node in enumerate(ids):
            edges += [(node, ids[peer]) for peer in self.graph.neighbors(position, self.index)]
        return edges

    def _begin(self, round_index: int) -> tuple[list[Message], list[Expected]]:
        """Returns the first messages, and those expected: to the relay, or between neighbours."""
        outbox: list[Message] = []
        expected: list[Expected] = []
        for node, gossip in self.nodes.items():
            peers = [HUB] if isinstance(gossip, HubNode) else gossip.peers
            gossip.codec = self._choose_codec(node, peers, round_index)
            with self.network.charge_time(node):
                gossip.theta.copy_(self.thetas[node])  # a no-op if both share memory
                if isinstance(gossip, HubNode):
                    outbox += address_packets(node, peers, {self.kind: gossip.encode()})
                else:
                    outbox += gossip.messages(self.kind)
                    expected += gossip.expected(self.kind)
            if self.num_moments:
                moment = self.optimizers[node].local_second_moment()
                packet = self.network.packet(MOMENT, moment, node, peers, round_index)
                outbox += address_packets(node, peers, {MOMENT: packet})
            if isinstance(gossip, GossipNode):
                expected += self._expect([(peer, node) for peer in peers], round_index, with_vectors=False)
        if self.relay is not None:
            expected = self._expect([(node, HUB) for node in self.network.d_ids], round_index)
        return outbox, expected

    def _end(self, inbox: Sequence[Message], round_index: int) -> None:
        """Moves all nodes' vectors by the messages that arrived after `_begin`."""
        if self.graph is None:
            self._relay(inbox, round_index)
        else:
            self._mix(inbox)
        for node, gossip in self.nodes.items():
            self.thetas[node].copy_(gossip.theta)
        self.index += 1
        if self.index % AGREE_EVERY == 0:
            self._agree_on_step_size()

    def aggregate(self, round_index: int) -> None:
        """Runs a whole gossip."""
        outbox, expected = self._begin(round_index)
        inbox = self.network.deliver(outbox, expected, round_index, self.edges())
        self._end(inbox, round_index)

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        participant = self._participant(node)
        state = {} if participant is None else participant.state_dict()
        tensors = {name: value for name, value in state.items() if isinstance(value, Tensor)}
        meta = {name: value for name, value in state.items() if name not in tensors}
        if isinstance(participant, HubRelay):
            meta["ids"] = self.network.d_ids  # of the copies, in their order
        return add_prefix(f"{self.kind}.", tensors), {"turn": self.index, **meta}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        self.index = int(meta["turn"])
        participant = self._participant(node)
        vectors = strip_prefix(f"{self.kind}.", tensors)
        if isinstance(participant, HubRelay):
            # The relay numbers its copies by position, which changes when nodes leave or join.
            first_id = self.network.all_d_ids[0]
            saved_ids = meta.get("ids", range(first_id, first_id + len(vectors)))  # default: none was lost
            copies = {peer: vectors.get(f"received.{position}") for position, peer in enumerate(saved_ids)}
            for position, peer in enumerate(self.network.d_ids):
                copy = copies.get(peer)
                vectors[f"received.{position}"] = vectors["relayed"] if copy is None else copy
        elif isinstance(participant, GossipNode):
            vectors = _adapt_to_graph(participant, vectors)
        if participant is not None:
            participant.load_state_dict({**participant.state_dict(), **meta, **vectors})

    def admit(self, nodes: Collection[int]) -> None:
        """Starts `nodes` from the public copy that their peers hold."""
        if self.relay is not None:
            for position, node in enumerate(self.network.d_ids):
                if node in nodes:
                    self.relay.copies.vectors[position].copy_(self.relay.relayed)
        for node, gossip in self.nodes.items():
            if node in nodes:
                if isinstance(gossip, HubNode):
                    gossip.reference.copy_(gossip.relayed)
                    initial_theta = gossip.relayed
                else:
                    initial_theta = _public_copy(gossip.state_dict())
                gossip.theta.copy_(initial_theta)
                self.thetas[node].copy_(initial_theta)
        if self.graph is not None:
            self._exchange_public_copies(self.graph)

    def _exchange_public_copies(self, graph: topology.Topology) -> None:
        """Sends every neighbour in the graph this node's public copy, uncompressed."""
        ids = self.network.d_ids
        edges = []
        for position, node in enumerate(ids):
            edges += [(node, ids[peer]) for peer in graph.distinct_neighbors(position)]
        states = {node: gossip.state_dict() for node, gossip in self.nodes.items()}
        outbox: dict[Edge, Tensor] = {}
        for node, peer in edges:
            if node in states:
                # On a graph that changes over time, a node keeps one public copy per peer.
                key = f"sent.{peer}" if graph.period > 1 else f"sent.{node}"
                outbox[node, peer] = states[node][key]
        inbox = self.network.transfer(
            COPY, outbox, edges, (self.numel,), self.index, device=self.network.device
        )

        for node, gossip in self.nodes.items():
            state = dict(states[node])
            peer_copies = {source: copy for (source, target), copy in inbox.items() if target == node}
            if f"received.{node}" in state:  # this node keeps only the weighted sum of all copies
                weights = graph.weights()[ids.index(node)]
                total = _public_copy(state) * float(weights[ids.index(node)])
                for peer, copy in peer_copies.items():
                    total += copy * float(weights[ids.index(peer)])
                state[f"received.{node}"] = total
            else:
                for peer, copy in peer_copies.items():
                    state[f"received.{peer}"] = copy
            gossip.load_state_dict(state)

    def _relay(self, inbox: Sequence[Message], round_index: int) -> None:
        """Sends the mean of packets, and of second moments, from the relay to all nodes, which move by it."""
        network = self.network
        ids = self.network.d_ids
        outbox: list[Message] = []
        if self.relay is not None:
            self.relay.codec = self._choose_codec(HUB, ids, round_index)
            with network.charge_time(HUB):
                self.relay.receive([message.packet for message in inbox if message.kind != MOMENT])
                packets = {self.kind: self.relay.encode()}
            moments = [decode_packet(message.packet) for message in inbox if message.kind == MOMENT]
            if moments:
                mean = torch.stack(moments).mean(0)
                packets[MOMENT] = network.packet(MOMENT, mean, HUB, ids, round_index)
            outbox = address_packets(HUB, ids, packets)
        expected = self._expect([(HUB, node) for node in self.nodes], round_index)
        for message in network.deliver(outbox, expected):
            with network.charge_time(message.target):
                if message.kind == MOMENT:
                    self.optimizers[message.target].set_second_moment(
                        decode_packet(message.packet, network.device)
                    )
                else:
                    gossip = self.nodes[message.target]
                    assert isinstance(gossip, HubNode)
                    gossip.receive(message.packet)

    def _mix(self, inbox: Sequence[Message]) -> None:
        """Mixes each node's vector and second moments with its neighbours', by the graph's weights."""
        for node, gossip in self.nodes.items():
            assert isinstance(gossip, GossipNode)
            messages = [message for message in inbox if message.target == node]
            with self.network.charge_time(node):
                weights = gossip.topology.weights(gossip.round)[gossip.position]
                gossip.receive(
                    {message.source: message.packet for message in messages if message.kind != MOMENT}
                )
                if self.optimizers:
                    optimizer = self.optimizers[node]
                    moment = optimizer.local_second_moment().to(self.network.device)
                    mixed_moment = moment * float(weights[gossip.position])
                    for message in messages:
                        if message.kind == MOMENT:
                            weight = weights[self.network.d_ids.index(message.source)]
                            mixed_moment += decode_packet(message.packet, mixed_moment.device) * float(weight)
                    optimizer.set_second_moment(mixed_moment)

    def _agree_on_step_size(self) -> None:
        """Halves the step size of all nodes if any node's divergence guard raises an alarm."""
        local_alarm = any(gossip.alarm for gossip in self.nodes.values())
        if self.network.exchange.any(local_alarm):
            for gossip in self.nodes.values():
                gossip.halve()

    def _choose_codec(self, node: int, targets: Sequence[int], round_index: int) -> Codec:
        return self.network.codec(self.kind, self.numel, node, targets, round_index, every=self.period)

    def _expect(
        self, edges: Sequence[Edge], round_index: int, *, with_vectors: bool = True
    ) -> list[Expected]:
        """Describes the second moments along `edges`, and if `with_vectors` the vectors before them."""
        expected = []
        for edge in edges:
            if with_vectors:
                expected += self.network.describe_incoming(self.kind, [edge], (self.numel,), self.index)
            if self.num_moments:
                expected += self.network.describe_incoming(MOMENT, [edge], (self.num_moments,), round_index)
        return expected

    def _participant(self, node: int) -> HubNode | GossipNode | HubRelay | None:
        if node == HUB and self.relay is not None:
            return self.relay
        return self.nodes.get(node)


def _build_graph(config: RunConfig, num_nodes: int) -> topology.Topology:
    """Returns the graph of the live nodes; a ring if the configured topology does not suit their number."""
    try:
        graph = parse_topology(config.topology, num_nodes, config.seed)
    except ValueError:
        if num_nodes == config.d_nodes:
            raise
        return topology.ring(num_nodes)
    converges = graph.symmetric and (num_nodes == 1 or graph.spectral_gap() > 0)
    return graph if converges or num_nodes == config.d_nodes else topology.ring(num_nodes)


def _public_copy(state: Mapping[str, Any]) -> Tensor:
    """Returns the public copy of a node on a graph; of several, one for each edge, the first."""
    copy: Tensor = next(value for name, value in state.items() if name.startswith("sent."))
    return copy


def _adapt_to_graph(participant: GossipNode, vectors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Adapts a node's saved vectors to its current graph; `admit` fetches those of its neighbours."""
    names = [name for name, value in participant.state_dict().items() if isinstance(value, Tensor)]
    if vectors.keys() == set(names):
        return vectors
    return {name: vectors.get(name, _public_copy(vectors)) for name in names}
