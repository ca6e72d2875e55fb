"""Gossip of the sites' discriminators on a ring. A packet travels while the sites train on the next batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from dance.codecs.packet import Packet
from dance.distributed.recovery import Roster, lacking, take_finite, transfer
from dance.errors import FrameError, PeerError
from dance.gan.attached import weights
from dance.gan.attached.links import Links, Part
from dance.gan.attached.role import Side
from dance.gossip import GossipNode, GossipOptions, default_step_size
from dance.topology import ring

_KIND = "discriminator"
_STEP_SIZE = 0.5  # with one bit a weight, larger steps bring a ring together more slowly


class Discriminators:
    """The gossip of one site, every ``every`` steps. Buffers, such as batch statistics, stay local."""

    def __init__(self, side: Side, links: Links, every: int) -> None:
        self._side, self._links, self._every = side, links, every
        self.factor = 1.0
        """This site's weight, relative to the largest one; it scales what the site learns."""
        self._node: GossipNode | None = None
        self._first, self._is_sent, self._knows_copies = 0, False, True

    def restart(self, roster: Roster, first: int) -> Sequence[int]:
        """Begins anew at step ``first``, after sites that joined took a peer's weights; returns the peers."""
        sites, own = roster.nodes[1:], self._links.node
        donor = next((each for each in sites if each not in roster.joined), sites[0])
        donors = {each: donor for each in sites if each in roster.joined and each != donor}
        tensors = {str(k): each.data for k, each in enumerate(self._side.tensors())}
        route = roster.group.process_group, roster.nodes, donors
        sent = lacking(*route, tensors)
        arrived = transfer(*route, lambda: sent, sum(each.nbytes + 4096 for each in tensors.values()))
        if arrived is not None:
            take_finite(tensors, arrived)
        theta, before = weights.flattened(self._side.trained()), self._node
        if before is not None and not theta.isfinite().all():
            theta = before.theta
        self._node, self._first, self._is_sent = None, first, False
        if len(sites) == 1:
            return ()
        graph, self._knows_copies = ring(len(sites)), not roster.statuses
        # All sites need one step size, and each may choose the coarsest codec.
        size = min(_STEP_SIZE, default_step_size(self._links.codecs.coarsest(_KIND), graph))
        options = GossipOptions(step_size=size, guard=False, memory="copies")
        reference = theta if self._knows_copies else torch.zeros_like(theta)
        self._node = GossipNode(theta, graph, sites.index(own), options, reference=reference, ids=sites)
        return self._node.peers

    def step(self, step: int) -> None:
        """Is called before each batch: mixes the packets of the last round, and sends the next ones."""
        node = self._node
        if node is None or step < self._first or step % self._every:
            return
        self.finish()
        node.codec = self._links.choose(_KIND, len(node.theta), node.peers) if self._knows_copies else "none"
        packet = next(iter(node.encode().values()))
        data = torch.frombuffer(bytearray(packet.to_bytes()), dtype=torch.uint8)
        self._is_sent = self._knows_copies = True
        self._links.send(
            {peer: [Part(data)] for peer in node.peers}, raw_nbytes=node.theta.nbytes - len(data)
        )

    def finish(self) -> None:
        """Mixes the packets that are on their way, and adds what this site has learned meanwhile."""
        if (node := self._node) is None:
            return
        trained = self._side.trained()
        change = weights.learned(trained, node.theta)
        if self._is_sent:
            node.receive({peer: self._packet(peer, len(change)) for peer in node.peers})
            self._is_sent = False
        if weights.is_sound(self._side, self._links.node, change):
            node.theta.add_(change, alpha=self.factor)
        weights.assign(trained, node.theta)

    def _packet(self, peer: int, numel: int) -> Packet:
        try:
            (data,) = self._links.receive(peer)
            packet = Packet.from_bytes(data.numpy(), (None, (numel,), "float32"))
            packet.check_finite()
        except (FrameError, ValueError, AttributeError, TypeError) as error:
            raise PeerError(f"node {peer} sent an invalid packet of its discriminator: {error}") from error
        return packet

    def state_dict(self) -> dict[str, Any] | None:
        if (node := self._node) is None:
            return None
        state = {"theta": node.theta.clone(), "sites": [*node.ids], "knows_copies": self._knows_copies}
        return {**state, "node": node.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        if (node := self._node) is None:
            return
        if state is not None and state["sites"] == [*node.ids]:
            node.theta.copy_(state["theta"])
            node.load_state_dict(state["node"])
            self._knows_copies = state["knows_copies"]
        else:  # other neighbours: the first packets are then uncompressed
            node.theta.copy_(weights.flattened(self._side.trained()))
            self._knows_copies = False
