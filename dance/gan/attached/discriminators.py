"""Gossip of the sites' discriminators on a ring. A packet travels while the sites train on the next batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from dance.codecs.packet import Packet
from dance.distributed.pcie import Downloads
from dance.distributed.recovery import Roster, lacking, take_finite, transfer
from dance.errors import FrameError, PeerError
from dance.gan.attached import weights
from dance.gan.attached.links import Links, Part
from dance.gan.attached.role import Side
from dance.gan.attached.sectors import Sectors
from dance.gossip import GossipNode, GossipOptions, default_step_size
from dance.topology import ring

_KIND = "discriminator"
_STEP_SIZE = 0.5  # with one bit per weight, larger steps bring a ring together more slowly


class Discriminators:
    """The gossip of one site, every ``every`` steps. Buffers, such as batch statistics, stay local.

    Without ``every`` the sites gossip in each step until one of them draws from its sector. That site then
    sends None in place of a packet, and its neighbours pass the None on in the next round.
    """

    def __init__(self, side: Side, links: Links, every: int | None, sectors: Sectors) -> None:
        self.factor = 1.0
        """This site's weight, relative to the largest one; it scales what the site learns."""
        self._side = side
        self._links = links
        self._every = every
        self._sectors = sectors
        self._node: GossipNode | None = None
        self._first_step = 0
        self._listeners: list[int] = []  # the neighbours that expect a message in the next round
        self._senders: list[int] = []  # the neighbours whose messages are on their way
        self._has_stopped = False
        self._knows_copies = True

    def restart(self, roster: Roster, sites: Sequence[int], first: int) -> Sequence[int]:
        """Begins anew at step ``first``, after sites that joined took a peer's weights; returns the peers."""
        self._transfer_weights(roster, sites)
        theta = weights.flatten(self._side.trained())
        if self._node is not None and not theta.isfinite().all():
            theta = self._node.theta
        self._node = None
        self._first_step = first
        self._senders = []
        if len(sites) == 1:
            return ()
        self._knows_copies = not roster.statuses
        return self._make_node(theta, sites)

    def forget_copies(self) -> None:
        """Forgets the neighbours' weights. All sites call it together, between two epochs."""
        if self._node is not None:
            self._knows_copies = False
            self._make_node(weights.flatten(self._side.trained()), self._node.ids)

    def _make_node(self, theta: torch.Tensor, sites: Sequence[int]) -> Sequence[int]:
        graph = ring(len(sites))
        # All sites need one step size, and each may choose the coarsest codec.
        step_size = min(_STEP_SIZE, default_step_size(self._links.codecs.coarsest(_KIND), graph))
        options = GossipOptions(step_size=step_size, guard=False, memory="copies")
        reference = theta if self._knows_copies else torch.zeros_like(theta)
        position = sites.index(self._links.node)
        self._node = GossipNode(theta, graph, position, options, reference=reference, ids=sites)
        self._listeners = list(self._node.peers)
        return self._node.peers

    def _transfer_weights(self, roster: Roster, sites: Sequence[int]) -> None:
        donor = next((site for site in sites if site not in roster.joined), sites[0])
        donors = {site: donor for site in sites if site in roster.joined and site != donor}
        tensors = {str(index): tensor.data for index, tensor in enumerate(self._side.tensors())}
        group = roster.group.process_group
        missing = lacking(group, roster.nodes, donors, tensors)
        max_nbytes = sum(tensor.nbytes + 4096 for tensor in tensors.values())
        received = transfer(group, roster.nodes, donors, lambda: missing, max_nbytes)
        if received is not None:
            take_finite(tensors, received)

    def step(self, step: int) -> None:
        """Is called before each batch: mixes the packets of the last round, and sends the next ones."""
        if self._node is None or step < self._first_step or step % (self._every or 1):
            return
        if self._every is None and self._sectors.is_used:
            self._has_stopped = True
        self.finish()
        self._senders = list(self._listeners)
        if self._has_stopped:
            self._links.send({peer: [Part(None)] for peer in self._listeners}, is_gossip=True)
            self._listeners = []
        else:
            self._send_packet(self._node)

    def _send_packet(self, node: GossipNode) -> None:
        node.codec = self._links.choose(_KIND, len(node.theta), node.peers) if self._knows_copies else "none"
        packet = next(iter(node.encode().values()))
        host_packet = Downloads([packet]).get_packet(packet)
        data = torch.frombuffer(bytearray(host_packet.to_bytes()), dtype=torch.uint8)
        self._knows_copies = True
        messages = {peer: [Part(data)] for peer in node.peers}
        self._links.send(messages, raw_nbytes=node.theta.nbytes - len(data), is_gossip=True)

    def finish(self) -> None:
        """Mixes the packets that are on their way, and adds what this site has learned meanwhile."""
        node = self._node
        if node is None:
            return
        parameters = self._side.trained()
        change = weights.compute_change(parameters, node.theta)
        packets = self._receive_packets(len(change))
        if packets and not self._has_stopped:
            node.receive(packets)
        if weights.is_sound(self._side, self._links.node, change):
            if self._has_stopped:
                node.theta.copy_(weights.flatten(parameters))  # to return to after a NaN
                return
            node.theta.add_(change, alpha=self.factor)
        weights.assign(parameters, node.theta)

    def _receive_packets(self, numel: int) -> dict[int, Packet]:
        packets = {}
        for peer in self._senders:
            packet = self._receive_packet(peer, numel)
            if packet is None:
                self._has_stopped = True
            else:
                packets[peer] = packet
        if self._senders:
            self._listeners = [peer for peer in self._listeners if peer in packets]
        self._senders = []
        return packets

    def _receive_packet(self, peer: int, numel: int) -> Packet | None:
        try:
            (data,) = self._links.receive(peer, is_gossip=True)
            if data is None:
                return None
            packet = Packet.from_bytes(data.numpy(), (None, (numel,), "float32"))
            packet.check_finite()
        except (FrameError, ValueError, AttributeError, TypeError) as error:
            raise PeerError(f"node {peer} sent an invalid packet of its discriminator: {error}") from error
        return packet

    def state_dict(self) -> dict[str, Any] | None:
        node = self._node
        if node is None or self._has_stopped:
            return None
        return {
            "theta": node.theta.clone(),
            "sites": list(node.ids),
            "knows_copies": self._knows_copies,
            "node": node.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        node = self._node
        if node is None:
            return
        if state is not None and state["sites"] == list(node.ids):
            node.theta.copy_(state["theta"])
            node.load_state_dict(state["node"])
            self._knows_copies = state["knows_copies"]
        else:  # other neighbours: the first packets are then uncompressed
            node.theta.copy_(weights.flatten(self._side.trained()))
            self._knows_copies = False
