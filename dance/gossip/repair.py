"""Repairs the public copies of gossip after the group has changed.

Both ends of an edge count its packets. Packets that one end has missed are resent if their sender has kept
them; otherwise the whole public copy is. So an interrupted round loses nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from dance.codecs import Uncompressed
from dance.codecs.coding import decode, encode, mix
from dance.codecs.packet import Packet
from dance.distributed.exchange import Expected, Message
from dance.distributed.recovery import Roster
from dance.gossip.node import GossipNode
from dance.topology import Topology

KEPT_PACKETS = 2  # a node is ahead of its neighbours by one round at most, and has sent the next packet
_KIND = "copy"


@dataclass(frozen=True, kw_only=True)
class EdgeCounters:
    """The state that a node reports to the others after the group has changed.

    It counts packets by neighbour: ``sent``, those that the neighbour's copy of this node should include;
    ``held``, those that this node's copy of the neighbour includes. An edge without copies has no entry.
    """

    round: int = 0
    halvings: int = 0
    sums: bool  # whether it keeps a sum in place of copies
    sent: dict[int, int] = field(default_factory=dict)
    held: dict[int, int] = field(default_factory=dict)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> EdgeCounters:
        """Inverts `asdict` after JSON has turned the integer keys into strings."""
        sent = {int(peer): int(count) for peer, count in values["sent"].items()}
        held = {int(peer): int(count) for peer, count in values["held"].items()}
        return cls(
            round=values["round"], halvings=values["halvings"], sums=values["sums"], sent=sent, held=held
        )


@dataclass(frozen=True, kw_only=True)
class _Resend:
    """What ``source`` sends to repair the copy that ``target`` holds of ``owner``."""

    owner: int
    source: int
    target: int
    missed_packets: int = 0
    """The number of recent packets to send; 0 stands for the whole copy."""


class Repair:
    """Moves ``node`` into the group of ``roster``: deliver `messages` and `expected`, and call `resume`.

    All nodes compute the same plan. ``graph`` is that of the roster's nodes.
    """

    def __init__(self, node: GossipNode, graph: Topology, roster: Roster) -> None:
        self._old_node = node
        self._id = node.node
        self._graph = graph
        self._nodes = roster.nodes
        self._neighbors = {}
        for position, member in enumerate(roster.nodes):
            self._neighbors[member] = [roster.nodes[index] for index in graph.distinct_neighbors(position)]
        self.counters = dict.fromkeys(roster.nodes, EdgeCounters(sums=node.keeps_sums))
        for member, status in roster.statuses.items():
            self.counters[member] = EdgeCounters.from_json(status["facts"])
        newcomers = self._find_newcomers(roster)
        for newcomer in newcomers:
            self.counters[newcomer] = replace(self.counters[newcomer], sent={}, held={})
        self.donors = self._choose_donors(newcomers)
        """For each node that lacks the model, the node whose model it copies."""
        resends = [resend for resend in self._plan_resends() if resend.source != resend.target]
        self._outgoing = [resend for resend in resends if resend.source == self._id]
        self._incoming: list[_Resend] = []  # one entry per packet
        for resend in resends:
            if resend.target == self._id:
                self._incoming += [resend] * max(1, resend.missed_packets)

    def _find_newcomers(self, roster: Roster) -> list[int]:
        """Returns the nodes that have joined, or that lack a checkpoint while another has loaded one."""
        if not any(status["loaded"] for status in roster.statuses.values()):
            return list(roster.joined)
        return [node for node in roster.nodes if node in roster.joined or self.counters[node].round == 0]

    def _choose_donors(self, newcomers: Sequence[int]) -> dict[int, int]:
        """Prefers a neighbour. If all nodes are new, the most advanced one has the model."""
        holders = [node for node in self._nodes if node not in newcomers]
        if not holders:
            holders = [max(newcomers, key=lambda node: (self.counters[node].round, -node))]
        donors = {}
        for newcomer in newcomers:
            if newcomer not in holders:
                nearby_holders = [peer for peer in self._neighbors[newcomer] if peer in holders]
                donors[newcomer] = (nearby_holders or holders)[0]
        return donors

    def _plan_resends(self) -> list[_Resend]:
        """Returns the transfers of all nodes. A newcomer, and each copy of it, starts from its donor."""
        uses_sums = any(counters.sums for counters in self.counters.values())
        kept_packets = KEPT_PACKETS if self._graph.period == 1 else 0
        resends = [_Resend(owner=node, source=donor, target=node) for node, donor in self.donors.items()]
        for target, neighbors in self._neighbors.items():
            for owner in neighbors:
                sent = self.counters[owner].sent.get(target)
                held = self.counters[target].held.get(owner)
                if uses_sums or sent is None or held is None or sent - held > kept_packets:
                    resends.append(_Resend(owner=owner, source=self.donors.get(owner, owner), target=target))
                elif sent > held:
                    resends.append(
                        _Resend(owner=owner, source=owner, target=target, missed_packets=sent - held)
                    )
        return resends

    def messages(self, recent_packets: Sequence[Packet]) -> list[Message]:
        """Returns what this node sends, given the last packets that it has encoded."""
        outbox = []
        for resend in self._outgoing:
            if resend.missed_packets:
                packets = recent_packets[-resend.missed_packets :]
            elif resend.owner == self._id:
                packets = [encode(self._find_sent_copy(resend.target), Uncompressed())]
            else:
                packets = [encode(self._old_node.theta, Uncompressed())]
            outbox += [
                Message(source=self._id, target=resend.target, kind=_KIND, packet=packet)
                for packet in packets
            ]
        return outbox

    def expected(self) -> list[Expected]:
        theta = self._old_node.theta
        expected = []
        for resend in self._incoming:
            codec = None if resend.missed_packets else Uncompressed()
            expected.append(
                Expected(
                    source=resend.source,
                    target=self._id,
                    kind=_KIND,
                    shape=tuple(theta.shape),
                    codec=codec,
                    device=theta.device,
                )
            )
        return expected

    def resume(self, inbox: Sequence[Message]) -> GossipNode:
        """Returns the node that continues on the new graph. The old one must not be used afterwards."""
        whole_copies: dict[int, Packet] = {}
        missed_packets: dict[int, list[Packet]] = defaultdict(list)
        for resend, message in zip(self._incoming, inbox, strict=True):
            if resend.missed_packets:
                missed_packets[resend.owner].append(message.packet)
            else:
                whole_copies[resend.owner] = message.packet
        node = self._make_node(whole_copies.pop(self._id, None))
        neighbors = self._neighbors[self._id]
        # No copy arrives of a newcomer that starts from this node's theta.
        if node.keeps_sums:
            theta_packet = encode(node.theta, Uncompressed())
            node.rebuild_sum({peer: whole_copies.get(peer, theta_packet) for peer in neighbors})
            return node
        for peer in neighbors:
            peer_copy = node.received_from(peer)
            if peer in whole_copies:
                decode(whole_copies[peer], out=peer_copy)
            elif peer not in self.donors:
                peer_copy.copy_(self._old_node.received_from(peer))
                self._catch_up(peer, peer_copy, missed_packets[peer])
        return node

    def _make_node(self, donated_model: Packet | None) -> GossipNode:
        """Returns a node with its theta and its own public copies; those of its neighbours start as theta."""
        old_node = self._old_node
        if donated_model is not None:
            decode(donated_model, out=old_node.theta)
        options = replace(old_node.options, codec=old_node.codec)
        node = GossipNode(old_node.theta, self._graph, self._nodes.index(self._id), options, ids=self._nodes)
        node.round = 1 + max(counters.round for counters in self.counters.values())
        node.halvings = max(counters.halvings for counters in self.counters.values())
        if donated_model is not None:
            return node
        if self._graph.period == 1:
            node.reference.copy_(self._find_sent_copy(self._id))
        else:
            for peer in self._neighbors[self._id]:
                node.sent_to(peer).copy_(self._find_sent_copy(peer))
        return node

    def _find_sent_copy(self, peer: int) -> torch.Tensor:
        """Returns the copy of this node that ``peer`` should have; theta if they were not neighbours."""
        node = self._old_node
        if node.topology.period == 1:
            return node.reference
        if peer in list_neighbors(node):
            return node.sent_to(peer)
        return node.theta

    def _catch_up(self, peer: int, peer_copy: torch.Tensor, packets: Sequence[Packet]) -> None:
        """Adds the missed ``packets`` of ``peer`` to its copy.

        If the peer has finished the interrupted round, it has applied the update of their edge. This node
        then applies the opposite update, which preserves the mean.
        """
        node = self._old_node
        for index, packet in enumerate(packets):
            decode(packet, out=peer_copy, add=True)
            peer_is_ahead = self.counters[peer].held[self._id] > self.counters[self._id].held[peer]
            if index == 0 and peer_is_ahead:
                weight = node.topology.weights()[node.position, node.ids.index(peer)]
                mix(node.theta, peer_copy, node.reference, node.step_size * float(weight))


def list_neighbors(node: GossipNode) -> list[int]:
    """Returns the ids of the nodes that are neighbours of ``node`` in any round."""
    return [node.ids[position] for position in node.topology.distinct_neighbors(node.position)]
