"""Gossip GAN: each site averages both networks with its neighbours, and no rank has the mean of all."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from dance.codecs import Lossless, Uncompressed
from dance.gan.attached.base.codecs import MODEL, WHOLE_CODEC
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.messages import Outcome
from dance.gan.attached.data_parallel.mixer import Change, Mixer
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.links.wire import unpack_packet
from dance.gossip import GossipOptions
from dance.gossip.node import GossipNode

_DEFAULT_GRAPH = "random_matching"


class Gossip(Mixer):
    """CHOCO gossip, which without compression multiplies the weights by the graph's matrix."""

    is_mean = False
    resumes_apart = True

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup, links)
        self._graphs = setup.options.graphs
        self._node: GossipNode | None = None
        self._knows_copies = False  # whether the neighbours have begun from this site's weights

    def restart(self, *, are_equal: bool) -> None:
        super().restart(are_equal=are_equal)
        self._node = None
        self._knows_copies = are_equal

    def regroup(self) -> None:
        self._node = None
        self._knows_copies = False

    def receive(self, change: Change | None, outcome: Outcome, nodes: Sequence[int]) -> None:
        sites = tuple(outcome.shares)
        if self._node is not None and self._node.ids != sites:
            self.regroup()
        if change is None or len(sites) == 1:
            self.regroup()
        if change is None:
            return
        own = self.vector + change.values
        if len(sites) == 1:
            self.vector.copy_(own)
            return
        node = self._node or self._make_node(sites)
        node.theta.copy_(own)
        self._exchange(node)
        pairs = zip(torch.split(self.vector, self.sizes), torch.split(node.theta, self.sizes), strict=True)
        for (old, mixed), is_trained in zip(pairs, change.is_trained, strict=True):
            if is_trained:  # no codec's error may reach frozen weights
                old.copy_(mixed)

    def _make_node(self, sites: Sequence[int]) -> GossipNode:
        graph = self._graphs.make(sites, _DEFAULT_GRAPH)
        reference = self.vector if self._knows_copies else torch.zeros_like(self.vector)
        options = GossipOptions(codec="none", guard=False, memory="copies", key=MODEL)
        position = sites.index(self.links.node)
        self._node = GossipNode(self.vector.clone(), graph, position, options, reference=reference, ids=sites)
        return self._node

    def _exchange(self, node: GossipNode) -> None:
        numel = len(self.vector)
        if node.peers:
            codec = self.choose_codec(numel, node.peers)
            is_whole = not self._knows_copies and node.round < node.topology.period
            node.codec = WHOLE_CODEC if is_whole and not isinstance(codec, Uncompressed | Lossless) else codec
        for peer, packet in node.encode().items():
            self.links.send({peer: self.links.pack(packet, [peer])}, is_gossip=True)
        arrived = {peer: self.links.receive(peer, Tensor, is_gossip=True) for peer in node.peers}
        node.receive({peer: unpack_packet(data, numel, peer) for peer, data in arrived.items()})

    def state_dict(self) -> dict[str, object]:
        node = self._node
        if node is not None:
            node.codec = "none"  # the next round chooses again, and a codec in Python has no name to load
        return {
            "weights": self.vector,
            "knows_copies": self._knows_copies,
            "neighbourhood": None if node is None else {"sites": list(node.ids), "node": node.state_dict()},
            "graph": str(self._graphs),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.restart(are_equal=False)
        if state.get("graph") != str(self._graphs):
            return
        self.vector.copy_(state["weights"])
        self._knows_copies = state["knows_copies"]
        if state["neighbourhood"] is not None:
            self._make_node(state["neighbourhood"]["sites"]).load_state_dict(state["neighbourhood"]["node"])
