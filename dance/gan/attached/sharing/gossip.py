"""Keeps the discriminators of the sites close to each other, by gossip on a ring.

In a round a site sends both neighbours a compressed packet, and mixes. The packets travel while the sites
train on the next batch, except in AC-GAN, whose sites wait for them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

import torch

from dance.codecs.packet import Packet
from dance.distributed.pcie import are_finite
from dance.distributed.recovery import Roster
from dance.gan.attached.base import weights
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.rules import Method
from dance.gan.attached.links.peer_links import Links, Part
from dance.gan.attached.links.weight_packets import pack_packet, unpack_packet
from dance.gan.attached.sharing.frozen_weights import FrozenWeights
from dance.gossip import GossipOptions
from dance.gossip.node import GossipNode
from dance.gossip.step_size import default_step_size
from dance.topology import ring

KIND = "discriminator"
_STEP_SIZE = 0.5  # with one bit per weight, larger steps bring a ring together more slowly


class GossipState(TypedDict):
    """The saved state of `DiscriminatorGossip`."""

    theta: torch.Tensor
    sites: list[int]  # the ring
    knows_copies: bool
    node: Mapping[str, object]  # the state dict of the `GossipNode`
    moving: list[int]  # those of `FrozenWeights`


class DiscriminatorGossip:
    """The gossip of one site. Buffers, such as batch statistics, stay local.

    ``method`` is that of plain noise. If the script's noise changes it to one without gossip, a site sends
    None in place of a packet, and its neighbours pass the None on in the next round.
    """

    def __init__(self, models: ModelSet, links: Links, method: Method) -> None:
        self.change_scale = 1.0
        """This site's weight, relative to the largest one; it scales what the site learns."""
        self._models = models
        self._links = links
        self._frozen = FrozenWeights(models)
        self._is_disabled = method.sharing != "gossip"  # which leaves only the backup against NaN
        self._every = 1 if self._is_disabled else method.every
        self._node: GossipNode | None = None  # None while there is no other site
        self._first_step = 0
        self._listeners: list[int] = []  # the neighbours that expect a message in the next round
        self._senders: list[int] = []  # the neighbours whose messages are on their way
        self._has_stopped = self._is_disabled
        self._has_trained = False  # an earlier change comes from weights that the script has loaded
        self._knows_copies = True  # if not, the copies are zero, and the next packet is uncompressed

    def restart(self, roster: Roster, sites: Sequence[int], first_step: int) -> Sequence[int]:
        """Forms a new ring of ``sites`` that gossips from ``first_step`` on, and returns the neighbours."""
        theta = weights.flatten(self._models.trained_parameters())
        if self._node is not None and not theta.isfinite().all():
            theta = self._node.theta  # the last finite weights
        self._node = None
        self._first_step = first_step
        self._senders = []
        if len(sites) == 1:
            return ()
        # No rank has a status at the start of a run. Only then are the weights of all sites equal.
        self._knows_copies = not roster.statuses
        return self._make_node(theta, sites)

    def forget_copies(self) -> None:
        """Forgets the neighbours' weights. All sites call it together, between two epochs."""
        if self._node is not None:
            self._knows_copies = False
            self._make_node(weights.flatten(self._models.trained_parameters()), self._node.ids)

    def _make_node(self, theta: torch.Tensor, sites: Sequence[int]) -> Sequence[int]:
        """Starts a new gossip node from ``theta`` on the ring of ``sites``, and returns its neighbours."""
        self._frozen.forget_neighbours()
        graph = ring(len(sites))
        # All sites need one step size, and each may choose the coarsest codec.
        step_size = min(_STEP_SIZE, default_step_size(self._links.codecs.get_coarsest(KIND), graph))
        # The node keeps a copy of each neighbour, and has no guard that lowers its step size on divergence.
        options = GossipOptions(step_size=step_size, guard=False, memory="copies")
        reference = theta if self._knows_copies else torch.zeros_like(theta)  # the first value of the copies
        position = sites.index(self._links.node)
        self._node = GossipNode(theta, graph, position, options, reference=reference, ids=sites)
        self._listeners = [] if self._is_disabled else list(self._node.peers)
        return tuple(self._listeners)

    def is_due(self, step: int) -> bool:
        """Returns whether the sites gossip in the batch of ``step``."""
        return self._node is not None and step >= self._first_step and step % self._every == 0

    def run_round(self) -> None:
        """Sends what this site has learned so far, waits for the neighbours' packets, and mixes them."""
        if self._node is not None:
            self.finish_round()
            self._senders = list(self._listeners)
            self._send_packet(self._node)
            self.finish_round()

    def adopt_loaded_weights(self) -> None:
        """Before the first batch, takes the weights that the script has loaded since `attach`."""
        if self._node is not None and not self._has_trained:
            change = weights.compute_change(self._models.trained_parameters(), self._node.theta)
            if are_finite([change]):
                self._node.theta.add_(change)
        self._has_trained = True

    def start_round(self, step: int, method: Method) -> None:
        """Finishes the last round and starts the next one, if one is due before the batch of ``step``.

        Without gossip it still replaces weights that are not finite.
        """
        if self._node is None or not self.is_due(step):
            return
        if method.sharing != "gossip":
            self._has_stopped = True
        self.finish_round()
        self._senders = list(self._listeners)
        if not self._has_stopped:
            self._send_packet(self._node)
        elif self._listeners:
            self._links.send({peer: [Part(None)] for peer in self._listeners}, is_gossip=True)
            self._listeners = []
            self._links.forget_codec(KIND)

    def _send_packet(self, node: GossipNode) -> None:
        """Encodes this round's packet, and starts to send it to the neighbours as a tensor of bytes."""
        if self._knows_copies:
            node.codec = self._links.choose_codec(KIND, len(node.theta), node.peers)
        else:
            node.codec = "none"
        packet = next(iter(node.encode().values()))  # all neighbours get the same one
        data = pack_packet(packet)
        self._knows_copies = True
        parts = [Part(data)]  # by default a part is sent as it is
        if news := self._frozen.take_news():
            parts.append(Part(news))
        messages = {peer: list(parts) for peer in node.peers}
        self._links.send(messages, saved_nbytes=node.theta.nbytes - len(data), is_gossip=True)

    def finish_round(self) -> None:
        """Mixes the packets that are on their way, and adds what this site has learned meanwhile."""
        node = self._node
        if node is None:
            return
        parameters = self._models.trained_parameters()
        if self._has_stopped and not self._senders:
            backup = weights.flatten(parameters)  # to return to after a NaN
            if backup.shape == node.theta.shape and are_finite([backup]):
                node.theta.copy_(backup)
                return
        change = weights.compute_change(parameters, node.theta)
        packets = self._receive_packets(len(change))
        if packets and not self._has_stopped:
            node.receive(packets)
        if not are_finite([change]):
            weights.reset_after_nan(self._models, self._links.node)  # warns; resets optimizers and buffers
            weights.assign(parameters, node.theta)
        elif self._has_stopped:
            node.theta.copy_(weights.flatten(parameters))
        else:
            node.theta.add_(change, alpha=self.change_scale)
            self._frozen.restore(node.theta, change)
            weights.assign(parameters, node.theta)

    def _receive_packets(self, numel: int) -> dict[int, Packet]:
        """Waits for the pending packets, and returns them by neighbour.

        If a neighbour has stopped gossiping, this site stops too, and sends that neighbour nothing more.
        """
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
        """Returns the validated packet of ``peer``, of ``numel`` weights, or None if the peer has stopped."""
        message = self._links.receive(peer, is_gossip=True)
        match message:
            case [packet_bytes, list(news)] if all(isinstance(index, int) for index in news):
                num_parameters = len(self._models.trained_parameters())
                self._frozen.add_moving(index for index in news if 0 <= index < num_parameters)
                message = [packet_bytes]
        data = message[0] if len(message) == 1 else message
        return None if data is None else unpack_packet(data, numel, peer)

    def state_dict(self) -> GossipState | None:
        """Returns the state between two rounds, or None if this site does not gossip."""
        node = self._node
        if node is None or self._has_stopped:
            return None
        return {
            "theta": node.theta.clone(),
            "sites": list(node.ids),
            "knows_copies": self._knows_copies,
            "node": node.state_dict(),
            "moving": sorted(self._frozen.moving),
        }

    def load_state_dict(self, state: GossipState | None) -> None:
        """Resumes from ``state`` if it is of the same ring, and otherwise from the current weights."""
        node = self._node
        if node is None:
            return
        if state is not None and state["sites"] == list(node.ids):
            node.theta.copy_(state["theta"])
            node.load_state_dict(state["node"])
            self._knows_copies = state["knows_copies"]
            self._frozen.add_moving(state["moving"])
        else:  # other neighbours: the first packets are then uncompressed
            node.theta.copy_(weights.flatten(self._models.trained_parameters()))
            self._knows_copies = False
