"""Repairs the public copies of gossip after nodes were lost or have joined.

On a fixed graph all neighbours get the same packets; on a sequence of graphs every edge has its own. A node
may keep the weighted sum of its neighbours' copies in place of each.

Both ends of an edge count its packets. Packets that one end has missed are resent if their sender has kept
them; otherwise the whole public copy is. So an interrupted round loses nothing. A node without the current
model copies theta from a donor.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

import torch

from dance.base.records import convert
from dance.codecs import Uncompressed
from dance.codecs.coding import decode, encode, mix
from dance.codecs.packet import Packet
from dance.distributed.exchange import Expected, Message
from dance.distributed.recovery import Roster
from dance.gossip.node import GossipNode
from dance.topology import Topology

KEPT_PACKETS = 2  # a node is ahead of its neighbours by one round at most, and has sent the next packet
_KIND = "copy"


class GossipStatus(TypedDict):
    """The message that a node sends to all others when a new group forms."""

    round: int
    facts: dict[str, Any]  # its `EdgeCounters`
    loaded: bool  # whether it has loaded a checkpoint since the last group formed


@dataclass(frozen=True, kw_only=True)
class EdgeCounters:
    """The progress of a node, and its counts of packets. An edge without copies has no counts.

    Attributes:
        round: The number of rounds that it has completed.
        halvings: How often its step size was halved.
        keeps_sums: Whether it keeps a sum in place of copies.
        sent_counts: By neighbour, the packets that the neighbour's copy of this node should include.
        received_counts: By neighbour, the packets that this node's copy of the neighbour includes.
    """

    round: int = 0
    halvings: int = 0
    keeps_sums: bool
    sent_counts: dict[int, int] = field(default_factory=dict)
    received_counts: dict[int, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class _Resend:
    """A transfer from ``source`` that repairs the copy that ``target`` holds of ``owner``."""

    owner: int
    source: int
    target: int
    missed_packets: int = 0
    """The number of recent packets to send; 0 stands for the whole copy."""


class Repair:
    """Moves ``node`` into the group of ``roster``, whose nodes form ``graph``.

    All nodes compute the same plan. Each sends `make_messages`, receives `list_expected`, and calls `resume`.
    """

    def __init__(self, node: GossipNode, graph: Topology, roster: Roster) -> None:
        self._old_node = node
        self._id = node.node
        self._graph = graph
        self._nodes = roster.nodes
        self._neighbors = {}
        for position, member in enumerate(roster.nodes):
            self._neighbors[member] = [roster.nodes[index] for index in graph.distinct_neighbors(position)]
        self.counters = dict.fromkeys(roster.nodes, EdgeCounters(keeps_sums=node.keeps_sums))
        for member, status in roster.statuses.items():
            self.counters[member] = convert(status["facts"], EdgeCounters, strict=False)  # keys are texts
        newcomers = self._find_newcomers(roster)
        for newcomer in newcomers:
            self.counters[newcomer] = replace(self.counters[newcomer], sent_counts={}, received_counts={})
        self.donors = self._choose_donors(newcomers)
        """For each node that lacks the model, the node whose model it copies."""
        self._outgoing_resends: list[_Resend] = []
        self._incoming_resends: list[_Resend] = []  # one entry per packet
        for resend in self._plan_resends():
            if resend.source == resend.target:  # a donor has the theta of its newcomer already
                continue
            if resend.source == self._id:
                self._outgoing_resends.append(resend)
            elif resend.target == self._id:
                num_packets = max(1, resend.missed_packets)  # a whole copy is one packet
                self._incoming_resends.extend([resend] * num_packets)

    def _find_newcomers(self, roster: Roster) -> list[int]:
        """Returns the nodes that have joined, or that are behind a checkpoint which another has loaded."""
        loaded_rounds = [status["round"] for status in roster.statuses.values() if status["loaded"]]
        newest_round = max(loaded_rounds, default=0)
        return [
            node for node in roster.nodes if node in roster.joined or self.counters[node].round < newest_round
        ]

    def _choose_donors(self, newcomers: Sequence[int]) -> dict[int, int]:
        """Returns the donor of each newcomer: a neighbour that has the model, or else the first node that
        has.

        If all nodes are new, the most advanced one has the model; among equals, the one with the lowest id.
        """
        holders = [node for node in self._nodes if node not in newcomers]
        if not holders:
            holders = [max(newcomers, key=lambda node: (self.counters[node].round, -node))]
        donors = {}
        for newcomer in newcomers:
            if newcomer not in holders:
                nearby_holders = [peer for peer in self._neighbors[newcomer] if peer in holders]
                donors[newcomer] = nearby_holders[0] if nearby_holders else holders[0]
        return donors

    def _plan_resends(self) -> list[_Resend]:
        """Returns the transfers of all nodes. A newcomer, and each copy of it, starts from its donor."""
        uses_sums = any(counters.keeps_sums for counters in self.counters.values())
        resends = [_Resend(owner=node, source=donor, target=node) for node, donor in self.donors.items()]
        for target, neighbors in self._neighbors.items():
            for owner in neighbors:
                num_missed = self._count_missed_packets(owner, target)
                if uses_sums or num_missed is None:  # the whole copy is needed
                    source = self.donors.get(owner, owner)
                    resends.append(_Resend(owner=owner, source=source, target=target))
                elif num_missed > 0:
                    resends.append(
                        _Resend(owner=owner, source=owner, target=target, missed_packets=num_missed)
                    )
        return resends

    def _count_missed_packets(self, owner: int, target: int) -> int | None:
        """Returns how many packets of ``owner`` the ``target`` lacks, or None if they cannot be resent."""
        num_sent = self.counters[owner].sent_counts.get(target)
        num_received = self.counters[target].received_counts.get(owner)
        if num_sent is None or num_received is None:  # the edge is new
            return None
        num_missed = num_sent - num_received
        num_kept = KEPT_PACKETS if self._graph.period == 1 else 0
        return num_missed if num_missed <= num_kept else None

    def make_messages(self, recent_packets: Sequence[Packet]) -> list[Message]:
        """Returns the messages that this node sends, given the last packets that it has encoded."""
        outbox = []
        for resend in self._outgoing_resends:
            if resend.missed_packets:
                packets = recent_packets[-resend.missed_packets :]
            elif resend.owner == self._id:
                packets = [encode(self._find_sent_copy(resend.target), Uncompressed())]
            else:  # this node is the owner's donor
                packets = [encode(self._old_node.theta, Uncompressed())]
            outbox += [
                Message(source=self._id, target=resend.target, kind=_KIND, packet=packet)
                for packet in packets
            ]
        return outbox

    def list_expected(self) -> list[Expected]:
        """Returns a description of each message that this node receives.

        Resent packets may have any codec.
        """
        theta = self._old_node.theta
        expected_messages = []
        for resend in self._incoming_resends:
            codec = None if resend.missed_packets else Uncompressed()
            expected_messages.append(
                Expected(
                    source=resend.source,
                    target=self._id,
                    kind=_KIND,
                    shape=tuple(theta.shape),
                    codec=codec,
                    device=theta.device,
                )
            )
        return expected_messages

    def resume(self, inbox: Sequence[Message]) -> GossipNode:
        """Returns the node that continues on the new graph. The old one must not be used afterwards."""
        whole_copies: dict[int, Packet] = {}
        missed_packets: dict[int, list[Packet]] = defaultdict(list)
        for resend, message in zip(self._incoming_resends, inbox, strict=True):
            if resend.missed_packets:
                missed_packets[resend.owner].append(message.packet)
            else:
                whole_copies[resend.owner] = message.packet
        donated_model = whole_copies.pop(self._id, None)
        node = self._make_node(donated_model)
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

    def _is_ahead(self, peer: int) -> bool:
        """Returns whether ``peer`` has completed more rounds on their common edge than this node."""
        peer_count = self.counters[peer].received_counts[self._id]
        local_count = self.counters[self._id].received_counts[peer]
        return peer_count > local_count

    def _catch_up(self, peer: int, peer_copy: torch.Tensor, packets: Sequence[Packet]) -> None:
        """Adds the missed ``packets`` of ``peer`` to its copy.

        If the peer has finished the interrupted round, it has applied the update of their edge. This node
        then applies the opposite update, which preserves the mean.
        """
        node = self._old_node
        for index, packet in enumerate(packets):
            decode(packet, out=peer_copy, add=True)
            if index == 0 and self._is_ahead(peer):  # the first packet is that of the interrupted round
                weight = node.topology.weights()[node.position, node.ids.index(peer)]
                mix(node.theta, peer_copy, node.reference, node.step_size * float(weight))


def list_neighbors(node: GossipNode) -> list[int]:
    """Returns the ids of the nodes that are neighbours of ``node`` in any round."""
    return [node.ids[position] for position in node.topology.distinct_neighbors(node.position)]
